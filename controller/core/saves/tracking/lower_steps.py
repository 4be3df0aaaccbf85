"""Discards the checkpoints of a round whose steps are below the one that the round resumes from.

Such a checkpoint does not continue the training. The trainer has started over, or is running trial steps before it
restores. If the checkpoint counted, it would be the newest: retention would delete the one that the round is about to
restore, its commit could replace an earlier one of its step, and the next job would take it for a rollback. So the
ledger never sees it. Only `ckpt_step`, `perdure rollback` and a fallback go back, and they lower the resumed step.

A trainer may also decline the round's checkpoint, as Megatron does for a new experiment in the same directory. It
declares that with `Round.resumed_after`. Nothing is about to be restored then, and its own step is the limit.
"""

from .....protocol.checkpoints import SaveEvent, SaveReport
from .....protocol.log_events.checkpoints import SaveFailedEvent
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord
from .. import retention
from . import cancellation, outcomes


def is_below_resume(job: JobState, step: int) -> bool:
    return step < _resumed_step(job)


def _resumed_step(job: JobState) -> int:
    round = job.round
    if round.resumes_from is None:
        return 0
    if round.checkpoints.own_start is not None:
        return round.checkpoints.own_start
    return round.resumes_from.resume.step


def discard(job: JobState, record: CheckpointRecord, report: SaveReport) -> None:
    """Handle a written or failed shard of a checkpoint below the step that its round resumes from."""
    why = f"it is below step {_resumed_step(job)}, from which this round was to resume"
    # Only the checkpoint of `last=True` or of a stop is required, so only its loss is a failure.
    if report.last or 0 < job.stop.step <= record.step:
        outcomes.note_failed(job, record.save, why)
    # Every rank reports on the checkpoint. Log and cancel at the first report only.
    if not any(on_tier.dropped for on_tier in record.on.values()):
        fix = "call restore on every rank before the first save, and count on from the step that it returns"
        text = f"{record.save} is not kept, because {why}: {fix}"
        job.log(SaveFailedEvent(text, level="warning", step=record.step, tier=report.tier.value))
        cancellation.cancel(job, record.save)
    if not record.on[report.tier].dropped:
        retention.drop(job, record, report.tier)
    if report.event is SaveEvent.WRITTEN:
        retention.drop_again(job, report)
