"""Applies the section and heartbeat timeouts that earlier runs have learned, and stores those of this run."""

from .....protocol.config.knobs import show
from .....protocol.config.section_limits import LearnedLimits, limit_set
from .....protocol.faults import Fault
from .....protocol.host.text import counted
from .....protocol.log_events.job import LearnedEvent, LimitsEvent
from .....protocol.messages.controller_agent import SectionTimes
from ...state.blame import HANGS
from ...state.commands import KeepLimits
from ...state.job_state import JobState


def on_times(job: JobState, times: SectionTimes) -> None:
    job.learning.take(times)


def apply(job: JobState, before: LearnedLimits | None) -> None:
    """Give the round any timeouts learned from earlier runs, and log those that differ from the configured ones.

    before: the previous round's timeouts, which are not logged again.
    """
    round = job.round
    limits = round.limits = job.learning.present(round.assignments[0].agent.program, round.size, job.settings)
    if limits is None or limits == before:
        return
    others = {name: limit for name, limit in limits.limits.items() if limit != limit_set(job.settings, name)}
    if others:
        listed = ", ".join(f"{name} {show(limit)}" for name, limit in others.items())
        job.log(LimitsEvent(f"timeouts learned by earlier runs with {counted(round.size, 'rank')}: {listed}"))


def discard_after_hang(job: JobState, cause: Fault) -> None:
    """Replace the learned timeouts with the configured ones if the root cause `cause` is a hang.

    The apparent hang may be work that earlier runs never reached, such as an evaluation after many hours.
    """
    if job.round.limits is None or cause.kind not in HANGS:
        return
    job.learning.known = ()
    job.log(LimitsEvent("a rank hung while learned timeouts were in use: switching to the configured timeouts"))


def store(job: JobState) -> None:
    """At the end of the job, store the learned timeouts for the next similar run."""
    if not job.round.assignments:
        return
    found: list[LearnedLimits] = []
    for limits, changes in job.learning.learned(job.round.assignments[0].agent.program, job.settings):
        found.append(limits)
        for change in changes:
            job.log(LearnedEvent(f"timeout for the next run with {counted(limits.world_size, 'rank')}: {change}"))
    if found:
        job.commands.append(KeepLimits(tuple(found)))
