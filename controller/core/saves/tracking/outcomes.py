"""Tracks which checkpoints of each resilient function are due, are required, have failed, and are stored.

Rules:
1. A checkpoint is *stored* once it is committed. In a job without a durable tier, a complete local checkpoint counts.
2. A failure stands, across rounds, until that checkpoint or a newer one is stored. A checkpoint that a fault has
   interrupted, that `on_busy=skip` has left out, or that a newer one has replaced, has not failed.
3. The checkpoint of `last=True` is required. So is that of a stop, unless the trainer may save without a report.
4. A step is *due* in `save` from the first report that its checkpoint is meant for it, unless `on_busy=skip` leaves
   that out. So is a step that an earlier attempt has left on the local tier, once a round resumes from it, and one that
   `save_interval` had asked for before the round began. A restart from the local tier makes no other step due.

`saves/last_step.py` derives the exit code from these outcomes.
"""

from .....protocol.checkpoints import SaveEvent, SaveId, SaveReport, ShardFailure, Tier
from .....protocol.log_events.checkpoints import DropInSavedEvent, SaveFailedEvent
from .....protocol.messages.controller_agent import SlotPhase
from ...state.job_state import JobState
from ...state.phase import JobPhase
from ...state.roster import ALIVE, SlotRecord
from ...state.storage import NO_SAVE, RoundAndStep, SaveOutcomes
from ..safety import Loss, safe_step

MEANT_LISTED = 8
"""More checkpoints than a rank can have under way, all of which it may yet skip."""


def storing_tier(job: JobState) -> Tier:
    """Return the tier on which a checkpoint counts as stored."""
    return Tier.LOCAL if job.settings.save is None else Tier.DURABLE


def newest_stored_step(job: JobState) -> int:
    """Return the step that a later attempt resumes from, or -1. Without `save`, it must run on the same nodes."""
    return safe_step(job, Loss.PROCESS if job.settings.save is None else Loss.JOB)


def of(job: JobState, save: SaveId) -> SaveOutcomes:
    """Return the outcomes that `save` belongs to. Those of an earlier job's checkpoint are not kept."""
    function = job.function_of(save)
    if function < 0:
        return SaveOutcomes()
    return job.outcomes.get(function) or job.outcomes.setdefault(function, SaveOutcomes())


def current(job: JobState) -> SaveOutcomes:
    """Return the outcomes of the resilient function that the latest round has run."""
    return of(job, job.save_id(0))


def due_step(job: JobState) -> int:
    """Return the newest step that `save` should have (rule 4)."""
    index, step = current(job).newest_due
    resumed_step = job.round.resumed_step or 0
    if index != job.round.index:  # later steps of an earlier round are undone, as after a rollback
        step = min(step, resumed_step)
    # A fault may have ended the round before any report on its last checkpoint.
    reached_step = safe_step(job, Loss.PROCESS) if job.phase is JobPhase.PLANNING else resumed_step
    for interval in (job.settings.save_interval, job.settings.save_retain_interval):
        if isinstance(interval, int):
            step = max(step, reached_step // interval * interval)
    return step


def note_meant(job: JobState, save: SaveId) -> None:
    outcomes = of(job, save)
    key = (save.round, save.step)
    if key != outcomes.skipped and key not in outcomes.meant:
        outcomes.meant = tuple(sorted((*outcomes.meant, key)))[-MEANT_LISTED:]


def note_new_round(job: JobState) -> None:
    """Make up for the final copy of an earlier attempt, if the round resumes from a checkpoint of that."""
    plan = job.round.resumes_from
    # A framework that writes `save` itself declares that only after the round has begun.
    if plan is not None and plan.resume.save.attempt_id != job.attempt_id and not plan.resume.is_untracked:
        note_meant(job, job.save_id(plan.resume.step))


def note_begun(job: JobState, save: SaveId, *, last: bool = False) -> None:
    note_meant(job, save)
    outcomes = of(job, save)
    outcomes.begun = max(outcomes.begun, (save.round, save.step))
    if last:
        outcomes.required = max(outcomes.required, (save.round, save.step))


def note_stored(job: JobState, save: SaveId) -> None:
    outcomes = of(job, save)
    outcomes.stored = max(outcomes.stored, (save.round, save.step))


def note_failed(job: JobState, save: SaveId, why: str, *, is_refused: bool = False) -> None:
    outcomes = of(job, save)
    if (save.round, save.step) > outcomes.failed:
        outcomes.failed = (save.round, save.step)
        outcomes.why = why
        outcomes.is_refused = is_refused


def note_shard_failed(job: JobState, report: SaveReport) -> None:
    save = report.save
    outcomes = of(job, report.save)
    if report.failure.is_harmless_skip:
        outcomes.skipped = max(outcomes.skipped, (save.round, save.step))
        outcomes.meant = tuple(key for key in outcomes.meant if key != (save.round, save.step))
    elif not (job.round.faults.reports and report.failure is ShardFailure.WRITER_GONE):
        # The exception is a writer that is gone after a fault: an interrupted checkpoint has not failed (rule 2).
        why = f"rank {report.rank} could not write its shard: {report.why}"
        note_failed(job, save, why, is_refused=report.failure is ShardFailure.REFUSED)


def take_drop_ins(job: JobState, reports: tuple[SaveReport, ...]) -> list[SaveReport]:
    """Record the outcomes of saves by the drop-in functions, and return the other reports."""
    for report in (report for report in reports if report.drop_in):
        errors = current(job).drop_in_errors
        if report.event is not SaveEvent.FAILED:
            if errors.pop(report.rank, None) and not errors:
                job.log(DropInSavedEvent("the script's checkpoints are being saved again"))
        elif not job.round.faults.reports and errors.get(report.rank) != report.why:
            errors[report.rank] = report.why
            if next(iter(errors)) == report.rank:
                job.log(SaveFailedEvent(report.why, level="warning", step=-1, tier=Tier.DURABLE.value))
    return [report for report in reports if not report.drop_in]


def note_repeated(job: JobState, save: SaveId) -> None:
    """Forget how the first attempt at `save` has ended, because the ranks write it again."""
    outcomes = of(job, save)
    key = (save.round, save.step)
    outcomes.skipped = NO_SAVE
    if outcomes.failed == key:
        outcomes.failed = NO_SAVE


def note_returned(job: JobState) -> None:
    """Require the step after which `exit_interval` has stopped the ranks, now that all of them have returned."""
    step = job.round.highest_step()
    every = job.settings.exit_interval
    if every is not None and step % every == 0:
        require_stop(job, step)


def error_of(job: JobState, step: int) -> str | None:
    """Return why the current round's checkpoint of `step` cannot be stored any more, or None."""
    return _error(current(job), (job.round.index, step))


def _error(outcomes: SaveOutcomes, key: RoundAndStep) -> str | None:
    if outcomes.stored >= key:
        return None
    if outcomes.failed == key:
        return outcomes.why
    if outcomes.skipped == key:
        return "it was skipped, because the staging buffers were in use (pass last=True)"
    return None


def is_stored(job: JobState, step: int) -> bool:
    """Whether the current round has stored `step` or a later step."""
    return current(job).stored >= (job.round.index, step)


def uses_checkpointer(job: JobState) -> bool:
    """Whether the trainer is known to rely on the checkpoints that the controller tracks."""
    round = job.round
    outcomes = current(job)
    if outcomes.is_attempted or outcomes.begun != NO_SAVE or round.rescue.attempts:
        return True
    return round.resumes_from is not None or bool(round.checkpoints.shard_steps)


def may_be_writing(job: JobState) -> bool:
    """Whether ranks that have completed the function may still be writing a checkpoint.

    A checkpoint is unknown until a shard is written, so any step after the last known outcome may have one.
    """
    return uses_checkpointer(job) and job.roster.has_any(_is_beyond, last_settled(job))


def last_settled(job: JobState) -> RoundAndStep:
    """Return the last checkpoint with a known outcome, or NO_SAVE if a later one has begun."""
    outcomes = current(job)
    settled = max(outcomes.stored, outcomes.failed, outcomes.skipped)
    if outcomes.begun > settled:
        return NO_SAVE
    return settled


def _is_beyond(record: SlotRecord, save: RoundAndStep) -> bool:
    state = record.state
    has_returned = record.rank is not None and state.phase in (SlotPhase.RETURNED, SlotPhase.OUTSIDE)
    return has_returned and record.standing in ALIVE and (state.round, state.step) > save


def require_stop(job: JobState, step: int) -> None:
    """Require the checkpoint of a stop after `step`, unless the trainer may save it without a report."""
    outcomes = current(job)
    round = job.round
    may_have_its_own = job.settings.save is None and not round.to_return
    is_expected = (uses_checkpointer(job) and not may_have_its_own) or job.script.own_saves_round == round.index
    if step > 0 and is_expected:
        outcomes.required = max(outcomes.required, (round.index, step))


def unstored(job: JobState) -> str | None:
    """Return why the job's work is not stored, or None."""
    for outcomes in job.outcomes.values():
        if outcomes.required > outcomes.stored:
            text = f"the checkpoint of the last step, {outcomes.required[1]}, is missing"
            why = _error(outcomes, outcomes.required)
            return f"{text}: {why}" if why else text
        if outcomes.failure:  # another function's checkpoints do not contain this one's work
            return outcomes.failure
    return None
