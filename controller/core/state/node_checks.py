"""Finds the nodes that have yet to report the health check that follows a failed round."""

from .job_state import JobState
from .roster import SlotRecord
from .round import RoundState


def awaits_checks(job: JobState) -> bool:
    """Whether a node has yet to report the check that follows the failed round."""
    faults = job.round.faults
    if not faults.are_nodes_checked:
        faults.are_nodes_checked = not job.roster.has_any(is_unchecked, job.round)
    return job.stop.request is None and not faults.are_nodes_checked


def is_unchecked(record: SlotRecord, round: RoundState) -> bool:
    health = record.agent.health
    if health is None or record.agent.lost:
        return False
    # A node that the job does without must not delay every restart, as it would if its driver hangs.
    if record not in round.rank_of and (health.findings or record.is_excluded):
        return False
    return health.round < round.index
