"""Which checks of an output directory get the placeholder, and which errors end the job at once."""

import runpy
from functools import partial

import pytest

from perdure.worker_runtime.identity import output_directory
from perdure.worker_runtime.identity.record import current, set_current

from .records import RESUME, record

EXAMPLE = """
last = get_last_checkpoint("out")
if last is None and len(os.listdir("out")) > 0:
    raise ValueError("not empty")
"""


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs a script in the round after one that has trained in `out`."""
    monkeypatch.chdir(tmp_path)
    for name in ("out", "other"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "log.txt").touch()
    set_current(record(tmp_path / "saved", 1))
    output_directory.note_training("out")
    set_current(record(tmp_path / "saved", 2, resume=RESUME))

    def run(source):
        search = partial(output_directory._last_checkpoint, current(), lambda folder: None)
        path = tmp_path / "train.py"
        path.write_text(f"import os\nfrom pathlib import Path\n{source}")
        return runpy.run_path(str(path), {"get_last_checkpoint": search})

    yield run
    set_current(None)


def test_the_check_of_the_examples_passes_and_nothing_is_written(run, tmp_path):
    assert output_directory.is_placeholder(run(EXAMPLE)["last"])
    assert [path.name for path in (tmp_path / "out").iterdir()] == ["log.txt"]


def test_a_script_that_may_open_the_checkpoint_gets_none(run):
    assert run('last = get_last_checkpoint("out")\nif last is not None:\n    raise ValueError')["last"] is None


def test_the_check_still_protects_another_directory(run):
    with pytest.raises(ValueError, match="not empty") as caught:
        run(EXAMPLE.replace('"out"', '"other"'))
    assert output_directory.refusal_in(caught.value) == ""


def test_the_check_still_protects_the_directory_from_a_new_training(run, tmp_path):
    set_current(record(tmp_path / "saved", 3, training=8))
    with pytest.raises(ValueError, match="not empty"):
        run(EXAMPLE)


@pytest.mark.parametrize(
    ("source", "fix"),
    [
        ('os.makedirs("out")', "exist_ok=True"),
        ('name = "out"\nif os.listdir(name):\n    raise SystemError', "remove that check"),
        ('assert not Path("out").exists()', "remove that check"),
        ('os.makedirs("other")', ""),
        ('if not os.path.exists("data"):\n    raise SystemError', ""),
    ],
)
def test_only_a_stricter_check_of_the_directory_ends_the_job(run, source, fix):
    with pytest.raises((OSError, SystemError, AssertionError)) as caught:
        run(source)
    reason = output_directory.refusal_in(caught.value)
    assert fix in reason
    assert bool(reason) == bool(fix)
