"""Decides which steps a Megatron training skips: those that are wrong on any device, and an operator's ranges.

Rules:
1. Only the user can allow a skip: with `skip_bad_batches`, or with Megatron-LM's tracker file, which has no limit.
2. A step is skipped once two devices have rejected the same value. The last step is never skipped, because
   Megatron may then end without its final checkpoint.
3. If the next step is rejected too, the state is suspect and not the data. The skip is withdrawn for good, the
   checkpoints after it are quarantined, and `rerun_elsewhere.py` searches for an older checkpoint.
4. Skips belong to the training, so later jobs and rollbacks keep them. A job without a training's record passes them
   to its next attempt. Only `skip_bad_batches=0` ignores them.
5. Another experiment that starts over in the same `save` has other batches or weights, so it discards the skips.
6. The ranges of `perdure rollback --skip` are the user's own decision, so only rule 5 applies to them. A later `--skip`
   replaces what they have after its checkpoint. A rollback without that option keeps them, and one to an abandoned
   checkpoint brings back those of its branch.
7. Those ranges are a warning only while one lies ahead, because Megatron alone would then train on its batches.
"""

from msgspec.structs import replace

from .....protocol.control.operator_request import OperatorRequest
from .....protocol.error_texts import is_rejected_by_megatron
from .....protocol.faults import Fault
from .....protocol.host.text import counted, plural
from .....protocol.log_events.faults import SkipEvent
from .....protocol.log_events.job import SettingsEvent
from .....protocol.remarks import Remarks, Topic
from .....protocol.skips import (
    Skip,
    SkipOptions,
    SkipRange,
    after,
    describe,
    describe_change,
    for_rollback,
    is_inherited,
    refusal_of_ranges,
)
from ...state import failed_step
from ...state.diagnoses import Case, CaseKey, Diagnosis
from ...state.job_state import JobState


def of_next_round(job: JobState) -> tuple[Skip, ...]:
    """Return the skips of the current resilient function, with the withdrawn ones."""
    if job.settings.skip_bad_batches == 0:
        return ()
    return tuple(skip for skip in job.training.skips if skip.function == job.completed)


def on_options(job: JobState, options: SkipOptions) -> None:
    is_first = job.script.skip_options is None
    job.script.skip_options = options
    job.touch_all()  # the timeout of the first step may depend on the resumed step
    _discard_other_experiments(job, options)
    _update_remark(job)
    if is_first and Topic.SKIPPED_STEPS in job.training.remarks:
        _log_remark(job, _skipped_steps(job), options.resumed_step)


def remarks_after(job: JobState, step: int) -> Remarks:
    """Return the job's remarks for a training that continues after `step`, by rule 7. step: -1 if it is unknown"""
    remarks = dict(job.training.remarks)
    options = job.script.skip_options
    if step < 0 and options is not None:
        step = options.resumed_step
    is_over = job.completes_training or job.round_function > 0
    if not _count(job) and (is_over or not after(job.training.skip_ranges(), step)):
        remarks.pop(Topic.SKIPPED_STEPS, None)
    return remarks


def _log_remark(job: JobState, steps: list[int], after_step: int) -> None:
    ranges = [[each.first, each.last] for each in _ranges(job)]
    level = "warning" if Topic.SKIPPED_STEPS in remarks_after(job, after_step) else "info"
    job.log(SkipEvent(job.training.remarks[Topic.SKIPPED_STEPS], level=level, steps=steps, ranges=ranges))


def _discard_other_experiments(job: JobState, options: SkipOptions) -> None:
    """Apply rule 5, as the ranks have done."""

    def is_kept(skip: Skip) -> bool:
        if skip.function != job.completed:
            return True
        return is_inherited(skip, options.experiment, is_new_start=options.is_new_start)

    kept = tuple(filter(is_kept, job.training.skips))
    if kept != job.training.skips:
        job.training.set_skips(kept)
        job.touch_all()
    record = job.training.record
    if record is None or job.completed:
        return
    is_new_start = options.is_new_start
    ranges = [each for each in record.skip_ranges if is_inherited(each, options.experiment, is_new_start=is_new_start)]
    if len(ranges) < len(record.skip_ranges):
        job.training.revise(record, skip_ranges=tuple(ranges))
        job.touch_all()


def warn_without_megatron(job: JobState) -> bool:
    """Warn once that `skip_bad_batches` has no effect. Only Megatron's adapter sends the fields of its training."""
    if job.round.times.entered is None or job.round.is_unmodified_script:  # which may yet call `pretrain()`
        return False
    job.script.has_checked_skips = True
    if not job.script.is_megatron:
        job.log(SettingsEvent("skip_bad_batches has no effect, because only Megatron can skip a step", level="warning"))
    return False


def skip(job: JobState, key: CaseKey, case: Case) -> bool:
    """Skip the step of a closed case if the rules allow that. Return whether they do."""
    options = job.script.skip_options
    is_proven = case.diagnosis is Diagnosis.CORRECT and not case.from_other_checkpoint
    if options is None or not is_proven or key.step == options.last_step:
        return False
    if key.step - 1 in _skipped_steps(job) or any(known.step == key.step for known in of_next_round(job)):
        return False
    if not options.has_tracker and _count(job) >= (job.settings.skip_bad_batches or 0):
        return False
    new = Skip(key.step, key.rank, job.completed, experiment=options.experiment)
    job.training.set_skips((*job.training.skips, new))
    _update_remark(job)
    same = _without_perdure(job, options)
    text = f"skipping step {key.step}, because two devices have rejected its result; {same}"
    job.log(SkipEvent(text, level="warning", steps=[key.step]))
    job.budget.refund()
    return True


def withdraw_before(job: JobState, step: int) -> None:
    """Apply rule 3, because `step` is rejected and no device is to blame."""
    if step - 1 not in _skipped_steps(job):
        return

    def withdrawn(skip: Skip) -> Skip:
        if (skip.function, skip.step) != (job.completed, step - 1):
            return skip
        return replace(skip, is_withdrawn=True)

    job.training.set_skips(tuple(map(withdrawn, job.training.skips)))
    _update_remark(job)
    for record in job.saves.records.values():
        if record.function == job.completed and record.step >= step - 1:
            record.local.quarantined = True
            record.durable.quarantined = True
    text = f"step {step - 1} is no longer skipped: step {step} is rejected too, so the state may be the cause"
    job.log(SkipEvent(text, level="warning", steps=[step - 1], withdrawn=True))


def _skipped_steps(job: JobState) -> list[int]:
    return sorted(skip.step for skip in of_next_round(job) if not skip.is_withdrawn)


def _ranges(job: JobState) -> tuple[SkipRange, ...]:
    return job.training.skip_ranges(job.completed)


def _count(job: JobState) -> int:
    return sum(not skip.is_withdrawn for skip in job.training.skips)


def _override(job: JobState, options: SkipOptions, *further_steps: int) -> str:
    return options.override([*_skipped_steps(job), *further_steps], _ranges(job))


def _without_perdure(job: JobState, options: SkipOptions) -> str:
    if options.works_alone:
        # The job may have returned to a checkpoint that has trained on a part of a range.
        effect = "skips the same steps" if _ranges(job) else "gives the same training"
        return f"without perdure, {_override(job, options)} {effect}"
    return "without perdure, Megatron may not skip correctly with this pipeline"


def _update_remark(job: JobState) -> None:
    options = job.script.skip_options
    skipped: list[str] = []
    if steps := _skipped_steps(job):
        skipped.append(f"the bad batch of {plural(len(steps), 'step')} {', '.join(map(str, steps))}")
    if ranges := _ranges(job):
        skipped.append(f"{describe(ranges)} on request")
    if options is not None and skipped:
        same = _without_perdure(job, options)
        job.training.remarks[Topic.SKIPPED_STEPS] = f"the training skips {', and '.join(skipped)} ({same})"
    elif not _count(job) and not job.training.skip_ranges():
        job.training.remarks.pop(Topic.SKIPPED_STEPS, None)


# ---- an operator's ranges -------------------------------------------------------------------------------------


def range_refusal(job: JobState, request: OperatorRequest) -> str:
    """Return why the job cannot skip the ranges of a rollback, or an empty string."""
    options = job.script.skip_options
    if not request.skip_ranges:
        return ""
    if options is None and job.script.is_megatron:
        needs = "that needs megatron-core 0.19 or newer, and no sequence_packing_scheduler"
        return f"--skip: Megatron has not begun to train yet, or cannot skip a step ({needs}); nothing has changed"
    if options is None:
        fix = "leave the batches out in the script; see docs/training.md#a-loss-spike"
        return f"--skip works only for a Megatron training, so nothing has changed: {fix}"
    if job.settings.save is None or job.training.record is None:
        fix = "stop it, and start it with Megatron's directory as --save"
        return f"--skip: the job keeps no record of the training for its later jobs, so nothing has changed: {fix}"
    return refusal_of_ranges(request.skip_ranges, request.step, options.last_step) or ""


def add_to_rollback(job: JobState, request: OperatorRequest, ranges: tuple[SkipRange, ...]) -> None:
    """Apply rule 6 to the rollback that has just become pending. ranges: those of the attempt until now"""
    record = job.training.record
    options = job.script.skip_options
    if record is None or record.pending is None:
        return
    if request.skip_ranges and options is not None:
        together = for_rollback(ranges, request.step, request.skip_ranges)
        ranges = tuple(replace(each, experiment=options.experiment) for each in together)
    job.training.record = replace(record, pending=replace(record.pending, skip_ranges=ranges))


def announce_ranges(job: JobState, request: OperatorRequest) -> str:
    """Log the ranges of a rollback that takes effect. Return a suffix for its answer, with all that lie ahead."""
    _update_remark(job)
    if request.skip_ranges and Topic.SKIPPED_STEPS in job.training.remarks:
        _log_remark(job, [], request.step)
    former = next((last.former_ranges for last in job.training.rollbacks[-1:]), None)
    return describe_change(former or (), _ranges(job), request.step)


# ---- advice for a job that ends -------------------------------------------------------------------------------


def advice_for_step(job: JobState, step: int) -> str:
    """Return a suffix for the reason of a job that ends because the result of `step` is rejected."""
    options = job.script.skip_options
    limit = job.settings.skip_bad_batches
    if options is None:
        return ""
    remedies: list[str] = []
    if options.works_alone:
        remedies.append(f"skip it with {_override(job, options, step)}")
    if not limit and not options.has_tracker:
        remedies.append(f"add --skip-bad-batches {_count(job) + 1}, which first repeats the step on another device")
    elif limit and _count(job) >= limit:
        remedies.append(f"raise skip_bad_batches, because the training has skipped {counted(_count(job), 'step')}")
    if not remedies:
        return ""
    return f"; if the batch of step {step} is bad, {', or '.join(remedies)}"


def advice_for_fault(job: JobState, cause: Fault) -> str:
    """Like `advice_for_step`, for a failure that keeps recurring. Without reruns, Megatron raises an exception."""
    options = job.script.skip_options
    if options is None or not job.budget.streak.same_step or not is_rejected_by_megatron(cause.message):
        return ""
    return advice_for_step(job, failed_step.next_step(job, max(cause.step, options.resumed_step)))


def advice_for_batch(job: JobState, step: int) -> str:
    """Like `advice_for_step`, for a failure that is no rejected result, so that only the user can skip the step."""
    options = job.script.skip_options
    if options is None or not options.works_alone or step >= options.last_step > 0:
        return ""
    return f"; if the batch of step {step} is bad, skip it with {_override(job, options, step)}"
