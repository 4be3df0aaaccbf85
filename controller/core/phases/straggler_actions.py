"""Applies `on_straggler` to stragglers that are slow enough for a warning.

`swap`: a hot spare replaces the straggler in the next round. If the job saves checkpoints, a restart is planned as soon
as the straggler has cost more time than a restart does. As in the ski rental problem, the loss is then at most twice
the optimum, however long the rank would have stayed slow. The swap needs enough hot spares, because a smaller world
would be slower still. A rank that is also slow in its new slot has more work, not a worse device, and is not moved
again.

`stop`: all ranks stop after a common step, and the job ends. The next attempt should avoid the straggler's node.
"""

from collections.abc import Iterator

from ....protocol.exit_codes import ExitCode
from ....protocol.host.text import lasting
from ....protocol.log_events.faults import StragglerEvent
from ..policies.nodes import suspect_nodes
from ..policies.nodes.stragglers import is_severe
from ..policies.placement.placement import CannotPlace
from ..policies.stops import stopping
from ..state.events import StopAsked
from ..state.job_state import JobState
from ..state.roster import LeftOut, SlotRecord
from ..state.stragglers import Straggler
from . import planned_restart


def act_on_stragglers(job: JobState) -> bool:
    """Swap out the straggler that costs the most time, or stop the job, if the stragglers have changed."""
    if not job.round.stragglers.undecided:
        return False
    job.round.stragglers.undecided = False
    swaps = job.settings.on_straggler == "swap"
    # Without checkpoints, a restart would lose all work. `exclude_stragglers` then swaps at the next fault.
    if job.settings.on_straggler == "log" or job.stop.holds or (swaps and not job.keeps_saves):
        return False
    for straggler in _actionable(job, least_s=job.round.stragglers.start_s if swaps else 0.0):
        record = job.round.assignments[straggler.rank]
        why = f"rank {straggler.rank} ({record.slot}) is a straggler and cost {lasting(straggler.lost_s)}"
        if job.settings.on_straggler == "stop":
            if not suspect_nodes.has_one_node(job):
                suspect_nodes.avoid_node(job, record.node, why)
            stopping.on_request(job, StopAsked(ExitCode.STRAGGLER, f"{why} (on_straggler=stop)"))
            return True
        return _swap(job, straggler, record, why)
    return False


def exclude_stragglers(job: JobState) -> None:
    """With `on_straggler=swap`, exclude the stragglers of a round that is ending anyway."""
    if job.settings.on_straggler == "swap":
        for straggler in _actionable(job):
            record = job.round.assignments[straggler.rank]
            job.swapped[straggler.rank] = record.slot
            for excluded in job.excluded_with(record):
                excluded.left_out |= {LeftOut.SLOW}


def _actionable(job: JobState, least_s: float = 0.0) -> Iterator[Straggler]:
    """Yield the stragglers that cost more than `least_s` seconds and can be acted on, most expensive first."""
    for straggler in sorted(job.round.stragglers.found.values(), key=lambda straggler: -straggler.lost_s):
        if (
            straggler.lost_s > least_s
            and is_severe(job, straggler)
            and straggler.rank not in job.round.stragglers.staying
            and _can_help(job, straggler)
        ):
            yield straggler


def _can_help(job: JobState, straggler: Straggler) -> bool:
    """Whether `on_straggler` can help with this straggler. If not, log why."""
    rank = straggler.rank
    record = job.round.assignments[straggler.rank]
    if job.settings.on_straggler == "stop":
        return True
    before = job.swapped.get(rank)
    if before is not None and before != record.slot:
        why = f"the rank was also slow on {before}, so the cause is its workload, not the hardware"
    elif not _has_spares(job, record):
        why = "no hot spare is available"
    else:
        return True
    job.round.stragglers.staying.add(rank)
    job.log(StragglerEvent(f"not replaced: {why}", rank=rank, slot=record.slot, level="warning"))
    return False


def _has_spares(job: JobState, record: SlotRecord) -> bool:
    """Whether the world size stays the same without this slot and those that are excluded with it."""
    try:
        return planned_restart.size_without(job, job.excluded_with(record)) >= job.round.size
    except CannotPlace:
        return False


def _swap(job: JobState, straggler: Straggler, record: SlotRecord, why: str) -> bool:
    refusal = planned_restart.plan_restart(job, f"{why} (on_straggler=swap)", [record])
    if refusal:
        job.round.stragglers.staying.add(straggler.rank)
        job.log(StragglerEvent(f"not replaced: {refusal}", rank=straggler.rank, slot=record.slot, level="warning"))
        return False
    job.swapped[straggler.rank] = record.slot
    return True
