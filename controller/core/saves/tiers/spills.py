"""Spills checkpoints from a failing local tier to the durable tier, as far as its measured speed allows.

Rules:
1. A tier is *failing* from a shard that cannot be written there, as on a full or read-only disk, until a later
   checkpoint is complete there. Ranks keep trying it. Rescues avoid it (`after_fault/rescue.py`).
2. After each local checkpoint that fails so, the controller names a later one that also goes to the durable tier: a
   *spill*. Spills keep that tier busy for at most half of the time, and stay clear of its periodic checkpoints.
3. A spill is kept like a rescue, until there is a newer checkpoint. So it neither displaces one nor accumulates.
4. A rank that receives the order too late saves only locally, and the spill then counts as skipped.
5. Standby checkpoints go only to the durable tier meanwhile. Ranks then rarely try the local tier alone, so
   with an automatic interval each round and each written spill names the next.

A failing durable tier needs no order, because every checkpoint goes to the local tier first.
"""

import math

from msgspec.structs import replace

from .....protocol.checkpoints import REPLACED, RETRY_STEPS, SaveEvent, SaveReport, ShardFailure, Tier
from .....protocol.log_events.checkpoints import TierSpillEvent
from ...state.job_state import JobState
from ...state.phase import JobPhase
from ...state.saves import CheckpointKind, CheckpointRecord
from ..tracking import speeds
from . import tight_tier

SPACING = 2.0
"""The least distance between a spill and other durable checkpoints, in write times."""
NOTICE_S = 1.0
"""The time that the order has to reach all ranks."""
LISTED = 8


def note_failed(job: JobState, report: SaveReport) -> None:
    """Handle a rank's failure to write its own shard."""
    known = job.speeds.failing.get(report.tier)
    is_known = known is not None and (known.round, known.step) >= (report.save.round, report.save.step)
    # Every rank may report the same checkpoint, and a skip says nothing about the tier.
    if is_known or not report.failure.is_storage_error:
        return
    job.speeds.failing[report.tier] = report.save
    if report.tier is Tier.LOCAL:
        tight_tier.note_shortage(job)
        if known is None:
            job.touch_all()
        _order_spill(job, report.save.step, f"the local tier of {report.node}")


def continue_after(job: JobState, step: int) -> None:
    """Name a spill after `step` if the local tier is failing, and no failed checkpoint may come to prompt that."""
    if Tier.LOCAL in job.speeds.failing and job.settings.non_persistent_save_interval == "auto":
        _order_spill(job, step, "the local tier")


def _order_spill(job: JobState, after_step: int, tier_name: str) -> None:
    transfers = job.round.transfers
    step = _next_spill(job, after_step)
    if step:
        text = f"{tier_name} is full or failing: step {step} also goes to the durable tier"
        job.log(TierSpillEvent(text, level="debug" if transfers.spills else "warning"))
        transfers.spills = (*transfers.spills, step)[-LISTED:]
        job.touch_all()


def _next_spill(job: JobState, step: int) -> int:
    """Return the local checkpoint after `step` that the durable tier has time for, or 0."""
    settings = job.settings
    transfers = job.round.transfers
    every = settings.non_persistent_save_interval
    durable_every = settings.save_interval
    if every == "auto":
        every = RETRY_STEPS
    if durable_every == "auto":
        durable_every = None
    # Continuous checkpoints leave the tier no time, and a framework decides by itself what its directory holds.
    if settings.save is None or every is None or isinstance(durable_every, str) or settings.trainer_save_dir:
        return 0
    if job.phase is not JobPhase.RUNNING or not settings.async_save or Tier.DURABLE in job.speeds.failing:
        return 0
    step_s = speeds.step_s(job)
    write_s = speeds.write_s(job, Tier.DURABLE)
    # Order one spill at a time. The first one also has to measure the tier before the next can be placed.
    if not step_s or step < max(transfers.spills, default=0) or (write_s is None and step in transfers.spills):
        return 0
    distance = SPACING * (write_s or 0.0) / step_s
    spill = math.ceil((step + max(distance, NOTICE_S / step_s)) / every) * every
    if durable_every:
        next_periodic = (step // durable_every + 1) * durable_every
        if spill + distance >= next_periodic:
            return 0  # that checkpoint stores the work soon, and the spill could delay it
    return spill


def missed_spill(job: JobState, report: SaveReport) -> SaveReport | None:
    """If a rank's report shows that it has saved a spill only locally, return the skip of its durable shard."""
    if not (report.alone and report.tier is Tier.LOCAL and report.save.step in job.round.transfers.spills):
        return None
    durable = replace(report, tier=Tier.DURABLE, node="", alone=False)
    return replace(durable, event=SaveEvent.FAILED, failure=ShardFailure.REPLACED, why=REPLACED)


def note_working(job: JobState, record: CheckpointRecord, tier: Tier) -> None:
    """Apply rule 1 to a checkpoint that ranks have written to `tier`, or that daemons have copied there."""
    failed = job.speeds.failing.get(tier)
    if failed is not None and (record.save.round, record.step) >= (failed.round, failed.step):
        del job.speeds.failing[tier]
        job.touch_all()


def note_complete(job: JobState, record: CheckpointRecord, tier: Tier) -> None:
    """Handle a checkpoint of the current round that is complete on `tier`."""
    note_working(job, record, tier)
    if tier is Tier.DURABLE and record.step in job.round.transfers.spills and not record.is_last:
        record.kind = CheckpointKind.SPILL
        continue_after(job, record.step)
