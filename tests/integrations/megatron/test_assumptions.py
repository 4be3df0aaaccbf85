"""The functions of Megatron on whose behaviour the adapter relies are those that a person has read.

After reading the changes of a release, store its hashes with `--rewrite-hashes`. CONTRIBUTING.md has the recipe.
"""

import json
import subprocess
from pathlib import Path

import pytest

from perdure.integrations import megatron
from perdure.integrations.megatron.tested_versions import RELEASES

from ...mentions import Mentions
from .assumptions import hashes
from .assumptions.table import ASSUMPTIONS, FUNCTIONS
from .conftest import BridgePopen, environment
from .releases import is_only_for_release, old_of

FIND_PACKAGES = """
import json, sys
from importlib.metadata import version
print(json.dumps([version("megatron-bridge"), version("megatron-core"), sys.path]))
"""


def each_release():
    for release in RELEASES:
        marks = [pytest.mark.release] if is_only_for_release(release) else []
        yield pytest.param(release, id=release.bridge, marks=marks)


@pytest.mark.parametrize("release", list(each_release()))
def test_the_installed_release_has_the_stored_hashes(gpus, request, release):
    env = environment(gpus, old=old_of(release))
    found = subprocess.check_output([BridgePopen.python, "-c", FIND_PACKAGES], env=env, text=True, timeout=60)
    bridge, core, path = json.loads(found)
    installed = hashes.hashes_in(*path)
    if request.config.getoption("--rewrite-hashes"):
        hashes.store(bridge, installed)
    if changes := hashes.describe_changes(bridge, installed):
        pytest.fail(f"read these functions of Bridge {bridge} and megatron-core {core}:\n{changes}", pytrace=False)
    assert (bridge, core) == (release.bridge, release.core)


def test_the_hashes_cover_each_tested_release_and_each_function():
    stored = hashes.stored_hashes()
    assert list(stored) == [release.bridge for release in RELEASES]
    assert sorted(set().union(*stored.values())) == FUNCTIONS


def test_each_file_with_an_assumption_exists():
    adapter = Path(megatron.__file__).parent
    assert [name for each in ASSUMPTIONS for name in each.files if not (adapter / name).is_file()] == []


def test_a_new_release_names_its_changed_functions_and_the_files_that_rely_on_them(tmp_path, monkeypatch):
    module = tmp_path / "megatron/bridge/training/checkpointing.py"
    module.parent.mkdir(parents=True)
    monkeypatch.setattr(hashes, "STORED", tmp_path / "hashes.json")
    hashes.STORED.write_text("{}")
    module.write_text("def save_checkpoint():\n    write()\n    barrier()\ndef get_rng_state(): ...")
    hashes.store("0.8.0", hashes.hashes_in(tmp_path))

    def changes(source):
        module.write_text(source)
        return hashes.describe_changes("0.10.0", hashes.hashes_in(tmp_path))

    assert not changes("def get_rng_state(): ...\ndef save_checkpoint():\n  'Saves.'\n  write()  # all\n  barrier( )")
    reordered = changes("def save_checkpoint():\n    barrier()\n    write()\ndef get_rng_state(): ...")
    assert reordered == Mentions("save_checkpoint differs", "0.8.0")
    assert reordered == Mentions("write_errors.py", "barriers")
    assert "get_rng_state" not in reordered
    assert changes("") == Mentions("get_rng_state is gone")
