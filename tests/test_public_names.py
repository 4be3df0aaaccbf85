"""The names that users import from `perdure`, and `python -m perdure`."""

import pickle
import subprocess
import sys
from contextlib import closing
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

import pytest

import perdure

from .surface import FRAMEWORKS


def test_every_exported_exception_is_a_perdure_error_except_the_interrupt():
    exported = {name: getattr(perdure, name) for name in perdure.__all__}
    errors = {name for name, each in exported.items() if isinstance(each, type) and issubclass(each, BaseException)}
    assert {"RestoreError", "StateMismatch", "ConfigurationError", "ResultRejected"} <= errors
    assert {name for name in errors if not issubclass(exported[name], perdure.PerdureError)} == {"RoundInterrupted"}


@pytest.mark.parametrize(
    ("name", "base"),
    [("RestoreError", RuntimeError), ("BadFormat", ValueError), ("NotPublished", OSError), ("CannotReplay", TypeError)],
)
def test_exceptions_keep_their_built_in_base(name, base):
    assert issubclass(getattr(perdure, name), base)


def test_the_trust_error_keeps_its_bases_and_reasons_in_a_pickle():
    error = pickle.loads(pickle.dumps(perdure.Untrusted("pass trust=True")))
    assert isinstance(error, PermissionError)
    assert isinstance(error, perdure.RestoreError)
    assert (str(error), error.reasons) == ("pass trust=True", ["pass trust=True"])


def test_the_checkpointer_shows_only_its_public_interface():
    from perdure.checkpoint_io.api.checkpointer import Checkpointer
    from perdure.checkpoint_io.settings import CheckpointSettings

    with closing(Checkpointer(CheckpointSettings(node=""), print, print)) as checkpointer:
        assert isinstance(checkpointer, perdure.Checkpointer)
        shown = [name for name in dir(checkpointer) if name[0] != "_"]
    assert shown == ["check", "due", "finish", "postpone", "prepare", "restore", "save", "settings"]


def test_the_package_runs_as_a_module(tmp_path):
    def run(*words):
        command = [sys.executable, "-m", "perdure", *words]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)

    assert run("--version").stdout == f"perdure {perdure.__version__}\n"
    assert run("run", "--no-such-option").returncode == 78


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_a_framework_module_is_a_file_that_does_not_hide_the_framework(name):
    assert Path(find_spec(f"perdure.{name}").origin).is_file()
    assert PathFinder.find_spec(name, [str(Path(__file__).parents[1])]) is None


@pytest.mark.parametrize("name", sorted(path.stem for path in Path(__file__).parents[1].glob("api/inprocess/*.pyi")))
def test_a_submodule_of_inprocess_can_be_a_programs_first_import(tmp_path, name):
    program = f"import perdure.inprocess.{name} as public, perdure.integrations.nvrx.inprocess.{name} as internal\n"
    program += "assert public is internal"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=300)


def test_inprocess_refuses_the_names_that_it_does_not_support():
    with pytest.raises(perdure.inprocess.NotSupported):
        _ = import_module("perdure.inprocess.rank_assignment").Tree
    with pytest.raises(perdure.inprocess.NotSupported):
        _ = perdure.inprocess.nested_restarter


def test_the_megatron_module_runs_a_script(tmp_path):
    (tmp_path / "train.py").write_text("import sys; print(__name__, *sys.argv)")
    command = [sys.executable, "-m", "perdure.megatron", "train.py", "--lr=1"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=300) == "__main__ train.py --lr=1\n"


def test_a_checkout_named_perdure_does_not_hide_its_own_install(tmp_path):
    (tmp_path / "perdure").symlink_to(Path(__file__).parents[1])
    subprocess.run([sys.executable, "-c", "from perdure import PerdureError"], cwd=tmp_path, check=True, timeout=300)
