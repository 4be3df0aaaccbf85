"""Certifies checkpoints as free of silent data corruption, because model replicas still agreed well after them.

1. Replicas that have diverged stay diverged, so agreement now implies agreement at all earlier steps. A checkpoint is
   certified when the replicas agree more than `replica_check_interval` steps after it.
2. After a replica mismatch, or a round in which a device computed wrong results, the job falls back to the newest
   certified checkpoint. Newer ones are deleted, because their steps will be saved again. If none is certified yet, a
   mismatch falls back to before the last agreement.
3. The job never falls back far. A checkpoint certified long ago, while there still were replicas, does not count. A
   round that has saved far beyond the last agreement is taken to have no replicas any more.
4. A fallback also deletes the checkpoints that are still being written, each at its next report.
5. A committed checkpoint is also marked in its directory, for users and for the next job.
"""

from .....protocol.checkpoints import Tier
from ...state.job_state import JobState
from ...state.saves import Age, CheckpointRecord, age_of
from .. import orders, retention


def certify(job: JobState) -> None:
    """Certify checkpoints as uncorrupted if data-parallel replicas still agreed long enough after them.

    Replicas compare the parameters at the start of a step, so the checkpoint of step N holds those of step N + 1.
    """
    clean = _interval(job)
    for record in _recent_history(job):
        is_complete = record.durable.sound or record.local.sound
        if is_complete and not record.certified and record.step + clean < job.round.validation.agreed_step:
            record.certified = True
            job.saves.doubted = False
            if record.is_committed:
                orders.certify(job, record.save)


def note_faulty_device(job: JobState, slot: str) -> None:
    """Doubt the state if the job has a better one, or if that device still takes part.

    Otherwise every checkpoint has the same history, so refusing the newest one would only lose steps.
    """
    is_in_round = any(record.slot == slot for record in job.round.assignments.values())
    if is_in_round or _certified_ages(job):
        job.saves.doubted = True


def note_new_round(job: JobState) -> None:
    """End the doubt if the job has nothing better to go back to. A new round leaves the faulty device out."""
    if job.saves.doubted and not _certified_ages(job):
        job.saves.doubted = False


def drop_uncertified(job: JobState) -> None:
    """At the end of a round, delete the checkpoints that may contain corrupted state."""
    round = job.round
    dispute = round.validation.dispute
    is_compared = round.checkpoints.saved_step <= round.validation.agreed_step + 2 * _interval(job)
    may_be_corrupted = dispute is not None or (job.saves.doubted and is_compared)
    # Without an agreement in this round, there is no evidence that any checkpoint is better than another.
    if not may_be_corrupted or round.validation.agreed_step < 0:
        return
    if ages := _certified_ages(job):
        job.saves.doubted = False
        own = (record for record in job.saves.records.values() if record.ours and record.function == job.completed)
        doubted = [record for record in own if record.age > max(ages)]
        round.validation.fallback_age = max(ages)
    elif dispute is not None:
        before = job.save_id(round.validation.agreed_step - 1)
        round.validation.fallback_age = age_of(before, ours=True)
        doubted = [record for record in _recent_history(job) if record.step >= round.validation.agreed_step]
    else:
        return
    for record in doubted:
        retention.drop_everywhere(job, record)


def drop_if_doubted(job: JobState, record: CheckpointRecord, tier: Tier) -> None:
    """Delete a checkpoint of the current round that was unfinished when the job fell back to an older one."""
    age = job.round.validation.fallback_age
    if age is not None and record.age > age and not record.on[tier].dropped:
        retention.drop(job, record, tier)


def _certified_ages(job: JobState) -> list[Age]:
    certified = [record for record in _recent_history(job) if record.certified]
    return [record.age for record in certified if record.is_usable(job.daemons.reachable())]


def _interval(job: JobState) -> int:
    return job.settings.replica_check_interval or 0


def _recent_history(job: JobState) -> list[CheckpointRecord]:
    """Return the recent checkpoints that led to the current training state."""
    return [record for record in job.saves.records.values() if retention.is_recent_history(job, record)]
