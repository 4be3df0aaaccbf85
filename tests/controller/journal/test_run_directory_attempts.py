"""Attempt numbers, derived from the run directory and the scheduler's restart count."""

import io
from pathlib import Path

import msgspec
import pytest

from perdure.controller.core.state.events import Reported
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.journal.counts import past_of
from perdure.controller.journal.journal import Journal, read_header
from perdure.controller.journal.replay import ReplayedJob
from perdure.controller.journal.run_directory import RunDirectory, attempt_number
from perdure.controller.log.logbook import Logbook
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.names import AgentName
from perdure.protocol.run_files.verdict import JobEnd

from ...mentions import Mentions
from ..core.harness import RANK, CoreHarness


def make_run_directory(path: Path, attempt: int = 0) -> RunDirectory:
    """Create a run directory. If `attempt` is given, add the journal of that unfinished attempt."""
    run = RunDirectory(path / "run")
    if attempt:
        Journal.open(run.journal, "llama", attempt).close()
    return run


def restarted(count: int) -> dict[str, str]:
    return {"SLURM_RESTART_COUNT": str(count)} if count else {}


def test_the_first_attempt(tmp_path: Path) -> None:
    assert attempt_number(make_run_directory(tmp_path), restarted(0).get) == 1


def test_a_restarted_controller_continues_the_current_attempt(tmp_path: Path) -> None:
    for count in (0, 1):
        run = make_run_directory(tmp_path / str(count), attempt=count + 1)
        (run.path / "attempt-1").mkdir()
        assert attempt_number(run, restarted(count).get) == 2
        assert run.journal.exists()


def test_a_finished_attempt_is_archived(tmp_path: Path) -> None:
    run = make_run_directory(tmp_path, attempt=1)
    run.write_exit_status(75, "preempted")
    assert attempt_number(run, restarted(1).get) == 2
    assert not run.journal.exists()


def test_a_requeued_job_does_not_continue_the_old_journal(tmp_path: Path) -> None:
    """All processes were killed before a controller could write the exit status."""
    run = make_run_directory(tmp_path, attempt=1)
    run.write_file(run.endpoint, b"{}")
    assert attempt_number(run, restarted(1).get) == 2
    assert not run.journal.exists()
    assert not run.endpoint.exists()
    old = RunDirectory(run.path / "attempt-1")
    assert read_header(old.journal).attempt == 1
    verdict = JobEnd.read(old.verdict)
    assert verdict is not None
    assert verdict.code == ExitCode.CONTROLLER_LOST
    assert verdict.reason == Mentions("attempt 1", "without an exit status", "attempt 2")


def test_only_the_newest_attempts_keep_their_journals(tmp_path: Path) -> None:
    for attempt in range(1, 6):
        run = make_run_directory(tmp_path, attempt)
        run.write_exit_status(75, "preempted")
        run.rotate_finished()
    assert sorted(path.parent.name[-1] for path in run.path.glob("attempt-*/journal")) == ["3", "4", "5"]
    assert len(list(run.path.glob("attempt-*/verdict.json"))) == 5


def test_attempts_that_left_no_files_are_counted(tmp_path: Path) -> None:
    assert attempt_number(make_run_directory(tmp_path), restarted(3).get) == 4
    run = make_run_directory(tmp_path, attempt=4)
    assert attempt_number(run, restarted(3).get) == 4
    assert run.journal.exists()


# ---- state inherited between attempts -----------------------------------------------------------------------------


def past_after(path: Path, code: int | None) -> AttemptCarryover:
    """Return what attempt 2 inherits from an attempt that reached step 7, failed and exited with `code`."""
    run = make_run_directory(path)
    logbook = Logbook(run.path, "llama", "host", io.StringIO())
    core = CoreHarness((2,), msgspec.structs.replace(RANK, num_in_job_restarts=0, num_job_retries_on_failure=2)).form()
    core.report("n0/0", step=7)
    core.fault("n0/0")
    core.settle()
    first = ReplayedJob(run, "llama", 1, logbook)
    for now, event in core.journal:
        first.take([event], now)
    first.close()
    if code is not None:
        run.write_exit_status(code, "it failed")
    assert attempt_number(run, restarted(1).get) == 2
    try:
        return msgspec.structs.replace(past_of(run, logbook), edition=None)  # see test_editions.py
    finally:
        logbook.close()


def test_a_requeued_attempt_passes_on_its_retry_count(tmp_path: Path) -> None:
    assert past_after(tmp_path / "asked", ExitCode.REQUEUE) == AttemptCarryover(retries=1, step=7, failed_at=7)
    assert past_after(tmp_path / "killed", None) == AttemptCarryover(retries=1, step=7, failed_at=7)


def test_the_retry_count_is_reset_after_a_final_exit(tmp_path: Path) -> None:
    """The user fixed the problem and started the job again in the same run directory."""
    assert past_after(tmp_path, ExitCode.NO_PROGRESS) == AttemptCarryover()


def test_a_journal_that_crashed_its_controller_does_not_crash_the_next_attempt(tmp_path: Path) -> None:
    run = make_run_directory(tmp_path)
    logbook = Logbook(run.path, "llama", "host", io.StringIO())
    core = CoreHarness((2,)).form()
    first = ReplayedJob(run, "llama", 1, logbook)
    for now, event in core.journal:
        first.take([event], now)
    impossible = msgspec.structs.replace(core.states["n0/0"], phase=SlotPhase.GONE, change=99)
    with pytest.raises(AssertionError):
        first.take([Reported(AgentName("n0"), (impossible,))], core.now)
    first.journal.close()
    assert attempt_number(run, restarted(1).get) == 2
    assert past_of(run, logbook) == AttemptCarryover()
    logbook.close()


def test_a_damaged_journal_of_the_previous_attempt_only_resets_the_retry_count(tmp_path: Path) -> None:
    run = make_run_directory(tmp_path, attempt=1)
    run.write_exit_status(ExitCode.REQUEUE, "it failed")
    assert attempt_number(run, restarted(1).get) == 2
    (run.path / "attempt-1" / "journal").write_bytes(b"x" * 100)
    output = io.StringIO()
    logbook = Logbook(run.path, "llama", "host", output)
    assert past_of(run, logbook) == AttemptCarryover()
    logbook.close()
    assert "the retry count is reset" in output.getvalue()
