"""Gives the ranks of slots that are suspected of wrong results to hot spares. `agents/results.py` readmits the slots.

With `granularity=node`, a suspect's whole node leaves if the hot spares suffice, so that tensor- and expert-parallel
groups stay on one node. Otherwise only the suspect leaves, because a slower job is better than a wrong one.
"""

import json
from collections.abc import Sequence

from .....protocol.host.grouping import grouped
from .....protocol.log_events.faults import SuspectEvent
from ...state import wording
from ...state.job_state import JobState
from ...state.roster import LeftOut, SlotRecord
from ..placement.segments import keeps_segments

GROUP_SIZES = ("tensor_model_parallel_size", "context_parallel_size", "expert_model_parallel_size")
"""Megatron's groups that communicate in every layer."""


def can_replace(job: JobState, slots: Sequence[SlotRecord], reserves: Sequence[SlotRecord]) -> bool:
    """Whether `reserves` can take all ranks of `slots`."""
    needed = sum(record in job.round.rank_of for record in slots)
    return len(set(reserves).difference(slots)) >= needed and keeps_segments(job, slots)


def leave_out(job: JobState, suspects: Sequence[SlotRecord]) -> list[SlotRecord]:
    """Exclude the `suspects`, for which there are hot spares. Return all slots that leave."""
    # A spare node whose last processes are still starting is worth the wait.
    reserves = job.expected_reserves
    by_node = grouped((record.node, record) for record in suspects)
    reasons = {record: [record] for record in suspects}
    if job.settings.granularity == "node":
        whole = {mate: there for there in by_node.values() for mate in job.excluded_with(there[0])}
        if can_replace(job, list(whole), reserves):
            reasons = whole
        elif _may_have_groups(job):
            _warn_of_splits(job, by_node, reserves)
    for record, causes in reasons.items():
        record.left_out |= {LeftOut.DOUBTED}
        job.diagnoses.left_out.setdefault(record, {record.slot}).update(cause.slot for cause in causes)
    return list(reasons)


def _may_have_groups(job: JobState) -> bool:
    """Only Megatron's adapter reports the parallel sizes."""
    if not job.script.training_fields:
        return True
    fields: dict[str, str] = json.loads(job.script.training_fields)
    return any(fields.get(f"model.{name}", "1") != "1" for name in GROUP_SIZES)


def _warn_of_splits(job: JobState, by_node: dict[str, list[SlotRecord]], reserves: Sequence[SlotRecord]) -> None:
    for node, suspects in by_node.items():
        spares_there = sum(reserve.node == node for reserve in reserves)
        if spares_there < len(suspects) < job.round.ranks_on[node]:
            moved = wording.ranks(job.round.rank_of[record] for record in suspects)
            text = f"too few hot spares to replace all of {node}, so the job moves only {moved} to another node"
            risk = "that splits any tensor- or expert-parallel group with other ranks there, which slows every step"
            job.log(SuspectEvent(f"{text}: {risk}", level="warning"))
