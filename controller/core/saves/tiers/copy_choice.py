"""Chooses the local checkpoint that the job copies to `save`. See `phases/copying.py` for the copy itself.

That is the newest one that is trusted and has all its shards on the job's remaining nodes, if `save` has nothing as
new. After a failed commit, the shards in `save` itself suffice. A checkpoint is not trusted if it is quarantined or
rolled back, if it may hold wrong results, or if the loss had diverged by its step.
"""

from ...state.job_state import JobState
from ...state.saves import CheckpointRecord, TierState
from .. import safety
from ..trust import divergence, trust


def choose(job: JobState) -> CheckpointRecord | None:
    """Return the checkpoint to copy, or None."""
    wanted = candidates(job)
    local = next((record for record in wanted if record.local_is_good(job.daemons.remaining)), None)
    # That commit may never succeed, so it must hold up neither an older checkpoint nor the job's end.
    if job.copy.has_failed_without_shards and (local is not None or job.copy.is_final):
        return local
    return next((record for record in wanted if record is local or record.lacks_only_commit), None)


def candidates(job: JobState) -> list[CheckpointRecord]:
    """Return the checkpoints that may be copied if the nodes have their shards, the newest first."""
    if job.settings.save is None or not job.round.assignments:
        return []
    # A framework may have offered `save` only for the script's first function.
    if job.script.has_optional_save and job.round_function > 0:
        return []
    return [record for record in newer_than_save(job) if _can_be_copied(job, record) and _is_trusted(job, record)]


def newer_than_save(job: JobState) -> list[CheckpointRecord]:
    """Return the local or uncommitted checkpoints that are ahead of `save` and its pending commits, newest first."""
    newer: list[CheckpointRecord] = []
    for function in range(job.round_function, -1, -1):
        stored_step = written_step(job, function)
        ahead = (each for each in safety.on_branch(job, function) if each.step > stored_step)
        newer += [each for each in ahead if each.local.sound or each.lacks_only_commit]
        if stored_step >= 0:
            break
    return newer


def written_step(job: JobState, function: int) -> int:
    """Return the newest step that `save` has, also if its commit is pending, or -1."""
    written = (record.step for record in safety.on_branch(job, function) if _is_in_save(record))
    return max(safety.safe_step(job, safety.Loss.JOB, function), next(written, -1))


def _is_in_save(record: CheckpointRecord) -> bool:
    """Whether a later attempt finds the checkpoint in `save`. That attempt completes a commit that is missing."""
    durable = record.durable
    is_unusable = durable.dropped or durable.bad or durable.bad_shards or durable.state is TierState.COMMIT_FAILED
    return durable.complete and not is_unusable


def _can_be_copied(job: JobState, record: CheckpointRecord) -> bool:
    durable = record.durable
    if job.is_save_frameworks and not record.is_untracked:
        return False  # the framework's tracker file would name a checkpoint that it cannot load
    # A damaged copy in `save` is kept for diagnosis, and has the same ID.
    is_written = durable.complete and durable.state is not TierState.COMMIT_FAILED
    if (is_written or durable.bad) and not durable.dropped:
        return False
    # A job that has only loaded an earlier step must not make it the newest one in `save`.
    is_rollback_pending = job.training.record is not None and job.training.record.pending is not None
    if is_rollback_pending and record.save.attempt_id != job.attempt_id:
        return False
    return not job.former_directory(record.save)


def _is_trusted(job: JobState, record: CheckpointRecord) -> bool:
    round = job.round
    if record.save in job.copy.suspects or record.durable.quarantined:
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
