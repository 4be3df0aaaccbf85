"""Learned limits of sections and heartbeats: what a round has from earlier runs, and what this one leaves behind."""

from ....protocol.config.knobs import show
from ....protocol.config.section_limits import LearnedLimits, limit_set
from ....protocol.faults import Fault
from ....protocol.host.text import counted
from ..state.blame import HANGS
from ..state.commands import KeepLimits
from ..state.events import TimesReported
from ..state.job_state import JobState


def reported(job: JobState, event: TimesReported) -> None:
    job.learning.take(event.times)


def apply(job: JobState, before: LearnedLimits | None) -> None:
    """Give the present round the limits that earlier runs have learned, if any, and say which differ from those set.

    before: those of the last round: what was said then is not said again.
    """
    round = job.round
    limits = round.limits = job.learning.present(round.seats[0].agent.program, round.size, job.settings)
    if limits is None or limits == before:
        return
    others = {name: limit for name, limit in limits.limits.items() if limit != limit_set(job.settings, name)}
    if others:
        listed = ", ".join(f"{name} {show(limit)}" for name, limit in others.items())
        job.tell("limits", f"timeouts learned by earlier runs with {counted(round.size, 'rank')}: {listed}")


def doubt(job: JobState, cause: Fault) -> None:
    """A round has ended by `cause`. Where that is a hang, it may have been work that earlier runs never came to, as an
    evaluation after many hours: from now on the limits count that were set."""
    if job.round.limits is None or cause.kind not in HANGS:
        return
    job.learning.known = ()
    job.tell("limits", "a rank hung while learned timeouts were in use: switching to the configured timeouts")


def keep(job: JobState) -> None:
    """The job is over: the next one like it has what this one has learned."""
    if not job.round.seats:
        return
    found: list[LearnedLimits] = []
    for limits, changes in job.learning.learned(job.round.seats[0].agent.program, job.settings):
        found.append(limits)
        for change in changes:
            job.tell("learned", f"timeout for the next run with {counted(limits.world_size, 'rank')}: {change}")
    if found:
        job.commands.append(KeepLimits(tuple(found)))
