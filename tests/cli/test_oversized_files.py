"""An oversized record is never loaded, and is handled like a damaged one."""

import os
import tracemalloc

import msgspec
import pytest

from perdure.checkpoint_io.directory.training_file import IN_HOME
from perdure.checkpoint_io.format.names import DCP_METADATA, MCORE_METADATA, TRACKER, sidecar_name
from perdure.checkpoint_io.storage.commits.tracker import read_tracker
from perdure.protocol.config.rules import ConfigurationError
from perdure.protocol.run_files import changed_settings
from perdure.protocol.run_files.verdict import JobEnd

from ..mentions import Mentions
from .checkpoint_directories import call, objects, published

SIZE = 600_000_000


@pytest.fixture(autouse=True)
def little_memory():
    tracemalloc.start()
    yield
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < SIZE / 2


def inflate(path):
    """Make `path` a large sparse file, and return the expected message."""
    path.touch()
    os.truncate(path, SIZE)
    return Mentions(str(path), f"{SIZE:,} bytes", "the limit is", "restore it")


@pytest.mark.parametrize("name", [sidecar_name(1), DCP_METADATA, MCORE_METADATA, "initial-random-v1-0.zip"])
def test_verify_and_copy_name_the_file(tmp_path, capsys, name):
    message = inflate(published(tmp_path, 5) / name)
    for action in (["verify"], ["copy", tmp_path / "copy"]):
        code, out, err = call(capsys, *action, "--save", tmp_path, "--step", 5)
        assert (code, out + err) == (1, message)


@pytest.mark.parametrize("name", [sidecar_name(0), "BAD"])
def test_the_checkpoint_counts_as_damaged(tmp_path, capsys, name):
    published(tmp_path, 5)
    message = inflate(published(tmp_path, 7) / name)
    assert objects(capsys, "--save", tmp_path)[-1]["why"] == message
    published(tmp_path, 6)
    assert read_tracker(tmp_path) == 6


def test_checkpoints_are_listed_without_the_trainings_record(tmp_path, capsys):
    published(tmp_path, 5)
    message = inflate(tmp_path / IN_HOME)
    assert call(capsys, "--save", tmp_path) == (0, Mentions("iter_0000005"), message)


def test_a_commit_replaces_the_tracker_file(tmp_path):
    inflate(tmp_path / TRACKER)
    published(tmp_path, 5)
    assert read_tracker(tmp_path) == 5


def test_the_exit_status_counts_as_damaged(tmp_path):
    message = inflate(tmp_path / "verdict.json")
    with pytest.raises(msgspec.DecodeError) as raised:
        JobEnd.read(tmp_path / "verdict.json")
    assert str(raised.value) == message


def test_the_changed_settings_are_refused(tmp_path):
    message = inflate(tmp_path / changed_settings.NAME)
    with pytest.raises(ConfigurationError) as raised:
        changed_settings.read_changed(tmp_path)
    assert str(raised.value) == message
