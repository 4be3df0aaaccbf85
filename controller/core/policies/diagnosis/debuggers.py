"""Suspends the job's timeouts while a process is in a debugger, and ends the job once its user has quit.

Rules:
1. Any rank may wait for the one in the debugger, so the timeouts of all ranks are suspended, on all nodes.
2. A failed round and a stop keep their deadlines, so that a forgotten prompt blocks neither.
3. Quitting raises an exception in the program. The failure that follows ends the job, after the usual rescue. A script
   that trains on instead, as it may after a post-mortem, keeps its restarts. So does a post-mortem without input.
"""

from .....protocol.exit_codes import ExitCode
from .....protocol.log_events.processes import DebuggerEvent
from .....protocol.reports.debugger import DebuggerState
from ...state.job_state import JobState
from ...state.phase import ENDING, JobPhase, Timer
from ...state.roster import ALIVE, SlotRecord

_WAITS_FOR_RANKS = frozenset(
    {
        Timer.FORMING,
        Timer.ENOUGH,
        Timer.ENTRY,
        Timer.COMPARISON,
        Timer.SAVES,
        Timer.COMPLETION,
        Timer.REGATHER,
        Timer.RESPAWN,
    }
)
SHORTEST_WAIT_S = 1.0
"""A suspended timer has at least this long left, because it wakes the controller at that interval."""


def postpone_timers(job: JobState) -> None:
    """Exclude the time since the previous event from the waits for ranks."""
    for timer in job.timers.keys() & _WAITS_FOR_RANKS:
        left_s = job.timers[timer] - job.before
        job.timers[timer] = job.now + max(left_s, SHORTEST_WAIT_S)


def follow_prompts(job: JobState) -> bool:
    """Suspend or resume the timeouts. Runs in every phase of the job."""
    debuggers = job.debuggers
    debuggers.prompting = [record for record in debuggers.prompting if _is_at_prompt(record)]
    suspends = bool(debuggers.prompting) and job.phase not in (JobPhase.ABORTING, *ENDING)
    if suspends != debuggers.suspends_timeouts:
        debuggers.suspends_timeouts = suspends
        job.touch_all()
    if suspends and not debuggers.is_logged:
        debuggers.is_logged = True
        record = debuggers.prompting[0]
        text = f"{_name_of(job, record)} is in a debugger: timeouts are suspended, and quitting ends the job"
        job.log(DebuggerEvent(text, rank=record.rank, slot=record.slot))
    return False


def _is_at_prompt(record: SlotRecord) -> bool:
    return record.state.debugger is DebuggerState.AT_PROMPT and record.standing in ALIVE


def end_if_quit(job: JobState) -> bool:
    """End the job after a failure, if a user has quit a debugger. Return whether the job ends."""
    quit_steps = job.debuggers.quit_steps
    job.debuggers.quit_steps = {}
    for record, step in quit_steps.items():
        if record.state.step <= step:
            reason = f"the debugger of {_name_of(job, record)} was quit, or has reached the end of its input"
            return job.end(ExitCode.FAILED, reason)
    return False


def end_if_quit_outside_round(job: JobState) -> bool:
    """End the job instead of respawning a process without a rank whose debugger was quit."""
    if any(death.rank is None and death.record in job.debuggers.quit_steps for death in job.deaths):
        return end_if_quit(job)
    return False


def _name_of(job: JobState, record: SlotRecord) -> str:
    rank = job.round.rank_of.get(record)
    if rank is None:
        return f"process {record.slot}"
    return f"rank {rank}"
