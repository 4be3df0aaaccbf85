"""Gives the ranks of slots that are suspected of wrong results to hot spares. `agents/results.py` readmits the slots.

With `granularity=node`, a suspect's whole node leaves if the hot spares suffice, so that tensor- and expert-parallel
groups stay on one node. Otherwise only the suspect leaves, because a slower job is better than a wrong one.

The suspect's neighbours are healthy. So they return if no other spare is left, or if the job would otherwise end.
"""

from collections.abc import Sequence

from .....protocol.control.script_requests import GROUP_SIZE
from .....protocol.host.grouping import grouped
from .....protocol.log_events.faults import SuspectEvent
from ...state import wording
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.roster import SlotRecord
from ..placement import spares


def can_replace(job: JobState, suspects: Sequence[SlotRecord], *, coming: bool = False) -> bool:
    """Whether hot spares, with the neighbours of earlier suspects if need be, can take the ranks of the `suspects`."""
    return spares.can_replace(job, suspects, Reason.WRONG_RESULTS, coming=coming, also=_neighbours(job))


def _neighbours(job: JobState) -> list[SlotRecord]:
    """Return the waiting slots that are excluded only because they share a node with a suspect."""
    excluded = (record for record, causes in job.diagnoses.left_out.items() if record.slot not in causes)
    return [record for record in excluded if record.usable_if_needed and record.waits_for(job.completed)]


def _suffice(job: JobState, slots: Sequence[SlotRecord]) -> bool:
    # A spare node whose last processes are still starting is worth the wait.
    return spares.can_replace(job, slots, Reason.WRONG_RESULTS, coming=True)


def exclude(job: JobState, suspects: Sequence[SlotRecord], why: str) -> list[SlotRecord]:
    """Exclude the `suspects`, for which there are hot spares. Return all slots that leave."""
    if not _suffice(job, suspects):
        for record in _neighbours(job):
            job.nodes.clear(Reason.NEIGHBOUR, [record])
            del job.diagnoses.left_out[record]
    by_node = grouped((record.node, record) for record in suspects)
    reasons = {record: [record] for record in suspects}
    if job.settings.granularity == "node":
        whole = {mate: there for there in by_node.values() for mate in job.excluded_with(there[0])}
        if _suffice(job, list(whole)):
            reasons = whole
        elif not job.script.is_megatron or has_groups(job):
            _warn_of_splits(job, by_node)
    for record, causes in reasons.items():
        if record in causes:
            job.doubt(Reason.WRONG_RESULTS, [record], why)
        elif not record.is_excluded:
            job.doubt(Reason.NEIGHBOUR, [record], why)
        else:
            continue
        job.diagnoses.left_out.setdefault(record, set()).update(cause.slot for cause in causes)
    return list(reasons)


def has_groups(job: JobState) -> bool:
    """Whether the job has groups that communicate in every layer. Only Megatron's adapter reports them."""
    return job.script.asked.get(GROUP_SIZE, 1) != 1


def _warn_of_splits(job: JobState, by_node: dict[str, list[SlotRecord]]) -> None:
    for node, suspects in by_node.items():
        if spares.count_on(job, node) < len(suspects) < job.round.ranks_on[node]:
            moved = wording.ranks(job.round.rank_of[record] for record in suspects)
            text = f"too few hot spares to replace all of {node}, so the job moves only {moved} to another node"
            risk = "that splits any tensor- or expert-parallel group with other ranks there, which slows every step"
            job.log(SuspectEvent(f"{text}: {risk}", level="warning"))
