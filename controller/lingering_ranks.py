"""Finds the ranks that stay at one line of the script after the training. Pure: it only reads the core's state.

Such a rank may hang in a tracker's `finish`, or all ranks may wait for each other in different collectives, while the
whole allocation idles. But a rank may as well be uploading the model, so nothing ends that wait. The controller samples
the ranks' stacks as `perdure stacks` does, and reports a line at which all samples have found ranks for
`completion_timeout`.
"""

from ..protocol.host.text import and_more, lasting
from ..protocol.log_events.faults import LingersEvent
from ..protocol.names import AgentName
from ..protocol.reports.stacks import AgentStacks, RequestStacks, StackGroup, StackReport
from .core.state.job_state import JobState
from .core.state.phase import IN_THE_FUNCTION, JobPhase
from .stack_collection import NO_PROCESS, StackCollection
from .views.stacks import describe_members, describe_place

SAMPLES = 4
"""The number of samples within `completion_timeout`."""
GROUPS_NAMED = 3


class LingeringRanks:
    """Call `requests` and then `conclude` about once per second.

    Attributes:
        problem: Which ranks linger at which lines, or an empty string.
    """

    def __init__(self, now: float) -> None:
        self._start_over(now)

    def _start_over(self, now: float) -> None:
        self.problem = ""
        self._collection: StackCollection | None = None
        self._sampled_at = now
        self._first_seen: dict[str, float] = {}
        """For each place of the latest sample, the time since which all samples have had it."""
        self._logged: set[str] = set()

    @property
    def _sample_name(self) -> str:
        return f"lingering-{self._sampled_at}"

    def requests(self, job: JobState, now: float) -> list[tuple[AgentName, RequestStacks]]:
        """Return the requests to send to agents at `now`."""
        if not is_after_training(job) or job.debuggers.suspends_timeouts or job.file_systems.suspends_timeouts:
            self._start_over(now)
            return []
        if self._collection is None:
            if now - self._sampled_at < job.settings.completion_timeout / SAMPLES:
                return []
            self._sampled_at = now
            self._collection = StackCollection(self._sample_name, job.roster, now, all_threads=False)
        return self._collection.requests(now)

    def receive(self, agent: AgentName, reply: AgentStacks, now: float) -> None:
        if self._collection is not None and reply.name == self._sample_name:
            self._collection.receive(agent, reply, now)

    def conclude(self, job: JobState) -> LingersEvent | None:
        """Evaluate a complete sample. Return a warning if ranks linger at a place that has not been logged."""
        if self._collection is None or not self._collection.is_done:
            return None
        report = self._collection.report()
        self._collection = None
        overdue = self._find_overdue(job, report)
        places = set(map(describe_place, overdue))
        is_new = not places <= self._logged
        self._logged = places
        self.problem = _describe(overdue, job.settings.completion_timeout)
        if not is_new:
            return None
        advice = f"the job waits, because this may be an upload; for details, run {job.recommended('stacks')}"
        return LingersEvent(f"{self.problem}; {advice}", level="warning")

    def _find_overdue(self, job: JobState, report: StackReport) -> list[StackGroup]:
        groups = [group for group in report.groups if _is_awaited(job, group)]
        places = map(describe_place, groups)
        self._first_seen = {place: self._first_seen.get(place, self._sampled_at) for place in places}
        cutoff = self._sampled_at - job.settings.completion_timeout
        return [group for group in groups if self._first_seen[describe_place(group)] <= cutoff]


def is_after_training(job: JobState) -> bool:
    """Whether the ranks run the part of the script that follows its training."""
    if job.phase is JobPhase.RELEASED:
        return not job.gathered  # the wait for another resilient function has its own deadline
    phase = job.script.phase
    return job.phase in IN_THE_FUNCTION and phase.is_after_loop and phase.round == job.round.index


def _is_awaited(job: JobState, group: StackGroup) -> bool:
    """Whether the group has a rank that still runs the script, as opposed to one that waits for the others."""
    ranks = (rank for first, last in group.ranks for rank in range(first, last + 1))
    if job.phase is JobPhase.RELEASED:
        return bool(group.ranks) and group.trouble != NO_PROCESS
    return not job.round.to_return.isdisjoint(ranks)


def _describe(groups: list[StackGroup], limit_s: float) -> str:
    if not groups:
        return ""
    named = [f"{describe_members(group)} ({describe_place(group)})" for group in groups[:GROUPS_NAMED]]
    ranks = and_more(named, len(groups) - GROUPS_NAMED)
    return f"{ranks}: at the same line for over {lasting(limit_s)} after the training (completion_timeout)"
