"""Applies `on_straggler` to stragglers that are slow enough for a warning.

`swap`: a better hot spare replaces the straggler in the next round. If the job saves checkpoints, a restart is planned
as soon as the straggler has cost more time than a restart does. As in the ski rental problem, the loss is then at most
twice the optimum, however long the rank would have stayed slow. The straggler's node becomes a hot spare, because a
smaller world would be slower still. A rank that is also slow in its new slot has more work, not a worse device, and is
not moved again.

`stop`: all ranks stop after a common step, and the job ends. The next attempt should avoid the straggler's node.
"""

from collections.abc import Iterator

from .....protocol.exit_codes import ExitCode
from .....protocol.host.text import lasting
from .....protocol.log_events.faults import StragglerEvent
from ...state.doubts import Reason
from ...state.events import StopAsked
from ...state.job_state import JobState
from ...state.roster import SlotRecord
from ...state.stragglers import Straggler
from ..nodes.stragglers import is_severe
from ..placement import spares
from ..stops import stopping
from . import plans


def act_on_stragglers(job: JobState) -> bool:
    """Swap out the straggler that costs the most time, or stop the job, if the stragglers have changed."""
    if not job.round.stragglers.undecided:
        return False
    job.round.stragglers.undecided = False
    swaps = job.settings.on_straggler == "swap"
    # Without checkpoints, a restart would lose all work. `swap_at_fault` then swaps at the next fault.
    if job.settings.on_straggler == "log" or job.stop.holds or (swaps and not job.keeps_saves):
        return False
    for straggler in _actionable(job, least_s=job.round.stragglers.start_s if swaps else 0.0):
        record = job.round.assignments[straggler.rank]
        why = _describe(straggler, record)
        if job.settings.on_straggler == "stop":
            job.doubt(Reason.STRAGGLER, [record], why)
            stopping.on_request(job, StopAsked(ExitCode.STRAGGLER, f"{why} (on_straggler=stop)"))
            return True
        return _swap(job, straggler, record, why)
    return False


def swap_at_fault(job: JobState) -> None:
    """With `on_straggler=swap`, doubt the stragglers of a round that is ending anyway."""
    if job.settings.on_straggler == "swap":
        for straggler in _actionable(job):
            record = job.round.assignments[straggler.rank]
            job.swapped[straggler.rank] = record.slot
            job.doubt(Reason.STRAGGLER, [record], _describe(straggler, record))


def _describe(straggler: Straggler, record: SlotRecord) -> str:
    return f"rank {straggler.rank} ({record.slot}) is a straggler and cost {lasting(straggler.lost_s)}"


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
    # A rank may have returned to a slot that its slowness elsewhere has cleared.
    if before is not None and (before != record.slot or not job.nodes.has(record, Reason.STRAGGLER)):
        why = f"the rank was slow on {before} and on another slot, so the cause is its workload, not the hardware"
    elif not spares.can_replace(job, job.excluded_with(record), Reason.STRAGGLER, coming=True):
        why = "no hot spare is available"
    else:
        return True
    job.round.stragglers.staying.add(rank)
    job.log(StragglerEvent(f"not replaced: {why}", rank=rank, slot=record.slot, level="warning"))
    return False


def _swap(job: JobState, straggler: Straggler, record: SlotRecord, why: str) -> bool:
    refusal = plans.plan_move(job, f"{why} (on_straggler=swap)", [record], Reason.STRAGGLER)
    if refusal:
        job.round.stragglers.staying.add(straggler.rank)
        job.log(StragglerEvent(f"not replaced: {refusal}", rank=straggler.rank, slot=record.slot, level="warning"))
        return False
    job.swapped[straggler.rank] = record.slot
    return True
