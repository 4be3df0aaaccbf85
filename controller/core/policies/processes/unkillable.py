"""Gives up the slot of a process that does not end, as one that is blocked in a driver.

An agent starts a slot's next process only when the last one is gone, because that may still hold the GPU. So
`startup_timeout` never begins for the new process, and a job without a spare would wait for it until its time limit.
"""

from .....protocol.reports.node_health import HealthFinding, Problem
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.phase import Timer
from ...state.roster import SlotStatus, has_process
from ..nodes import node_health

LEAST_WAIT_S = 600.0
"""A core dump or pinned memory can delay an exit for minutes. A longer `startup_timeout` extends the wait."""

_ENDING = (SlotStatus.CONDEMNED, SlotStatus.AWAITED, SlotStatus.DYING)


def _limit_s(job: JobState) -> float:
    return max(job.settings.startup_timeout, LEAST_WAIT_S)


def watch(job: JobState) -> None:
    """Set the deadline for the processes that are being ended. Call this when a failed round is closed."""
    roster = job.roster
    for standing in _ENDING:
        # The order of a set differs between two controllers that replay the same journal.
        for record in sorted(filter(has_process, roster.census.of[standing]), key=lambda record: record.slot):
            roster.ending[record] = record.state.generation
    if roster.ending:
        job.arm(Timer.EXIT, _limit_s(job))


def doubt_at_end(job: JobState) -> bool:
    """If a requeue has not helped, let the next one avoid the nodes whose processes have outlived two further rounds.

    A spare that fails too can end each attempt before the deadline, and the job would never get a third node.
    """
    for record, generation in job.roster.ending.items():
        is_left = has_process(record) and record.state.generation == generation
        if is_left and job.is_retry and record.state.round + 2 <= job.round.index:
            job.doubt(Reason.CANNOT_START, [record], f"pid {record.state.pid} has not ended")
    job.roster.ending.clear()
    return True


def give_up(job: JobState) -> bool:
    """Keep the slots empty whose processes have outlived the deadline. Return whether there are any."""
    roster = job.roster
    # This runs after each report, so it looks only as far as the first process that is still there.
    while roster.ending:
        record, generation = next(reversed(roster.ending.items()))
        if has_process(record) and record.state.generation == generation:
            break
        del roster.ending[record]
    if not roster.ending:
        job.disarm(Timer.EXIT)
        return False
    limit_s = _limit_s(job)
    if not job.has_waited(Timer.EXIT, limit_s):
        return False
    for record, generation in sorted(roster.ending.items(), key=lambda item: item[0].slot):
        if has_process(record) and record.state.generation == generation:
            text = f"pid {record.state.pid} has not ended within {limit_s:g} s of its round"
            node_health.exclude(job, [record], HealthFinding(Problem.BAD_NODE, text, record.index))
    roster.ending.clear()
    return True
