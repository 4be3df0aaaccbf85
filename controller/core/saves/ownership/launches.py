"""Keeps a launch from taking a finished training's model for its own, and finds out how a launch has ended.

Other arguments alone prove nothing, because users extend a training. So they are only logged. If an option has another
value and the launch also has no step to run, it may be the next fold of a cross-validation, which would report the
first fold's model. Only the ranks know whether a step is left, and can stop the script before it reports anything. So
they get the names of those options, and refuse the launch (`worker_runtime/training/finished_training.py`).
An option that is only added or left out may be `--evaluate`, so that gets a warning.
With the same arguments, an option may come from an edited file or a variable, so the ranks compare the learning rates.
"""

from .....protocol.arguments import changed_names, shown, with_other_values
from .....protocol.checkpoints import SaveId
from .....protocol.config.given_sections import DEFAULT_LIMITS
from .....protocol.control.script_requests import TrainingPhase
from .....protocol.exit_codes import ExitCode
from .....protocol.log_events.checkpoints import TrainingEvent
from .....protocol.remarks import Topic
from .....protocol.training import TrainingRecord
from ...state import wording
from ...state.dropped_arguments import warn_of_dropped
from ...state.job_state import JobState
from ..tracking import extras


def note_changes(job: JobState, record: TrainingRecord) -> None:
    """Record and log which arguments differ from those of the launch that has saved last."""
    if record.appended and not job.editions.arguments:
        warn_of_dropped(job, record.appended)
    if not record.arguments:
        return
    if names := changed_names(record.arguments, job.training.arguments):
        job.script.changed_arguments = tuple(names)
        job.log(TrainingEvent(f"arguments have changed since the training's last checkpoint: {', '.join(names)}"))


def note_saved(job: JobState) -> None:
    """Record this launch's arguments, now that it has saved. An evaluation or a refused launch never does."""
    record = job.training.record
    appended = shown(job.editions.arguments)
    if record is not None and (record.arguments, record.appended) != (job.training.arguments, appended):
        job.training.revise(record, arguments=job.training.arguments, appended=appended)
        job.touch_all()


def on_phase(job: JobState, event: TrainingPhase) -> None:
    script = job.script
    if event.round < script.phase.round:
        return
    script.phase = event
    has_set_up = not event.has_ended or event.may_be_training
    if has_set_up and event.round == job.round.index:
        _note_setup(job)
        _note_begun(job)
    function = job.function_of(SaveId(event.step, job.attempt_id, event.round))
    first_step = script.first_steps.setdefault(function, event.step)
    script.idle_functions.discard(function)
    if event.is_finished:
        extras.adopt_last_step(job, function, event.step)
    if event.is_finished and event.step == first_step:
        script.idle_functions.add(function)
    if _has_earlier_model(job):
        _warn_of_earlier_model(job)
    else:
        job.training.remarks.pop(Topic.EARLIER_MODEL, None)


def _note_setup(job: JobState) -> None:
    """Record a set-up that has outlasted its default timeout, so that any resume gets that time too."""
    record = job.training.record
    began = job.round.times.runs_since
    if record is None or began is None:
        return
    if job.now - began > max(record.longest_setup_s, DEFAULT_LIMITS["setup"]):
        job.training.revise(record, longest_setup_s=job.now - began)
        job.touch_all()


def _note_begun(job: JobState) -> None:
    record = job.training.record
    if record is not None and job.completed > record.begun_function:
        job.training.revise(record, begun_function=job.completed)
        job.touch_all()


def longest_setup_s(job: JobState) -> float:
    if job.training.record is None:
        return 0.0
    return job.training.record.longest_setup_s


def other_options(job: JobState) -> tuple[str, ...]:
    """Return the options whose other values forbid the current resilient function to end without a step."""
    record = job.training.record
    if record is None or not job.script.changed_arguments or _trains_elsewhere(job, record):
        return ()
    return tuple(with_other_values(record.arguments, job.training.arguments))


def compares_rates(job: JobState) -> bool:
    """Whether another learning rate forbids the current resilient function to end without a step."""
    record = job.training.record
    if record is None or not record.arguments or job.script.changed_arguments:
        return False
    return not _trains_elsewhere(job, record)


def _trains_elsewhere(job: JobState, record: TrainingRecord) -> bool:
    """Whether this launch has trained, or a later function of the training may have steps left."""
    if record.begun_function > job.completed:  # it has failed before its first checkpoint, or saves none
        return True
    return any(saved.ours or saved.function > job.completed for saved in job.saves.records.values())


def _has_earlier_model(job: JobState) -> bool:
    """Whether all trainings so far have only restored what a launch with other arguments has finished."""
    script = job.script
    if job.settings.ckpt_step is not None:
        return False  # the user has asked for that model
    is_idle = script.idle_functions.issuperset(script.first_steps)
    return is_idle and script.phase.step > 0 and bool(script.changed_arguments)


def _warn_of_earlier_model(job: JobState) -> None:
    names = wording.listing(job.script.changed_arguments)
    remark = f"the script has the earlier training's model, which was trained with other arguments ({names})"
    job.training.remarks[Topic.EARLIER_MODEL] = remark
    cause = f"no step is left after step {job.script.phase.step}"
    fix = "if this launch is a new experiment, give it its own --save"
    job.log(TrainingEvent(f"{cause}, so {remark}; {fix}", level="warning"))


def has_run_no_step(job: JobState) -> bool:
    """Whether each resilient function has reported that its training ended where it began."""
    return len(job.script.idle_functions) == job.completed > 0


def note_returned(job: JobState) -> None:
    """Record whether the ranks have returned because of `exit_interval`."""
    job.script.exit_step = 0
    if not _is_finished(job):
        job.script.exit_step = max(record.state.exit_step for record in job.round.assignments.values())


def _is_finished(job: JobState) -> bool:
    """Whether the latest round has reported the end of its training."""
    phase = job.script.phase
    # A script's own handler of the stop signal may end its framework's training early.
    return phase.is_finished and phase.round == job.round.index and not job.stop.own_handlers


def is_paused(job: JobState) -> bool:
    """Whether the ending job leaves unfinished work without having failed."""
    request = job.stop.request
    if request is None:
        return job.code == ExitCode.COMPLETED and job.script.exit_step > 0
    return job.code == request.code and not _is_finished(job)
