"""Chooses the local checkpoint that an ending job copies to `save`. See `phases/last_work.py` for the copy itself.

That is the newest one that is trusted and has all its shards on the job's remaining nodes, if `save` has nothing as
new. A checkpoint is not trusted if it is quarantined or rolled back, if it may hold wrong results, or if the loss had
diverged by its step.
"""

from .....protocol.checkpoints import abandoned_by_rollback
from .....protocol.exit_codes import ExitCode
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord
from ..resume import later_functions
from ..tracking import outcomes
from ..trust import divergence, trust

NO_COPY_CODES = (
    ExitCode.CONTROLLER_LOST,
    ExitCode.CHECKPOINTS_SPENT,
    ExitCode.DIRECTORY_IN_USE,
    ExitCode.STATE_MISMATCH,
)
"""With these codes, the job doubts its own records, its checkpoints, or its right to change `save`."""


def choose(job: JobState) -> CheckpointRecord | None:
    """Return the checkpoint to copy if the job ends now, or None."""
    if job.settings.save is None or not job.has_local_tier or not job.round.assignments:
        return None
    if _is_in_later_function(job):
        return None
    for record in newer_than_save(job):
        if _can_be_copied(job, record) and _is_trusted(job, record):
            return record
    return None


def newer_than_save(job: JobState) -> list[CheckpointRecord]:
    """Return the local checkpoints on the remaining nodes that are ahead of `save`, the newest first."""
    records = _on_current_branch(job)
    stored = [_position(record) for record in records if _is_in_save(record)]
    if job.script.framework_step >= 0:
        stored.append((job.script.framework_function, job.script.framework_step))
    newest_stored = max(stored, default=(-1, -1))
    nodes = remaining_nodes(job)
    newer = [record for record in records if _position(record) > newest_stored and record.local_is_good(nodes)]
    return sorted(newer, key=lambda record: (_position(record), record.age), reverse=True)


def checked_end(job: JobState, reason: str) -> tuple[int, str]:
    """Like `outcomes.checked_end`, but keep code 0 while a copy may yet store the work. Its end checks again."""
    code, checked_reason = outcomes.checked_end(job, reason)
    if code and job.final_copy.failure is None and choose(job) is not None:
        return ExitCode.COMPLETED, reason
    return code, checked_reason


def note_suspects(job: JobState) -> None:
    """Remember the quarantined checkpoints, before the end of the job lifts their quarantine."""
    for record in job.saves.records.values():
        if record.local.quarantined or record.durable.quarantined:
            job.final_copy.suspects.add(record.save)


def remaining_nodes(job: JobState) -> frozenset[str]:
    """Return the nodes with an agent that is connected, or may still reconnect."""
    return frozenset(agent.node for agent in job.roster.agents.values() if not agent.lost)


def _position(record: CheckpointRecord) -> tuple[int, int]:
    return record.function, record.step


def _is_in_later_function(job: JobState) -> bool:
    """Whether `save` is the directory that a framework has offered only for the script's first function."""
    return job.script.has_optional_save and job.function_of(job.save_id(0)) > 0


def _on_current_branch(job: JobState) -> list[CheckpointRecord]:
    """Return the checkpoints that no rollback, and no repetition of an earlier function, has abandoned."""
    base_age = job.saves.base_age
    last_function = job.function_of(job.save_id(0))
    on_branch: list[CheckpointRecord] = []
    for function in range(last_function + 1):
        own = [record for record in job.saves.records.values() if record.function == function and record.was_saved]
        own = [
            record for record in own if later_functions.is_current(job, record) and not job.training.abandons(record)
        ]
        abandoned = abandoned_by_rollback((record.save for record in own), youngest=job.attempt_id)
        on_branch += [record for record in own if record.save not in abandoned]
    return [record for record in on_branch if base_age is None or record.age >= base_age]


def _is_in_save(record: CheckpointRecord) -> bool:
    """Whether a later attempt finds the checkpoint in `save`. That attempt completes a commit that is missing."""
    durable = record.durable
    return durable.complete and not (durable.dropped or durable.bad or durable.bad_shards)


def _can_be_copied(job: JobState, record: CheckpointRecord) -> bool:
    durable = record.durable
    is_frameworks = job.script.limits.saves_itself and job.settings.trainer_save_dir == job.settings.save
    if is_frameworks and not record.is_untracked:
        return False  # the framework's tracker file would name a checkpoint that it cannot load
    # A damaged copy in `save` is kept for diagnosis, and has the same ID.
    if (durable.complete or durable.bad) and not durable.dropped:
        return False
    # A job that has only loaded an earlier step must not make it the newest one in `save`.
    is_rollback_pending = job.training.record is not None and job.training.record.pending is not None
    if is_rollback_pending and record.save.attempt_id != job.attempt_id:
        return False
    return not job.former_directory(record.save)


def _is_trusted(job: JobState, record: CheckpointRecord) -> bool:
    round = job.round
    if record.save in job.final_copy.suspects or record.durable.quarantined:
        return False
    if divergence.may_have_ruined(job, record):
        return False
    # The job may end before the failed round has judged these two kinds.
    if record.save in round.standbys.ranks and trust.objection_to_standbys(job) is not None:
        return False
    is_rescue = job.is_of_round(record.save) and record.step == round.rescue.step
    if is_rescue and not round.rescue.is_checked and trust.failed_health_check(job) is not None:
        return False
    if not trust.may_be_corrupted(job):
        return True
    fallback_age = round.validation.fallback_age
    return record.certified or (fallback_age is not None and record.age <= fallback_age)
