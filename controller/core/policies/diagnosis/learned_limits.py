"""Applies the section and heartbeat timeouts that earlier runs have learned, and stores those of this run.

The timeouts that a script calculates replace them until the end of its round. Each applies once all ranks have sent it,
because a slower rank may still be in the work that it covers, and then only rises.
"""

from msgspec.structs import replace

from .....protocol.config.knobs import show
from .....protocol.config.section_limits import OTHERS, LearnedLimits, limit_set, limits_in
from .....protocol.control.script_requests import CalculatedTimeouts
from .....protocol.faults import Fault
from .....protocol.host.text import counted
from .....protocol.log_events.job import LearnedEvent, LimitsEvent
from .....protocol.messages.controller_agent import SectionTimes
from ...state.blame import HANGS
from ...state.commands import KeepLimits
from ...state.job_state import JobState
from ...state.learning import MIN_CHANGE
from ...state.phase import IN_THE_FUNCTION

LEAST_CALCULATED_S = 5.0
"""ft_launcher checks its timeouts at this interval, so scripts get away with shorter ones there."""


def on_times(job: JobState, times: SectionTimes) -> None:
    job.learning.take(times)


def on_calculated(job: JobState, event: CalculatedTimeouts) -> None:
    """Apply the timeouts that all ranks of the round have calculated."""
    round = job.round
    if event.round != round.index or job.phase not in IN_THE_FUNCTION:
        return
    known = {*job.settings.section_timeouts, *OTHERS}
    changed: dict[str, float] = {}
    for name in sorted(event.limits.keys() & known):
        timeout = job.learning.calculated(round.index, name)
        timeout.ranks.add(event.rank)
        timeout.longest_s = max(timeout.longest_s, event.limits[name], LEAST_CALCULATED_S)
        # Small rises are left out, because each change goes to all agents.
        if len(timeout.ranks) >= round.size and timeout.longest_s > timeout.applied_s * (1 + MIN_CHANGE):
            timeout.applied_s = timeout.longest_s
            changed[name] = timeout.longest_s
    if not changed:
        return
    limits = round.limits or limits_in(job.settings, round.assignments[0].agent.program, round.size)
    round.limits = replace(limits, limits=limits.limits | changed)
    job.touch_all()
    listed = ", ".join(f"{name} {limit:.1f} s" for name, limit in changed.items())
    job.log(LimitsEvent(f"timeouts that the script has calculated: {listed}"))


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
    if job.round.limits is None or not job.learning.known or cause.kind not in HANGS:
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
