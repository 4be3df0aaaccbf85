"""Stop requests at the job's time limit, with a script in place of squeue."""

import time
from datetime import datetime
from pathlib import Path

import pytest
import trio

from perdure.controller.core.policies.stops.stop_deadline import LAST_MOMENT_S
from perdure.controller.core.state.events import StopAsked
from perdure.controller.time_limits import CLOCK, StopTiming, enforce_time_limits
from perdure.protocol.settings import Settings

from ..mentions import Mentions

SETTINGS = Settings(preempt_time=1.0)


@pytest.fixture
def slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file with one line of `squeue` output per call. The last line is repeated."""
    answers = tmp_path / "answers"
    script = tmp_path / "squeue"
    preferences = '[ -z "$SQUEUE_ACCOUNT$SLURM_TIME_FORMAT" ] || exit'
    script.write_text(
        f'#!/bin/sh\n{preferences}\nhead -n 1 "{answers}"\n[ "$(wc -l <"{answers}")" = 1 ] || sed -i 1d "{answers}"\n'
    )
    script.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SQUEUE_ACCOUNT", "another")
    monkeypatch.setenv("SLURM_TIME_FORMAT", "relative")
    monkeypatch.delenv("SLURM_JOB_END_TIME", raising=False)
    return answers


def stamp(at: float) -> str:
    return f"{datetime.fromtimestamp(int(at)):%Y-%m-%dT%H:%M:%S}\n"


def run_time_limits(settings: Settings = SETTINGS, began: float = 0.0) -> tuple[list[StopAsked], list[str]]:
    """Run `enforce_time_limits` to completion and return its stop requests and warnings."""
    requests: list[StopAsked] = []
    warnings: list[str] = []
    trio.run(enforce_time_limits, settings, began, requests.append, warnings.append)
    return requests, warnings


def test_the_stop_request_follows_an_extended_allocation(slurm: Path) -> None:
    """The time limit is raised while the job runs."""
    first, last = time.time() + 4, time.time() + 6
    slurm.write_text(stamp(first) + stamp(last))
    (request,), warnings = run_time_limits()
    assert int(last) - 1 <= time.time()
    assert (request.code, warnings) == (75, [])
    assert request.reason == Mentions("time limit", f"{datetime.fromtimestamp(int(last)):%H:%M:%S}")


def test_an_allocation_too_short_for_preempt_time_warns_instead_of_requeueing(slurm: Path) -> None:
    slurm.write_text(stamp(time.time() + 5))
    requests, warnings, ends = [], [], []
    timing = StopTiming(report_end=ends.append)
    trio.run(enforce_time_limits, Settings(), time.time(), requests.append, warnings.append, timing)
    (warning,) = warnings
    assert requests == []
    assert ends[-1].left_s <= LAST_MOMENT_S
    assert warning == Mentions("which is less than twice preempt_time=60", "only at Slurm's --signal")


def test_a_failover_controller_near_the_end_requests_the_stop_immediately_as_the_clock(slurm: Path) -> None:
    slurm.write_text(stamp(time.time() + 50))
    (request,), _ = run_time_limits(Settings(preempt_time=60.0), time.time() - 1000)
    assert (request.code, request.agent) == (75, CLOCK)


@pytest.mark.parametrize("answer", ["Unknown\n", "\n"])
def test_a_job_without_a_time_limit_is_not_stopped(slurm: Path, answer: str) -> None:
    slurm.write_text(answer)
    assert run_time_limits() == ([], [])


def test_exit_duration_in_mins_stops_the_job_with_code_0(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    (request,), _ = run_time_limits(Settings(exit_duration_in_mins=2), time.time() - 119.5)
    assert (request.code, request.reason) == (0, "the job has run for 2 min (exit_duration_in_mins)")


def test_a_slow_checkpoint_moves_the_stop_forward(slurm: Path) -> None:
    slurm.write_text(stamp(time.time() + 300))
    requests, ends = [], []
    timing = StopTiming(needed_s=lambda total_s, left_s: 400.0, report_end=ends.append)
    trio.run(enforce_time_limits, Settings(), time.time() - 1000, requests.append, pytest.fail, timing)
    assert "a step and a checkpoint may need 400 s" in requests[0].reason
    assert 60 < ends[-1].left_s <= 300


@pytest.mark.parametrize(("preempt_time", "left_s"), [("2026-01-01T00:00:00", 128), ("N/A", 8)])
def test_only_a_preempted_job_may_save_during_kill_wait(slurm: Path, preempt_time: str, left_s: float) -> None:
    """At its time limit, a job must end in time to requeue itself."""
    scontrol = slurm.with_name("scontrol")
    scontrol.write_text("#!/bin/sh\necho 'KillOnBadExit = 0'\necho 'KillWait      = 120 sec'\n")
    scontrol.chmod(0o755)
    end = int(time.time()) + 8
    state = f"RUNNING|0|{preempt_time}|{stamp(end).strip()}|None|\n"
    slurm.write_text((stamp(end) + state) * 2)
    kill_times = []
    timing = StopTiming(is_stopping=lambda: True, report_end=lambda ends: kill_times.append(time.time() + ends.left_s))
    trio.run(enforce_time_limits, Settings(), time.time() - 1000, lambda request: None, pytest.fail, timing)
    assert kill_times[-1] == pytest.approx(end - 8 + left_s, abs=5)
