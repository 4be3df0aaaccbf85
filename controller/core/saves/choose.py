"""Chooses the one checkpoint that all ranks of a round resume from, among those that are complete and reachable.

The greatest step wins, on either tier. The local tier is preferred; if the checkpoint is also on the durable tier, a
reader falls back to it for any unusable local shard. With `ckpt_step`, the first round must resume from that step, and
later rounds may also use what this job has saved since. Only a new rollback can select a checkpoint that a rollback has
abandoned (`rollback.py`). If a job saved lower steps without a recorded rollback, the higher ones rank last, unless
it has only repeated them (`TrainingRecord.repeating`).

Each resilient function counts its own steps, so it resumes only from its own checkpoints, of this job or an earlier
one. It ignores those that are older than the results of the preceding functions, which have been retrained since.
`later_functions.py` has the exception: functions that continue one another.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from ....protocol.checkpoints import (
    RESUME_CANDIDATES,
    Resume,
    SaveId,
    Tier,
    abandoned_by_rollback,
    checkpoint_digest,
)
from ....protocol.control.script_requests import STANDBY_SAVE
from ....protocol.exit_codes import ExitCode
from ....protocol.host.text import plural
from ....protocol.log_events.checkpoints import SaveLostEvent, SaveUnfinishedEvent
from ..state import wording
from ..state.job_state import JobState
from ..state.resume_plan import ResumePlan
from ..state.roster import SlotRecord
from ..state.saves import Age, CheckpointRecord, age_of
from .after_fault import carried_writes
from .resume import later_functions, locations, partial_checkpoints, rollback
from .tiers import untracked


class NoCheckpoint(Exception):
    """No checkpoint is usable, and the job must not start without one. It ends with `code`."""

    def __init__(self, code: ExitCode, text: str) -> None:
        self.code = code
        super().__init__(text)


def choose(job: JobState, assignments: Mapping[int, SlotRecord], *, first: bool) -> ResumePlan | None:
    """Return the next round's checkpoint as a plan, or None to start from scratch. `first` marks the first round.

    Raises:
        NoCheckpoint: `ckpt_step` does not exist, or every checkpoint is bad or lacks local shards.
    """
    if job.completed and job.round.index + 1 == job.budget.first_round:
        _note_result(job)
        later_functions.note_directory(job)
    allowed = _allowed(job, first=first)
    rollback_step = rollback.wanted_step(job) if first else None
    for record in _best_first(job, allowed):
        plan = _plan_for(job, record, assignments)
        if plan is None:
            continue
        # The framework's tracker file, and not the training's record, decides whether such a checkpoint is abandoned.
        if rollback_step is not None and not (record.is_untracked and record.is_extra):
            rollback.begin(job, record.save)
        plan.resume = replace(plan.resume, is_untracked=record.is_untracked)
        return plan
    if rollback_step is not None:
        raise NoCheckpoint(ExitCode.FAILED, _describe_missing_step(job, rollback_step))
    if refusal := _refusal_to_start_over(job, allowed):
        raise NoCheckpoint(ExitCode.CHECKPOINTS_SPENT, refusal)
    return None


def _plan_for(job: JobState, record: CheckpointRecord, assignments: Mapping[int, SlotRecord]) -> ResumePlan | None:
    """Return how a round with `assignments` reads the checkpoint, or None if it cannot."""
    staged_tier = carried_writes.readable_tier(job, record, assignments)
    if staged_tier is Tier.DURABLE or (staged_tier is not None and not record.durable_is_good):
        return carried_writes.plan_resume(job, record, staged_tier, assignments)
    reachable = job.daemons.reachable()
    resume = Resume(record.save, record.world_size, b"", durable=record.durable_is_good)
    if record.local_is_good(reachable):
        # A restore compares digests only if the job has received them from the ranks themselves.
        if record.seen:
            digests = (record.local.digests[rank] for rank in range(record.world_size))
            resume = replace(resume, digest=checkpoint_digest(digests))
        return locations.plan_local_resume(resume, record, job.daemons, reachable)
    if record.durable_is_good:
        if record.seen and not record.is_from_store:
            resume = replace(resume, digest=record.digest)
        return ResumePlan(resume)
    return None


def _describe_missing_step(job: JobState, wanted: int) -> str:
    reachable = job.daemons.reachable()
    steps = {record.step for record in job.saves.records.values() if record.is_usable(reachable)}
    available = "no other step has one either"
    if steps:
        available = f"complete: {_steps(steps)}"
    # The controller knows only the newest checkpoints, so the list may be incomplete.
    if len(steps) >= RESUME_CANDIDATES:
        available += f"; {job.recommended('checkpoints')} lists older ones too"
    return f"no complete checkpoint of step {wanted} (ckpt_step); {available}"


def _refusal_to_start_over(job: JobState, allowed: list[CheckpointRecord]) -> str | None:
    """Return why a job that can use none of `allowed` must not start from step 0, or None."""
    if _has_only_standbys(job):
        return None
    regular = [record for record in allowed if not record.is_extra]  # without the others, the job would start over too
    if job.settings.has_optional_tier and "on_partial_checkpoint" not in job.sources:
        regular = [record for record in regular if record.durable.complete]  # so would a job without that tier
    spent = [record for record in regular if record.spent and not _has_frameworks_fallback(job, record)]
    if not spent:
        return partial_checkpoints.refusal(job, regular) or _lost_branch(job)
    which = _steps({record.step for record in spent})
    if len(spent) >= RESUME_CANDIDATES:
        which += " (older ones were not tried: select one with ckpt_step)"
    text = (
        f"every reachable checkpoint is damaged, or quarantined because resuming from it failed: {which}; "
        f"none was deleted. Examine them with {job.recommended('checkpoints')}, "
        "or start over with another `save` directory"
    )
    if job.training.rollbacks:
        text += "; to return to a step that a rollback has abandoned, select it with ckpt_step"
    if job.script.has_optional_save:
        text += "; to resume from an older checkpoint that the trainer has written itself, pass --save off"
    return text


def _has_only_standbys(job: JobState) -> bool:
    """Whether the framework writes and chooses all other checkpoints, so that the job never depends on perdure's."""
    if STANDBY_SAVE not in job.script.asked or not job.script.has_optional_save:
        return False
    return not isinstance(job.settings.non_persistent_save_interval, int)


def _has_frameworks_fallback(job: JobState, record: CheckpointRecord) -> bool:
    """Whether `record` is an automatic or quarantined local checkpoint beside those that the framework writes."""
    if record.is_untracked and record.local.quarantined and untracked.frameworks_step(job) is not None:
        return True
    if not record.ours and STANDBY_SAVE not in job.script.asked:
        return False  # perdure's writer may have saved it
    return record.is_untracked and job.settings.non_persistent_save_interval == "auto"


def _lost_branch(job: JobState) -> str | None:
    """Explain why a training that was rolled back must not start from step 0, or return None."""
    if not job.training.rollbacks or job.completed or job.settings.on_partial_checkpoint == "start_over":
        return None
    if job.training.rollbacks[-1].is_frameworks:  # the ranks find the checkpoints of that branch
        return None
    text = f"the training was rolled back to step {job.training.rollbacks[-1].step}"
    fix = "select an abandoned step with ckpt_step, or start over with another directory"
    return f"{text}, and no checkpoint of the remaining branch is reachable; bring back the nodes that have one, {fix}"


def _best_first(job: JobState, allowed: list[CheckpointRecord]) -> list[CheckpointRecord]:
    """Sort checkpoints by preference: those not abandoned by a rollback, then by function, by step and by age."""
    were_good = (record.save for record in allowed if record.was_saved)
    abandoned = abandoned_by_rollback(were_good, youngest=job.attempt_id, repeating=job.training.repeating)
    abandoned.update(record.save for record in allowed if job.training.abandons(record))

    def preference(record: CheckpointRecord) -> tuple[bool, int, int, Age]:
        return record.save not in abandoned, record.function, record.step, record.age

    return sorted(allowed, key=preference, reverse=True)


def better_if_committed(job: JobState) -> CheckpointRecord | None:
    """Return the checkpoint whose pending commit would let the next round resume from a later step, if there is one."""
    reachable = job.daemons.reachable()
    better: CheckpointRecord | None = None
    for record in _best_first(job, _allowed(job, first=False)):
        # Keep looking within the same step: if another checkpoint of it is usable, the wait gains nothing.
        if better is not None and record.step != better.step:
            break
        if record.is_usable(reachable):
            return None
        commit = job.saves.commits.get(record.save)
        if better is None and commit is not None and not commit.is_late and record.durable.sound:
            better = record
    return better


def better_if_written(job: JobState, assignments: Mapping[int, SlotRecord]) -> list[CheckpointRecord]:
    """Return the carried checkpoints that are better than any which the planned round can read now, best first."""
    reachable = job.daemons.reachable()
    better: list[CheckpointRecord] = []
    for record in _best_first(job, _allowed(job, first=False)):
        if record.is_usable(reachable) or carried_writes.readable_tier(job, record, assignments):
            break
        if record.is_expected:
            better.append(record)
    return better


def log_unreachable_checkpoint(job: JobState, plan: ResumePlan | None, *, first: bool) -> None:
    """Log the newest local checkpoint that is later than `plan` and lacks shards. Bad ones are logged elsewhere."""
    step = -1 if plan is None else plan.resume.step
    later = [record for record in _allowed(job, first=first) if record.step > step and not record.spent]
    for record in later:
        record.is_partial = partial_checkpoints.may_have_been_complete(job, record)
    # Shards of an earlier job are logged once, at the start.
    on_local = [record for record in later if record.local.sound or (first and record.local.holders)]
    if not on_local:
        return
    newest = max(on_local, key=lambda record: record.age)
    if not any(record.is_partial for record in on_local):
        text = f"step {newest.step} of the local tier was never finished by the job that saved it, and is ignored"
        job.log(SaveUnfinishedEvent(text, step=newest.step))
        return
    missing = partial_checkpoints.missing_ranks(newest, job.daemons.reachable())
    if not missing:
        return
    text = f"step {newest.step} of the local tier is lost: no reachable node has the data of {wording.ranks(missing)}"
    if plan is None:
        job.log(SaveLostEvent(f"{text}; no other checkpoint is left", level="error", step=newest.step))
    else:
        job.log(SaveLostEvent(f"{text}; falling back to step {step}", level="warning", step=newest.step))
        job.training.note_repeating(newest, job.attempt_id)  # the nodes may come back


def fallbacks(job: JobState, save: SaveId) -> list[CheckpointRecord]:
    """Return the checkpoints that the next round could resume from without `save` and those of the current round."""
    reachable = job.daemons.reachable()
    allowed = _allowed(job, first=False)
    others = (record for record in allowed if record.save != save and not job.is_of_round(record.save))
    return [other for other in others if other.is_usable(reachable) or other.is_expected]


def _allowed(job: JobState, *, first: bool) -> list[CheckpointRecord]:
    """Return the checkpoints that the next round may resume from, without checking that they are usable."""
    wanted_step = rollback.wanted_step(job)
    base_age = job.saves.base_age
    own = [record for record in job.saves.records.values() if record.function == job.completed]
    if base_age is not None:
        own = [record for record in own if record.age > base_age]

    def is_allowed(record: CheckpointRecord) -> bool:
        if not later_functions.is_current(job, record):
            return False
        if wanted_step is not None and first:
            return record.step == wanted_step
        if job.training.abandons(record):
            return False
        return wanted_step is None or record.step == wanted_step or record.save.attempt_id == job.attempt_id

    return [record for record in (*own, *later_functions.shared_checkpoints(job)) if is_allowed(record)]


def _note_result(job: JobState) -> None:
    """Record the checkpoint on which the result of the function that just completed depends.

    A function that only saved the step that it resumed from has trained nothing, so the resumed checkpoint counts.
    """
    round = job.round
    saved_step = round.checkpoints.saved_step
    plan = round.resumes_from
    if plan is not None and saved_step <= plan.resume.save.step:
        result = plan.resume.save
        resumed = job.saves.records.get(result)
        if resumed is not None and resumed.function >= job.completed:
            return  # a later function has saved it, and will resume from it too
    elif saved_step >= 0:
        result = job.save_id(saved_step)
    else:
        return
    age = age_of(result, ours=result.attempt_id == job.attempt_id)
    if job.saves.base_age is None or age > job.saves.base_age:
        job.saves.base_age = age


def _steps(steps: set[int]) -> str:
    return f"{plural(len(steps), 'step')} {wording.listing(sorted(steps))}"
