"""Answers which step is safe, and where. The exit code, the stated risk, the status and the last line all use this.

The answer depends only on the records of the checkpoints, whichever round, attempt or writer has saved them. A
checkpoint does not count if it is damaged or quarantined, or if the training has left its branch. The controller learns
of a standby checkpoint only when its write begins, so `risk/risk.py` adds those from the ranks' reports.
"""

from enum import Enum, auto
from math import inf

from ....protocol.checkpoints import abandoned_by_rollback
from ..state.job_state import JobState
from ..state.saves import CheckpointRecord
from .resume import later_functions


class Loss(Enum):
    """What a checkpoint has to survive."""

    PROCESS = auto()
    """Any rank. The staging buffers and the local tier remain."""
    NODE = auto()
    """Any one node."""
    JOB = auto()
    """All nodes, as if the next attempt runs on others."""


def safe_step(job: JobState, loss: Loss, function: int | None = None) -> int:
    """Return the newest step that survives `loss`, or -1. function: by default, that of the latest round."""
    if function is None:
        function = job.round_function
    frameworks = job.script.framework_step if job.script.framework_function == function else -1
    return max(frameworks, _own_step(job, loss, function))


def usable_step(job: JobState, *, durable: bool = False) -> int:
    """Return the newest of perdure's steps that a failed round need not save. durable: only `save` counts."""
    if durable:
        return durable_step(job, inf)
    return _own_step(job, Loss.PROCESS, job.round_function)


def durable_step(job: JobState, up_to: float) -> int:
    """Return the highest step up to `up_to` that `save` has or is about to get, or -1."""
    records = (record for record in on_branch(job, job.round_function) if record.step <= up_to)
    return next((record.step for record in records if record.durable.sound or _is_on_its_way(job, record)), -1)


def _is_on_its_way(job: JobState, record: CheckpointRecord) -> bool:
    is_copied = job.copy.is_copying(record.save) and record.local_is_good(job.daemons.reachable())
    return is_copied or record.durable.is_expected


def _own_step(job: JobState, loss: Loss, function: int) -> int:
    return next((record.step for record in on_branch(job, function) if _survives(job, record, loss)), -1)


def _survives(job: JobState, record: CheckpointRecord, loss: Loss) -> bool:
    if record.durable_is_good:
        return True
    if loss is Loss.JOB:
        return False
    if record.save in job.saves.commits and record.durable.sound:  # any agent can finish a commit
        return True
    if loss is Loss.NODE:
        return record.local_is_good(job.daemons.reachable(), copies=2)
    return record.is_expected or record.local_is_good(job.daemons.reachable())


def on_branch(job: JobState, function: int) -> list[CheckpointRecord]:
    """Return the checkpoints of a resilient function that the training may continue, the highest step first.

    A rollback abandons checkpoints, and so do the repetition of an earlier function and a trainer that declines them.
    """
    own = [record for record in job.saves.records.values() if record.function == function and record.was_saved]
    own = [record for record in own if later_functions.is_current(job, record) and not job.training.abandons(record)]
    own_start = job.round.checkpoints.own_start
    if own_start is not None and function == job.round_function:
        own = [record for record in own if job.is_of_round(record.save) or record.step <= own_start]
    # A later attempt cannot see a deleted checkpoint, such as one that has only repeated a step during a quarantine.
    present = (record.save for record in own if record.local.is_present or record.durable.is_present)
    abandoned = abandoned_by_rollback(present, youngest=job.attempt_id, repeating=job.training.repeating)
    base_age = job.saves.base_age
    own = [record for record in own if record.save not in abandoned and (base_age is None or record.age >= base_age)]
    return sorted(own, key=lambda record: (record.step, record.age), reverse=True)
