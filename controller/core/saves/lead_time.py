"""Warns if `preempt_time` is too short for one training step plus one checkpoint.

Both durations are known after two commits, usually long before any preemption.
"""

import math

from ....protocol.log_events.checkpoints import PreemptTimeEvent
from ..state.job_state import JobState
from ..state.saves import CheckpointRecord

MARGIN = 1.5
"""Safety factor for the advised time, because only the mean step time is known and disks are busier at preemption."""


def check_lead_time(job: JobState, record: CheckpointRecord, durable_s: float) -> None:
    """Warn once if a step plus a checkpoint's `durable_s` seconds to commit exceed the time to stop on preemption."""
    settings = job.settings
    step_s = _step_s(job, record)
    if job.saves.lead_time_logged or step_s is None or step_s + durable_s <= settings.lead_s:
        return
    job.saves.lead_time_logged = True
    taken = f"a step takes {step_s:.1f} s and a checkpoint {durable_s:.1f} s"
    advised = math.ceil((step_s + durable_s) * MARGIN / 10) * 10
    text = f"{taken}: with preempt_time={settings.preempt_time:g} a preempted job loses its last steps"
    job.log(PreemptTimeEvent(f"{text}; set it to {advised}, if the scheduler allows that", level="warning"))


def _step_s(job: JobState, record: CheckpointRecord) -> float | None:
    """Return the mean step time in seconds between the round's last two checkpoints, or None if it is unknown."""
    before = [
        other
        for other in job.saves.records.values()
        if (other.save.epoch, other.save.round) == (record.save.epoch, record.save.round) and other.step < record.step
    ]
    last = max(before, key=lambda other: other.step, default=None)
    if last is None or last.reported_at is None or record.reported_at is None or job.round.times.untimed:
        return None
    return max(record.reported_at - last.reported_at, 0.0) / (record.step - last.step)
