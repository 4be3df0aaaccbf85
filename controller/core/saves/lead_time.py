"""Whether the time that ranks have when the job is preempted is enough for what they have to do: a step and a save.

Both are known as soon as two saves are published, long before anybody ends the job.
"""

import math

from ..state.job_state import JobState
from ..state.saves import SaveRecord

MARGIN = 1.5
"""What is advised is so many times what was measured: of a step only the mean is known, and disks are busier then."""


def judge(job: JobState, record: SaveRecord, durable_s: float) -> None:
    """A save is published, `durable_s` seconds after it was called. Say once if that is too long for a preemption."""
    settings = job.settings
    step_s = _step_s(job, record)
    if job.saves.is_lead_told or step_s is None or step_s + durable_s <= settings.lead_s:
        return
    job.saves.is_lead_told = True
    taken = f"a step takes {step_s:.1f} s and a checkpoint {durable_s:.1f} s"
    advised = math.ceil((step_s + durable_s) * MARGIN / 10) * 10
    text = f"{taken}: with preempt_time={settings.preempt_time:g} a preempted job loses its last steps"
    job.tell("preempt_time", f"{text}; set it to {advised}, if the scheduler allows that", level="warning")


def _step_s(job: JobState, record: SaveRecord) -> float | None:
    """How long a step takes on average, by the times of the last two saves of its round; None: not known yet."""
    before = [
        other
        for other in job.saves.records.values()
        if (other.save.epoch, other.save.round) == (record.save.epoch, record.save.round) and other.step < record.step
    ]
    last = max(before, key=lambda other: other.step, default=None)
    if last is None or last.reported_at is None or record.reported_at is None or job.round.times.untimed:
        return None
    return max(record.reported_at - last.reported_at, 0.0) / (record.step - last.step)
