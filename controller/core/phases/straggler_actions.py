"""What becomes of a straggler that is warned of, by `on_straggler`.

`swap`: a reserve gets its seat at the next round. Where the job saves, that round is planned for it as soon as the
straggler has cost more than a round does: so no more than twice the least possible is lost, however long it would have
stayed slow. Only where there are enough reserves, since a smaller world would be slower still. A rank that is as slow
in another place has more work, and no worse device: it keeps its seat from then on.

`stop`: all ranks leave after a common step, and the job ends.
"""

from collections.abc import Iterator

from ....protocol.exit_codes import ExitCode
from ....protocol.host.text import lasting
from ..policies import stopping
from ..policies.placement import CannotPlace
from ..policies.stragglers import is_grave
from ..state.events import StopAsked
from ..state.job_state import JobState
from ..state.roster import LeftOut, SlotRecord
from ..state.stragglers import Straggler
from . import reconfiguring


def a_straggler_leaves(job: JobState) -> bool:
    """The rule of a round that runs."""
    if not job.round.stragglers.undecided:
        return False
    job.round.stragglers.undecided = False
    swaps = job.settings.on_straggler == "swap"
    if job.settings.on_straggler == "log" or job.stop.holds or (swaps and not job.keeps_saves):
        return False
    for straggler in _to_leave(job, least_s=job.round.stragglers.start_s if swaps else 0.0):
        record = job.round.seats[straggler.rank]
        why = f"rank {straggler.rank} ({record.slot}) is a straggler and cost {lasting(straggler.lost_s)}"
        if job.settings.on_straggler == "stop":
            stopping.asked(job, StopAsked(ExitCode.STRAGGLER, f"{why} (on_straggler=stop)"))
            return True
        return _swap(job, straggler, record, why)
    return False


def leave_out(job: JobState) -> None:
    """The round ends in any case: stragglers are in no further one."""
    if job.settings.on_straggler == "swap":
        for straggler in _to_leave(job):
            record = job.round.seats[straggler.rank]
            job.swapped[straggler.rank] = record.slot
            for each in job.taken_out_with(record):
                each.left_out |= {LeftOut.SLOW}


def _to_leave(job: JobState, least_s: float = 0.0) -> Iterator[Straggler]:
    """Those that are to lose their seat and can, the most expensive one first. least_s: that they have cost"""
    for each in sorted(job.round.stragglers.found.values(), key=lambda each: -each.lost_s):
        if (
            each.lost_s > least_s
            and is_grave(job, each)
            and each.rank not in job.round.stragglers.staying
            and _may(job, each)
        ):
            yield each


def _may(job: JobState, straggler: Straggler) -> bool:
    """Whether another process could take its seat, and would be faster; told if not."""
    rank, record = straggler.rank, job.round.seats[straggler.rank]
    if job.settings.on_straggler == "stop":
        return True
    before = job.swapped.get(rank)
    if before is not None and before != record.slot:
        why = f"the rank was also slow on {before}, so the cause is its workload, not the hardware"
    elif not _has_reserves(job, record):
        why = "no hot spare is available"
    else:
        return True
    job.round.stragglers.staying.add(rank)
    job.tell("straggler", f"not replaced: {why}", rank=rank, slot=record.slot, level="warning")
    return False


def _has_reserves(job: JobState, record: SlotRecord) -> bool:
    """Whether the world keeps its size without it, and without those that leave with it."""
    try:
        return reconfiguring.size_without(job, job.taken_out_with(record)) >= job.round.size
    except CannotPlace:
        return False


def _swap(job: JobState, straggler: Straggler, record: SlotRecord, why: str) -> bool:
    refusal = reconfiguring.ask(job, f"{why} (on_straggler=swap)", [record])
    if refusal:
        job.round.stragglers.staying.add(straggler.rank)
        job.tell("straggler", f"not replaced: {refusal}", rank=straggler.rank, slot=record.slot, level="warning")
        return False
    job.swapped[straggler.rank] = record.slot
    return True
