"""Replaying a journal, and tracking whether its events are on disk before commands are sent."""

import io
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
import trio

from perdure.controller.core.job import Job
from perdure.controller.core.state.events import Opened, StopAsked
from perdure.controller.journal.journal import Journal, JournalError
from perdure.controller.journal.replay import ReplayedJob, replay
from perdure.controller.journal.run_directory import RunDirectory
from perdure.controller.log.logbook import Logbook
from perdure.protocol.settings import Settings


def test_is_safe_tracks_whether_the_journal_is_synced(
    small_disk: Path, tmp_path: Path, fill: Callable[[Path], Path], grow: Callable[[Path], None]
) -> None:
    """Fault injection waits for `is_safe`. Otherwise the next controller would inject the same fault again."""
    (tmp_path / "log").mkdir()
    logbook = Logbook(tmp_path / "log", "llama", "host", io.StringIO())
    replayed = ReplayedJob(RunDirectory(small_disk / "run"), "llama", 1, logbook)
    replayed.take([Opened("llama", 1, 1, 1, Settings())], 0.0)
    trio.run(replayed.make_safe)
    assert replayed.is_safe
    fill(small_disk)
    for number in range(500):
        replayed.take([StopAsked(143, f"{number} " + "y" * 10_000)], 1.0)
    trio.run(replayed.make_safe)
    assert not replayed.is_safe
    grow(small_disk)
    trio.run(replayed.make_safe)
    assert replayed.is_safe
    replayed.journal.close()
    logbook.close()


def test_a_journal_of_another_version_is_not_replayed(tmp_path: Path) -> None:
    journal = Journal.open(tmp_path / "journal", "llama", 1)
    journal.append(msgspec.msgpack.encode([0.0, {"slot": "n0/0"}]))
    journal.close()
    with pytest.raises(JournalError, match=r"other rules: the record at offset \d+ cannot be decoded"):
        replay(journal.path, Job())
