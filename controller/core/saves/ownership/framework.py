"""Records the durable checkpoints that the script's framework writes and loads by itself, such as Megatron's.

The controller neither chooses nor deletes them. It needs their steps to report which work is safe.
"""

from .....protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from .....protocol.control.script_requests import (
    CommandLimits,
    FrameworkCheckpoint,
    OwnCheckpointsDeclared,
    PlannedSteps,
)
from .....protocol.host.text import size
from .....protocol.log_events.checkpoints import CheckpointEvent, FrameworkCheckpointEvent
from ...state.job_state import JobState
from ...state.operator import RequestPhase
from ...state.training import CommittedStep
from ..tiers import disk_space, untracked
from ..tracking import lead_time, notices, outcomes, progress
from . import framework_failures, launches


def is_progress(report: SaveReport) -> bool:
    """Whether `report` says that a save by the script, its framework or the drop-in functions has advanced."""
    return report.drop_in and report.event is SaveEvent.PROGRESS


def note_progress(job: JobState, reports: tuple[SaveReport, ...]) -> None:
    """Let a stop wait for such saves, as it does for perdure's."""
    stop = job.stop
    if not stop.holds:
        return
    for report in filter(is_progress, reports):
        if report.save.step in stop.advancing or len(stop.advancing) < progress.STOP_STEPS:
            stop.advancing.add(report.save.step)
            stop.advanced_at = job.now


def on_declared(job: JobState, event: OwnCheckpointsDeclared) -> None:
    job.script.own_saves_round = max(job.script.own_saves_round, event.round)
    if event.new_processes:
        job.budget.recovery.renew_after(event.round)


def on_limits(job: JobState, event: CommandLimits) -> None:
    if event.round >= job.script.limits.round:
        job.script.limits = event


def on_planned_steps(job: JobState, event: PlannedSteps) -> None:
    if event.round >= job.script.plan.round:
        job.script.plan = event


def on_checkpoint(job: JobState, event: FrameworkCheckpoint) -> None:
    save = SaveId(event.step, job.attempt_id, event.round)
    script = job.script
    function = job.function_of(save)
    if (rollback := job.training.unrecorded_rollback) is not None:
        if event.round < rollback.round:  # a save of the abandoned branch has ended meanwhile
            if not event.is_unfinished and not event.lacks_state:
                rollback.former_step = event.step
            return
        if not event.is_unfinished:  # the ranks report no checkpoint before their directory has the rollback
            rollback.is_recorded = True
            rollback.replaces = None
            if job.training.record is not None:  # later jobs follow the rollback, so they need its skipped ranges
                job.training.revise(job.training.record.with_rollback_in_effect(), unmarked_until=None)
            job.touch_all()
    if event.is_unfinished:
        framework_failures.note_ended(job, event.step)
        job.saves.tallies[Tier.DURABLE].note(function, event.step, tried=True)
        return
    # Without a duration, the framework has only loaded the checkpoint.
    if event.seconds is not None:
        framework_failures.note_committed(job, save)
        launches.note_saved(job)
        notices.note_commit(job, save, event.path)
        script.framework_nbytes = event.nbytes
        if event.is_kept:
            _note_kept(job, save)
        job.saves.tallies[Tier.DURABLE].note(function, event.step, tried=True, saved=True)
        if event.lacks_state and not event.is_last:  # no round can resume from it, and a stop takes longer than it did
            _log_commit(job, save, event, event.seconds)
            return
        outcomes.note_stored(job, save)
        if not event.lacks_state:
            untracked.drop_superseded(job, save)
            lead_time.note_stored(job, event.seconds)
        if event.round == job.round.index:
            script.framework_size = job.round.size
    if event.directories and (home := job.training.first_directory):
        commands = job.editions.commands
        job.training.committed = CommittedStep(event.step, home, commands, event.directories, is_frameworks=True)
    if (script.framework_function, script.framework_step) == (function, event.step):
        return
    script.framework_function, script.framework_step = function, event.step
    if event.seconds is None:
        text = f"the framework's newest usable checkpoint is of step {event.step}"
        job.log(FrameworkCheckpointEvent(text, step=event.step))
        return
    _log_commit(job, save, event, event.seconds)


def _note_kept(job: JobState, save: SaveId) -> None:
    for pending in job.operator.pending:
        first = pending.first_save
        is_fulfilled = pending.phase is RequestPhase.SAVING and first.round == save.round and first.step <= save.step
        if is_fulfilled and pending.keeps and pending.kept is None:
            pending.kept = save


def _log_commit(job: JobState, save: SaveId, event: FrameworkCheckpoint, seconds: float) -> None:
    part = " without the whole state" if event.lacks_state else ""
    amount = f"{size(event.nbytes)}; " if event.nbytes else ""
    job.log(
        CheckpointEvent(
            f"{save} is committed, written by the framework{part}: {amount}took {seconds:.2f} s",
            step=event.step,
            save_round=event.round,
            ranks=job.round.size,
            nbytes=event.nbytes,
            local_s=None,
            durable_s=seconds,
            digest="",
        )
    )
    disk_space.note_commit(job, event.step, event.nbytes, event.free_bytes)
