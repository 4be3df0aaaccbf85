"""Keeps the checkpoint that an array element has inherited from a killed sibling with other arguments.

The element may be the next one of a chain, whose arguments name its own log file, or the next one of a sweep. perdure
cannot distinguish them, so the element continues, and the sibling's last checkpoint is exempt from retention.

The training's record lists the attempts that have inherited, and not the checkpoints. So the exemption holds in later
jobs, and passes to an older checkpoint if the newest one turns out to be bad.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from .....protocol.checkpoints import SaveId, Tier
from .....protocol.log_events.checkpoints import TrainingEvent
from ...state import wording
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord

HEIRS_KEPT = 32
"""How many of the latest inherited checkpoints stay on the durable tier."""


def begin(job: JobState, sibling: str) -> None:
    """Record that this attempt continues the training of the killed element `sibling`, and warn of that."""
    record = job.training.record
    assert record is not None, "the training is identified"
    heirs = (*record.heirs, job.attempt_id)
    job.training.record = replace(record, heirs=heirs[-HEIRS_KEPT:])

    text = f"this job continues the training of array element {sibling}, which was killed and had other arguments"
    if names := job.script.changed_arguments:
        text += f" ({wording.listing(names)})"
    tier = Tier.DURABLE
    if job.settings.save is None:
        tier = Tier.LOCAL
    steps = sorted(save.step for save in _newest_before(job.attempt_id, _good(job, tier)))
    if steps:
        text += f"; its checkpoint of step {wording.listing(steps)} is exempt from retention"
    else:
        text += "; perdure has committed no checkpoint of it that could be exempt from retention"
    fix = "if the elements are separate experiments, put $SLURM_ARRAY_TASK_ID into the checkpoint directory's path"
    job.log(TrainingEvent(f"{text}; {fix}", level="warning"))


def exempt(job: JobState, tier: Tier) -> set[SaveId]:
    """Return the inherited checkpoints that retention must neither delete from `tier` nor count there."""
    record = job.training.record
    if record is None or not record.heirs:
        return set()
    good = _good(job, tier)
    if tier is Tier.DURABLE:
        return {save for attempt_id in record.heirs for save in _newest_before(attempt_id, good)}
    # Local storage is small. It keeps only the latest one, and only if there is no other place for it.
    if job.settings.save is None:
        return _newest_before(record.heirs[-1], good)
    return set()


def _good(job: JobState, tier: Tier) -> list[CheckpointRecord]:
    records = job.saves.records.values()
    if tier is Tier.DURABLE:
        return [record for record in records if record.durable_is_good]
    return [record for record in records if record.local.sound]


def _newest_before(attempt_id: int, records: Iterable[CheckpointRecord]) -> set[SaveId]:
    """Return each resilient function's newest checkpoint from the attempts before `attempt_id`."""
    newest: dict[int, SaveId] = {}
    for record in sorted(records, key=lambda record: record.age):
        if record.save.attempt_id < attempt_id:
            newest[record.function] = record.save
    return set(newest.values())
