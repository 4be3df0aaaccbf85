"""TensorBoard's real writer and reader, and a stand-in for Megatron's progress log, on a disk that fills up."""

import errno
import math
import os
import subprocess
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.summary.writer.event_file_writer import EventFileWriter

from perdure.integrations.megatron import log_files
from perdure.protocol.patching.patches import Patches

from ...controller import conftest as disks
from ...mentions import Mentions

FULL = "No space left on device"

fill = disks.fill
small_disk = disks.small_disk


@pytest.fixture
def warnings(monkeypatch):
    """Guard TensorBoard for one test, and return the list of the warnings."""
    texts = []
    monkeypatch.setattr(log_files, "report_warning", texts.append)
    with Patches() as patches:
        monkeypatch.setattr(log_files, "PERMANENT", patches)
        log_files.guard_event_files.__wrapped__()
        yield texts


def log(writer, steps):
    for step in steps:
        writer.add_event(Event(step=step, graph_def=bytes(1000)))
    writer.flush()


def reader_of(directory):
    (path,) = directory.iterdir()
    return LegacyEventFileLoader(str(path))


def read(reader):
    return [event.file_version or event.step for event in reader.Load()]


def refuse(code):
    return Mock(side_effect=OSError(code, os.strerror(code)))


@pytest.mark.parametrize("can_truncate", [True, False])
def test_records_are_dropped_until_there_is_space(small_disk, fill, warnings, monkeypatch, can_truncate):
    """A page holds three records and a part of the fourth. `follower` reads as a running TensorBoard does."""
    if not can_truncate:
        monkeypatch.setattr(os, "truncate", refuse(errno.EDQUOT))
    directory = small_disk / "tb_logs"
    writer = EventFileWriter(str(directory))
    follower = reader_of(directory)
    filler = fill(small_disk)
    log(writer, range(1, 10))
    assert read(follower) == ["brain.Event:2", 1, 2, 3]
    (path,) = directory.iterdir()
    assert (path.stat().st_size < 4096) == can_truncate
    filler.unlink()
    log(writer, [10, 11])
    writer.close()
    assert read(follower) == [4, 10, 11]
    assert read(reader_of(directory)) == ["brain.Event:2", 1, 2, 3, 4, 10, 11]
    assert warnings == [Mentions(str(directory), FULL)]


@pytest.mark.parametrize("free_inodes", [0, 1, 2, 100])
def test_a_writer_starts_on_a_full_disk(small_disk, fill, warnings, free_inodes):
    """Without inodes, a directory or the file cannot be created. The root and the filler take one each."""
    subprocess.run(["mount", "-o", f"remount,nr_inodes={2 + free_inodes}", small_disk], check=True)
    filler = fill(small_disk)
    directory = small_disk / "default/tb_logs"
    writer = EventFileWriter(str(directory))
    log(writer, [1, 2])
    filler.unlink()
    subprocess.run(["mount", "-o", "remount,nr_inodes=1000", small_disk], check=True)
    log(writer, [3])
    writer.close()
    assert read(reader_of(directory)) == ["brain.Event:2", 3]
    assert warnings == [Mentions(str(directory), FULL)]


def test_an_exceeded_quota_counts_as_a_full_disk(tmp_path, warnings, monkeypatch):
    with monkeypatch.context() as quota:
        quota.setattr(os, "mkdir", refuse(errno.EDQUOT))
        writer = EventFileWriter(str(tmp_path / "tb_logs"))
        log(writer, [1])
    log(writer, [2])
    writer.close()
    assert read(reader_of(tmp_path / "tb_logs")) == ["brain.Event:2", 2]
    assert warnings == [Mentions("quota exceeded")]


def test_another_error_is_still_raised(tmp_path, warnings):
    (tmp_path / "file").touch()
    with pytest.raises(NotADirectoryError):
        EventFileWriter(str(tmp_path / "file/tb_logs"))
    with pytest.raises(IsADirectoryError):
        log_files.EventFile(str(tmp_path)).write(b"record")
    assert not warnings


def test_the_progress_log_keeps_only_whole_lines(small_disk, fill, warnings):
    path = small_disk / "progress.txt"

    def append(text):
        with open(path, "a+") as file:
            file.write(f"{text}\n")

    loop = SimpleNamespace(append_to_progress_log=append, get_start_time_from_progress_log=path.read_text)
    config = SimpleNamespace(checkpoint=SimpleNamespace(save=str(small_disk)))
    with Patches() as patches:
        log_files.guard_progress_log(patches, SimpleNamespace(rank=1), loop, config)
        assert math.isnan(loop.get_start_time_from_progress_log()[1])
        loop.append_to_progress_log("first")
        filler = fill(small_disk)
        loop.append_to_progress_log("long" * 2000)
        filler.unlink()
        loop.append_to_progress_log("last")
        assert loop.get_start_time_from_progress_log() == "first\nlast\n"
    assert warnings == [Mentions("progress.txt", FULL)]
