"""Stops a job at a time limit: the end of its Slurm allocation, or `exit_duration_in_mins`.

Slurm kills a job at its time limit. `preempt_time` seconds earlier, or as early as `core/saves/tracking/lead_time.py`
asks, the ranks therefore save a checkpoint and exit, and the job asks to be requeued. The end time is queried again
just before that and at any other stop, because an operator or a preemption can change it. A preempted job also has
`KillWait` after that end, and Slurm then requeues it.
"""

import os
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

import trio

from ..protocol.commands import run_process
from ..protocol.exit_codes import ExitCode
from ..protocol.host.notes import Warn
from ..protocol.host.slurm import query_environment, slurm_job
from ..protocol.settings import Settings
from .core.policies.stops.stop_deadline import LAST_MOMENT_S
from .core.state.events import CLOCK, AllocationEnds, StopAsked
from .core.state.wording import NEAR_TIME_LIMIT
from .slurm_inquiry import query_job

SQUEUE_TIMEOUT_S = 30.0
POLL_S = 1.0

RequestStop = Callable[[StopAsked], None]


@dataclass(frozen=True, slots=True)
class StopTiming:
    """Connects the time limit to the job's state machine.

    needed_s: returns the time that a stop may need, given the seconds until the limit from the start and from now.
    report_end: receives the time that is left, after each query.
    """

    needed_s: Callable[[float, float], float] = lambda total_s, left_s: 0.0
    is_stopping: Callable[[], bool] = lambda: False
    report_end: Callable[[AllocationEnds], None] = lambda event: None


async def enforce_time_limits(
    settings: Settings, began: float, stop: RequestStop, warn: Warn, timing: StopTiming | None = None
) -> None:
    """Call `stop` when the job reaches a time limit. `began` is the job's start as a Unix timestamp."""
    async with trio.open_nursery() as nursery:
        if settings.exit_duration_in_mins is not None:
            nursery.start_soon(
                _stop_at, began + settings.exit_duration_in_mins * 60, settings.exit_duration_in_mins, stop
            )
        if settings.exit_signal_handler and "SLURM_JOB_ID" in os.environ:
            nursery.start_soon(_stop_before_allocation_ends, settings, began, stop, warn, timing or StopTiming())


async def _stop_at(at: float, minutes: int, stop: RequestStop) -> None:
    await trio.sleep(max(at - time.time(), 0.0))
    stop(StopAsked(int(ExitCode.COMPLETED), f"the job has run for {minutes} min (exit_duration_in_mins)", CLOCK))


async def _stop_before_allocation_ends(
    settings: Settings, began: float, stop: RequestStop, warn: Warn, timing: StopTiming
) -> None:
    lead_s = settings.preempt_time

    async def query() -> float | None:
        end = await end_of_allocation(os.environ)
        killed_at = end
        if end is not None and timing.is_stopping():
            killed_at = end + await _time_after_grace()
        timing.report_end(AllocationEnds(None if killed_at is None else killed_at - time.time()))
        return end

    def early_s(end: float) -> float:
        """Return how long before `end` to stop. At least half of the allocation is left for training."""
        if not lead_s:
            return 0.0
        needed_s = timing.needed_s(end - began, end - time.time())
        return max(lead_s, min(needed_s, (end - began) / 2))

    end = await query()
    was_stopping = False
    if end is not None and end - began < 2 * lead_s:
        # A stop would leave hardly any time to train.
        text = (
            f"the allocation ends {end - began:.0f} s after it began, which is less than twice preempt_time={lead_s:g}"
        )
        effect = "the job stops early only at Slurm's --signal, and may then be requeued without having trained"
        warn(f"{text}: {effect}; raise the time limit or lower preempt_time")
        # The attempt must count as one that has reached its limit, even if it is killed without a signal.
        while end is not None and (left_s := end - time.time()) > LAST_MOMENT_S:
            await trio.sleep(left_s - LAST_MOMENT_S * 2 / 3)
            end = await query()
        return
    while end is not None:
        if (left_s := end - early_s(end) - time.time()) > 0 and timing.is_stopping() == was_stopping:
            await trio.sleep(min(left_s, POLL_S))
            continue
        was_stopping = timing.is_stopping()
        end = await query()
        if end is not None and time.time() >= end - early_s(end):
            text = f"the allocation ends at {datetime.fromtimestamp(end):%H:%M:%S}"
            if early_s(end) > lead_s:
                text += f", and a step and a checkpoint may need {early_s(end):.0f} s"
            stop(StopAsked(int(ExitCode.REQUEUE), f"{NEAR_TIME_LIMIT} ({text})", CLOCK))
            return


async def _time_after_grace() -> float:
    """Return `KillWait` if Slurm has preempted the job, and otherwise 0."""
    with trio.move_on_after(SQUEUE_TIMEOUT_S), suppress(OSError):
        job = await query_job()
        if job is None or not job.is_preempted:
            return 0.0
        command = ["scontrol", "show", "config"]
        env = query_environment(os.environ)
        done = await run_process(command, env)
        if found := re.search(rb"^KillWait *= *(\d+)", done.stdout, re.MULTILINE):
            return float(found[1])
    return 0.0


async def end_of_allocation(environ: Mapping[str, str]) -> float | None:
    """Return the end of the Slurm allocation as a Unix timestamp, or None if it is unlimited or unknown."""
    output = ""
    command = ["squeue", "--noheader", f"--jobs={slurm_job(environ)}", "--format=%e"]
    env = query_environment(os.environ)
    with trio.move_on_after(SQUEUE_TIMEOUT_S):
        try:
            done = await run_process(command, env)
            output = done.stdout.decode(errors="replace").strip()
        except OSError:
            pass  # squeue is not available on this host
    try:
        return datetime.fromisoformat(output).timestamp()
    except ValueError:
        known = environ.get("SLURM_JOB_END_TIME", "")
        return float(known) if known.isdecimal() else None
