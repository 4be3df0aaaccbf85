"""A successor reaches its predecessor's state from a short journal, whatever has happened to the run directory."""

import contextlib
import os
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest
import trio

from perdure.controller.core.job import Job
from perdure.controller.core.state.budget import Budget
from perdure.controller.journal import journal as journal_module
from perdure.controller.journal import leadership, writer
from perdure.controller.journal import replay as replay_module
from perdure.controller.journal.journal import JournalError, read_header, read_records
from perdure.controller.journal.leadership import Superseded
from perdure.controller.journal.replay import OtherRules, ReplayedJob, replay
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.messages.controller_agent import InjectionFailed

from ...simulation.snapshots import assert_same_state
from ..core.harness import CoreHarness


class Leader:
    """A controller's journal, fed with the events of a job with four ranks."""

    def __init__(self, path: Path) -> None:
        self.directory, self.lines = RunDirectory(path), list[str]()
        self.memory = ReplayedJob(self.directory, "job", 1, self)
        self._core, self._taken = CoreHarness((2, 2)).form(), 0

    def line(self, event) -> None:
        self.lines.append(event.text)

    def run_rounds(self, count: int) -> None:
        for _ in range(count):
            self._core.report("n0/0", step=self._core.state.round.index + 1)
            self._core.fault("n0/0")
            self._core.settle()
        for now, event in self._core.journal[self._taken :]:
            self.memory.take([event], now)
        self._taken = len(self._core.journal)

    def add_filler(self, size: int) -> None:
        for _ in range(size // 10_000):
            self.memory.take([InjectionFailed(99, "x" * 10_000)], self._core.now)

    def sync(self) -> bool:
        trio.run(self.memory.make_safe)
        return self.memory.is_safe

    def assert_is_on_disk(self) -> None:
        replay(self.directory.journal, successor := Job())
        assert_same_state(successor, self.memory.job)


@pytest.fixture
def lead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Leader]]:
    monkeypatch.setattr(replay_module, "SNAPSHOT_RETRY_S", 0.0)
    monkeypatch.setattr(replay_module, "SYNC_TIMEOUT_S", 30.0)  # a sync of a busy disk takes seconds
    leaders: list[Leader] = []

    def start(path: Path = tmp_path / "run") -> Leader:
        leaders.append(Leader(path))
        return leaders[-1]

    yield start
    for leader in leaders:
        with contextlib.suppress(Superseded):
            leader.memory.close()


def test_the_journal_stays_short(lead, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay_module, "TAIL_BYTES", 10_000)
    first = lead()
    for _ in range(100):
        first.run_rounds(3)
        assert first.sync()
        first.assert_is_on_disk()  # also while a snapshot is being written
    assert first.memory.close()
    second = lead()
    assert second.memory.job.state.round.index == 300
    assert_same_state(second.memory.job, first.memory.job)
    assert second.memory.recovered < 1000, "a full replay has over 2,500 events"
    assert first.lines == []


def test_a_damaged_snapshot_is_not_taken_for_a_torn_tail(lead) -> None:
    lead().run_rounds(0)
    second = lead()
    assert second.sync()
    path = second.directory.journal
    assert (read_header(path).snapshot_records, list(read_records(path))) == (1, [])
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(JournalError, match="the snapshot there is incomplete"):
        replay(path, Job())


def test_a_journal_of_other_code_is_not_replayed(lead, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(journal_module, "RULES", "other")
        first = lead()
    with pytest.raises(OtherRules, match="another version of perdure left attempt 1 unfinished"):
        lead()
    assert first.sync(), "the refused controller has not claimed the directory"


def test_a_replay_that_decides_otherwise_is_detected(lead, monkeypatch: pytest.MonkeyPatch) -> None:
    first = lead()
    first.run_rounds(2)
    assert first.sync()
    monkeypatch.setattr(Budget, "backoff_s", lambda *_: 1.0)
    with pytest.raises(OtherRules, match="now has another outcome"):
        replay(first.directory.journal, Job())


# ---- a run directory that misbehaves ------------------------------------------------------------------------------


def test_a_gap_after_a_full_disk_is_reported_until_a_snapshot_closes_it(
    small_disk: Path, lead, fill, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_module, "MEMORY_LIMIT", 200_000)
    monkeypatch.setattr(replay_module, "TAIL_BYTES", 1 << 30)
    first = lead(small_disk / "run")
    first.run_rounds(1)
    assert first.sync()
    filler = fill(small_disk)
    first.add_filler(2_000_000)
    assert not first.sync()
    hold = fill(small_disk / "run")
    first.run_rounds(1)
    assert not first.sync()
    trio.run(first.memory.maintain)
    assert any("events are missing from the journal" in line for line in first.lines)
    assert any("is full" in line for line in first.lines)
    assert not any("fully synced" in line for line in first.lines)
    filler.unlink(), hold.unlink()
    assert first.sync()
    assert "fully synced" in first.lines[-1]
    first.assert_is_on_disk()


def test_a_controller_without_space_for_a_ticket_still_publishes_its_address(small_disk: Path, fill) -> None:
    (small_disk / "endpoint.json").write_text('{"incarnation": 1, "address": "a long one"}')
    subprocess.run(["mount", "-o", "remount,nr_inodes=4", small_disk], check=True)
    fill(small_disk)
    ticket = leadership.Leadership(small_disk, 1, 1)
    assert not ticket.path.exists()
    ticket.write("endpoint.json", b'{"incarnation": 2}')
    assert msgspec.json.decode((small_disk / "endpoint.json").read_bytes()) == {"incarnation": 2}


def test_a_frozen_disk_delays_the_job_once_and_needs_bounded_memory(lead, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "MEMORY_LIMIT", 100_000)
    first, thawed, write = lead(), threading.Event(), os.pwrite
    with monkeypatch.context() as patch:
        patch.setattr(replay_module, "SYNC_TIMEOUT_S", 0.05)
        patch.setattr(os, "pwrite", lambda *arguments: thawed.wait(60) and write(*arguments))
        first.run_rounds(1)
        assert not first.sync()
        first.add_filler(200_000)
        first.run_rounds(1)
        assert first.memory.journal.has_gap
        assert not first.sync()
    assert len(first.lines) == 1
    assert "has not responded" in first.lines[0]
    thawed.set()
    assert first.sync()
    first.assert_is_on_disk()


@pytest.mark.parametrize("victim", ["", "journal", "leaders", "endpoint.json", "retries.json"])
def test_removed_files_are_restored(lead, victim: str) -> None:
    first = lead()
    first.run_rounds(1)
    trio.run(first.memory.publish, first.directory.endpoint, b"{}")
    trio.run(first.memory.maintain)
    assert first.sync()
    names, path = sorted(os.listdir(first.directory.path)), first.directory.path / victim
    shutil.rmtree(path) if path.is_dir() else path.unlink()
    first.run_rounds(1)
    trio.run(first.memory.maintain)
    assert "files were removed" in first.lines[0]
    assert victim in first.lines[0]
    assert first.sync()
    assert sorted(os.listdir(first.directory.path)) == names
    first.assert_is_on_disk()


# ---- one leader, without any lock ---------------------------------------------------------------------------------


def test_an_older_controller_changes_nothing_and_steps_down(lead) -> None:
    first = lead()
    first.run_rounds(1)
    assert first.sync()
    second = lead()
    assert (first.memory.incarnation, second.memory.incarnation) == (1, 2)
    assert second.sync()
    trio.run(second.memory.publish, second.directory.endpoint, b"second")
    first.run_rounds(1)
    with pytest.raises(Superseded, match="incarnation 2 took over"):
        first.sync()
    for path in (first.directory.endpoint, first.directory.verdict):
        with pytest.raises(Superseded):
            trio.run(first.memory.publish, path, b"first")
    assert second.directory.endpoint.read_bytes() == b"second"
    assert not second.directory.verdict.exists()
    second.assert_is_on_disk()


def test_a_controller_that_is_suspended_before_a_rename_cannot_complete_it(tmp_path: Path) -> None:
    first = leadership.Leadership(tmp_path, 1)
    (first.path / "journal").write_text("first")
    leadership.Leadership(tmp_path, 1).write("journal", b"second")
    with pytest.raises(FileNotFoundError):
        first.install("journal")
    assert (tmp_path / "journal").read_text() == "second"


def test_the_newer_controller_still_leads_after_a_purge(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    first = leadership.Leadership(tmp_path / "run", 1)
    second = leadership.Leadership(tmp_path / "run", 1)
    shutil.rmtree(tmp_path / "run")
    assert first.verify()
    assert second.verify()
    with pytest.raises(Superseded):
        first.verify()


def test_a_leader_counts_as_alive_while_its_heartbeat_advances(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    holder = leadership.Leadership(tmp_path, 1).path / "holder"
    ours = msgspec.json.decode(holder.read_bytes())
    beats = iter(range(1000))

    def beat_elsewhere(*_: object) -> None:
        holder.write_bytes(msgspec.json.encode({**ours, "process": ["another boot", 1, 1], "beats": next(beats)}))

    beat_elsewhere()
    assert leadership.live_leader(tmp_path, 1, 0.1) is None
    monkeypatch.setattr(leadership.time, "sleep", beat_elsewhere)
    assert leadership.live_leader(tmp_path, 1) == (1, 1)
    assert leadership.live_leader(tmp_path, 2) is None, "the scheduler has ended that attempt"
    assert leadership.live_leader(tmp_path, 1, now=holder.stat().st_mtime + 10) is None
