"""The history is whole across failovers and attempts, admits its gaps, and stays small."""

import gc
import weakref

import pytest

from perdure.controller.core.state.events import LinkLost
from perdure.controller.history.attempt import failures_of
from perdure.controller.history.reader import HistoryReader
from perdure.controller.history.recorder import DETAILED, FAULT_LINES_PER_ROUND, NO_DETAIL
from perdure.controller.history.records import ControllerReplaced, LoggedLine
from perdure.protocol.messages.controller_agent import SlotPhase

from ..synthetic_history import START, Past, running


@pytest.fixture
def past(tmp_path):
    return running(tmp_path)


def test_a_successor_records_the_fault_that_its_predecessor_could_not(past):
    written = past.file.read_bytes()
    past.failed(0, 1)
    past.file.write_bytes(written + b'{"type":"li')
    past.wait(2.0)
    past.opened()
    past.attached(round=0)
    past.entered(1, 0, 1, 2)
    history = past.read()
    first, second = history.rounds
    assert (first.began, first.failure.cause.rank, second.outcome) == (START + 0.5, 1, "open")
    assert "Traceback" in first.failure.cause.detail
    (gap,) = history.gaps
    assert (gap.at, gap.until, history.damage) == (first.entered, first.fault, "")


def test_a_failover_during_a_restart_keeps_the_first_controllers_times(past):
    past.failed(0, 1)
    failed_at = past.wall
    past.now = 7.0  # another machine's clock
    past.opened(past.wall + 5)
    past.attached(round=0)
    past.entered(1, 0, 1, 2)
    failure = past.read().rounds[0].failure
    assert (failure.at, failure.cause.at) == (failed_at, failed_at)


def test_what_a_replaced_controller_decided_afterwards_is_not_history(past):
    old = past.file
    past.opened(past.wall + 5)
    past.attached(phase=SlotPhase.RUNNING, round=0)
    past._incarnation = 1
    past.store([LoggedLine(past.wall + 60, "isolated", "cut off", round=0), ControllerReplaced(past.wall + 70)])
    assert b"cut off" in old.read_bytes()
    (history,) = HistoryReader(past.path).read()
    assert "isolated" not in [line.event for line in history.rounds[0].lines]
    assert history.last == past.wall


def test_missing_files_of_earlier_controllers_are_a_gap(past):
    past.recover()
    first = past.file
    past.opened()
    first.unlink()
    history = past.read()
    assert [gap.why for gap in history.gaps] == ["the records of earlier controllers are missing"]
    assert [round.index for round in history.rounds] == [1]
    assert len(history.assignments(history.rounds[0])) == 3


def test_recording_starts_over_after_lost_records(past):
    written = past.file.read_bytes()
    past.recover(0)
    past.recover(1)
    past.file.write_bytes(written)
    past.recorder.start_over()
    past.tick(1.0)
    history = past.read()
    assert [round.index for round in history.rounds] == [0, 2]
    assert [assignment.pid for assignment in history.assignments(history.rounds[1]).values()] == [100, 101, 102]


def test_a_reader_follows_a_job_into_its_next_attempt(past):
    reader = HistoryReader(past.path)
    assert len(reader.read()[0].rounds) == 1
    past.recover()
    assert [len(each.rounds) for each in reader.read()] == [2]
    (past.path / "attempt-1").mkdir()
    (past.path / "history").rename(past.path / "attempt-1" / "history")
    running(past.path, past.wall + 100, attempt=2)
    assert [(each.header.attempt, len(each.rounds)) for each in reader.read()] == [(1, 2), (2, 1)]


def test_a_fault_of_a_thousand_ranks_takes_little_space(tmp_path):
    past, ranks = Past(tmp_path), range(1024)
    past.opened()
    past.attached(slots=len(ranks))
    past.entered(0, *ranks)
    size = past.file.stat().st_size
    for rank in ranks:
        past.failed(0, rank, after=1e-5, peer_error=rank != 700, detail=f"{rank} {'x' * 4000}")
    past.gathered(0, *ranks)
    past.entered(1, *ranks)
    assert past.file.stat().st_size - size < 600_000
    history = past.read()
    failures = failures_of(history.rounds[0].failure)
    assert (failures[0].rank, len(failures)) == (700, 1024)
    assert sum(each.detail != NO_DETAIL for each in failures) == DETAILED
    assert history.rounds[0].omitted == {"fault": 1024 - FAULT_LINES_PER_ROUND}
    assert history.rounds[1].assignment.assignments == ()
    assert len(history.assignments(history.rounds[1])) == 1024


def test_recording_does_not_change_the_cores_state(past):
    past.failed(0, 1)
    past.write(LinkLost("n0"))
    past.read()
    assert past.job.state.round.faults.blame is None, "a cached root cause would keep late faults from being charged"


def test_no_record_of_a_replaced_agent_is_kept(tmp_path):
    past = running(tmp_path, replacement_timeout=60.0)
    past.recover()
    replaced = weakref.ref(past.job.state.roster.agents["n0"])
    past.write(LinkLost("n0", dead=True))
    past.attached(pid=200)
    for round in range(2, 6):
        past.tick(5)
        past.entered(round, 0, 1, 2)
        past.failed(round, 1, step=10 * round)
        past.gathered(round, 0, 1, 2)
    assert len(past.read().rounds) > 5
    gc.collect()
    assert replaced() is None
