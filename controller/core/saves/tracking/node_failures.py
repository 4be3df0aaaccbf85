"""Counts the saves that fail in a row on each node, and clears suspects; see `policies/moves/unwritable_nodes.py`."""

from msgspec.structs import replace

from .....protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.phase import JobPhase
from ...state.unwritable_nodes import FailedSaves

FAILURES_FOR_TEST = 2
NODES_LIMIT = 8
"""The most nodes whose failures are counted. If more fail at once, the storage is the cause."""


def note_failed(job: JobState, save: SaveId, rank: int, directory: str, *, is_full: bool) -> None:
    """Record that `rank` could not write its part of `save` to the durable `directory`."""
    state = job.unwritable
    record = job.round.assignments.get(rank)
    if record is None or not _is_of_healthy_round(job, save):
        return
    node = record.node
    if is_full:
        state.failures.pop(node, None)
        return
    if state.moved.get(rank, node) != node:
        for former in sorted(set(state.moved.values())):
            clear(job, former, f"the saves of rank {rank} also fail on node {node}")
        state.moved.clear()
        state.failures.clear()
        state.has_followed = True
    if state.has_followed:
        return

    if job.phase is JobPhase.RELEASED:
        job.doubt(Reason.FAILED_LAST_SAVE, [node], directory)
    before = state.failures.get(node)
    if before is None and len(state.failures) < NODES_LIMIT:
        state.failures[node] = FailedSaves(1, save, job.age_s)
    elif before is not None and before.latest != save:  # each rank of the node reports the same save
        state.failures[node] = FailedSaves(before.saves + 1, save, before.since_s)
        if before.saves + 1 >= FAILURES_FOR_TEST:
            state.is_test_due = True
    state.directory = directory


def note_failed_commit(job: JobState, save: SaveId, directory: str | None) -> None:
    """Record that a commit has given up, perhaps because the nodes do not share `directory`."""
    if directory is not None and job.is_of_round(save) and len(job.round.ranks_on) > 1:
        job.unwritable.uncommitted_in = directory


def fail_if_unshared(job: JobState, node: str, report: SaveReport) -> SaveReport:
    """Turn a shard that `node` has written to another directory than `save` into a failed one."""
    if node in job.unwritable.unshared and report.tier is Tier.DURABLE and report.event is SaveEvent.WRITTEN:
        return replace(report, event=SaveEvent.FAILED, why=f"node {node} sees another directory")
    return report


def note_committed(job: JobState, save: SaveId) -> None:
    """Record a commit, which shows that the round's nodes can write unless a later save has failed."""
    state = job.unwritable
    if not _is_of_healthy_round(job, save):
        return
    if any(job.is_of_round(each.latest) and each.latest.step > save.step for each in state.failures.values()):
        return
    for node in [node for node in job.nodes.nodes_with(Reason.UNWRITABLE) if node in job.round.ranks_on]:
        clear(job, node, f"step {save.step} is committed")
    state.uncommitted_in = None
    state.failures.clear()
    state.moved.clear()
    job.nodes.clear(Reason.FAILED_LAST_SAVE)
    job.nodes.clear(Reason.FAILED_WRITE_TEST)  # no further test would clear them
    state.move_count = 0
    state.has_followed = False


def clear(job: JobState, node: str, why: str) -> None:
    """End the suspicion of `node`, if there is any."""
    if job.nodes.has(node, Reason.UNWRITABLE):
        job.nodes.clear(Reason.UNWRITABLE, [node])
        job.unwritable.unshared.discard(node)
        job.unwritable.explained = None
        job.acquit(node, why)


def unwritable_ranks(job: JobState) -> set[int]:
    """Return the ranks of the current round that are on a suspect node."""
    slots = (record for node in job.nodes.nodes_with(Reason.UNWRITABLE) for record in job.roster.slots_on(node))
    return {job.round.rank_of[record] for record in slots if record in job.round.rank_of}


def has_working_local_tier(job: JobState) -> bool:
    is_off = job.round.transfers.tier_obstacle is not None
    return job.has_local_tier and not is_off and Tier.LOCAL not in job.speeds.failing


def ranks_without_tier(job: JobState) -> set[int]:
    """Return the ranks that can write to no tier, so that only their replicas can save their state."""
    if has_working_local_tier(job):
        return set()
    return unwritable_ranks(job)


def _is_of_healthy_round(job: JobState, save: SaveId) -> bool:
    # After a fault, other ranks may write a rank's shard.
    return job.is_of_round(save) and not job.round.faults.reports
