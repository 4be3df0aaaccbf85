"""The core with its journal: whether what was decided is on the disk, before anybody acts on it."""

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


def test_it_is_known_whether_the_journal_is_on_the_disk(
    small_disk: Path, tmp_path: Path, fill: Callable[[Path], Path], grow: Callable[[Path], None]
) -> None:
    """Faults on purpose wait for that: the next controller would not know of them, and strike again."""
    (tmp_path / "log").mkdir()
    logbook = Logbook(tmp_path / "log", "llama", "host", io.StringIO())
    memory = ReplayedJob(RunDirectory(small_disk / "run"), "llama", 1, logbook)
    memory.take([Opened("llama", 1, 1, 1, Settings())], 0.0)
    trio.run(memory.make_safe)
    assert memory.is_safe
    fill(small_disk)
    for number in range(500):
        memory.take([StopAsked(143, f"{number} " + "y" * 10_000)], 1.0)
    trio.run(memory.make_safe)
    assert not memory.is_safe
    grow(small_disk)
    trio.run(memory.make_safe)
    assert memory.is_safe
    memory.journal.close()
    logbook.close()


def test_a_journal_of_another_version_is_refused_with_the_way_out(tmp_path: Path) -> None:
    journal = Journal.open(tmp_path / "journal", "llama", 1)
    journal.append(msgspec.msgpack.encode([0.0, {"slot": "n0/0"}]))
    journal.close()
    with pytest.raises(JournalError, match=r"no event of this version.*the perdure that wrote it, or move it away"):
        replay(journal.path, Job())
