"""Follows the saves of the script's framework that fail or make no progress, such as Megatron's on a full disk.

Rules:
1. A failure stands until the framework commits a checkpoint. Meanwhile the durable tier is failing, and the job
   cannot end with 0.
2. A save without progress gets a warning, and goes on. A timeout of the section `checkpointing` names it.
"""

from msgspec.structs import replace

from .....protocol.checkpoints import SaveId, Tier
from .....protocol.control.script_requests import FrameworkSave
from .....protocol.faults import Fault
from .....protocol.log_events.checkpoints import SaveFailedEvent, SaveStalledEvent
from ...state.job_state import JobState
from ..safety import Loss, safe_step
from ..tracking import node_failures, outcomes


def on_save(job: JobState, event: FrameworkSave) -> None:
    if event.error is not None:
        _on_failure(job, event, event.error)
        return
    job.script.pending_save = event
    job.speeds.pending_since_s = job.age_s
    if stall := describe_stall(job):
        job.log(SaveStalledEvent(f"{stall}; the job keeps waiting for it", level="warning", step=event.step))


def _on_failure(job: JobState, event: FrameworkSave, error: str) -> None:
    save = SaveId(event.step, job.attempt_id, event.round)
    why = f"the framework could not write to {event.directory}: {error}"
    note_ended(job, event.step)
    outcomes.note_failed(job, save, why)
    outcomes.of(job, save).framework_error = f"the latest checkpoint, of step {event.step}, has failed: {why}"
    job.speeds.failing[Tier.DURABLE] = save
    job.saves.tallies[Tier.DURABLE].note(job.function_of(save), event.step, tried=True)
    newest = "no checkpoint is committed"
    if (step := safe_step(job, Loss.JOB)) >= 0:
        newest = f"the newest committed checkpoint is of step {step}"
    job.log(SaveFailedEvent(f"{save}: {why}; {newest}", level="warning", step=event.step, tier=Tier.DURABLE.value))
    node_failures.note_failed(job, save, event.rank, event.directory, is_full=event.is_full)
    if event.lacks_file:
        node_failures.note_failed_commit(job, save, event.directory)


def note_committed(job: JobState, save: SaveId) -> None:
    note_ended(job, save.step)
    if (job.script.framework_function, job.script.framework_step) != (job.function_of(save), save.step):
        job.retries.has_stored = True
    outcomes.of(job, save).framework_error = ""
    job.speeds.failing.pop(Tier.DURABLE, None)
    node_failures.note_committed(job, save)


def note_ended(job: JobState, step: int) -> None:
    pending = job.script.pending_save
    if pending is not None and pending.step == step:
        job.script.pending_save = None


def _named(save: FrameworkSave) -> str:
    return f"the framework's save of step {save.step} to {save.directory}"


def describe_stall(job: JobState) -> str:
    """Describe the save that makes no progress, or return an empty string."""
    pending = job.pending_save
    if pending is None or not pending.is_stalled:
        return ""
    return f"{_named(pending)} has made no progress for save_timeout={job.settings.save_timeout:g}"


def with_pending_save(job: JobState, fault: Fault) -> Fault:
    """Return `fault`, with the name of the save if it is a hang in the wait for one."""
    pending = job.pending_save
    if pending is None or fault.timeout is None or fault.timeout.section != "checkpointing":
        return fault
    first, newline, rest = fault.message.partition("\n")
    return replace(fault, message=f"{first}; {_named(pending)} has not finished{newline}{rest}")
