"""Warns once if the checkpoints that the job will keep do not fit on their file system.

perdure deletes no durable checkpoint unless `most_recent_k` is set. So at each commit, the controller compares the free
space with the checkpoints that are still to come: until the planned last step, or else within `HORIZON_S`. The forecast
only advises. It sees neither most quotas nor what others will write, and an object store reports no free space.
"""

import math

from .....protocol.host.text import counted, size
from .....protocol.log_events.checkpoints import DiskSpaceEvent
from ...state.job_state import JobState
from ...state.saves import DiskGrowth

AMPLE = 1000
"""While this many further checkpoints fit, a warning can wait. A planned last step may stand for "no limit"."""
SCARCE = 10
"""Without a planned last step, at least this many further checkpoints are expected."""
HORIZON_S = 3 * 24 * 3600.0
"""Long enough that a warning on a Friday leaves time until Monday."""
MEASURED_S = 600.0
"""A rate of checkpoints per second counts once it has been measured for this long."""
ADVISED_K = 3


def note_commit(job: JobState, step: int, nbytes: int, free_bytes: int | None) -> None:
    """Note a new checkpoint of `nbytes` that only `most_recent_k` would delete. free_bytes: None if it is unknown."""
    growth = job.saves.growth
    if free_bytes is None or not nbytes or growth.is_logged:
        return
    # After a fallback or in the next function, the steps no longer continue those measured so far.
    if not growth.commits or step <= growth.first_step:
        growth = job.saves.growth = DiskGrowth(first_step=step, first_at=job.now)
    growth.commits += 1
    fitting = free_bytes // nbytes
    # The records alone are too few once the controller has forgotten old checkpoints (`record_limits.py`).
    held = max(growth.commits, sum(record.durable_is_good for record in job.saves.records.values()))
    coming, outlook = _coming(job, step, held)
    if fitting >= min(coming, AMPLE):
        return
    growth.is_logged = True
    room = f"the {size(free_bytes)} that are free hold {counted(fitting, 'more checkpoint')} of {size(nbytes)}"
    text = f"the disk will fill up: {room}, but {outlook}; {_advice(job, held + fitting)}"
    job.log(DiskSpaceEvent(text, level="warning"))


def _coming(job: JobState, step: int, held: int) -> tuple[float, str]:
    """Return for how many further checkpoints the job needs room, and the reason as a clause."""
    planned = _until_last_step(job, step)
    limit = job.settings.newest_kept
    if limit is not None:
        needed = limit + 1 - held  # the oldest is deleted only after the next commit
        if planned is not None:
            needed = min(needed, planned)
        if interval := job.settings.save_retain_interval:
            needed = max(needed, 1) + _milestones_left(job, step, interval)
            return needed, f"save_retain_interval={interval} needs room for {needed} more"
        return needed, f"most_recent_k={limit} needs room for {needed} more"
    if planned is not None:
        return planned, f"the job will keep about {planned} more until step {job.script.plan.last_step}"
    growth = job.saves.growth
    measured_s = job.now - growth.first_at
    if measured_s < MEASURED_S:
        return SCARCE, "the job keeps every checkpoint"
    per_s = (growth.commits - 1) / measured_s
    return max(per_s * HORIZON_S, SCARCE), f"the job keeps every checkpoint, about {math.ceil(per_s * 24 * 3600)} a day"


def _milestones_left(job: JobState, step: int, interval: int) -> int:
    plan = job.script.plan
    if plan.round != job.round.index:
        return 1  # the training's length is unknown
    return max(plan.last_step // interval - step // interval, 0)


def _until_last_step(job: JobState, step: int) -> int | None:
    """Return the number of checkpoints after `step`, or None if the training's length is unknown."""
    plan = job.script.plan
    if plan.round != job.round.index:
        return None
    growth = job.saves.growth
    steps_left = max(plan.last_step - step, 0)
    if growth.commits > 1:
        return math.ceil(steps_left * (growth.commits - 1) / (step - growth.first_step))
    interval = job.settings.save_interval
    if isinstance(interval, int):
        return math.ceil(steps_left / interval)
    return min(steps_left, 1)  # the next commit shows the interval


def _advice(job: JobState, capacity: int) -> str:
    """Return how to avoid a full disk. capacity: the number of checkpoints that fit, including the present ones."""
    if job.settings.save_retain_interval is not None:
        return "free some space, or start later jobs with a longer --save-retain-interval"
    # Leave room for one more, because the oldest is deleted only after the next commit.
    kept = min(capacity - 1, ADVISED_K)
    if not 0 < kept < (job.settings.most_recent_k or math.inf):
        return "free some space"
    if "most_recent_k" in job.command_limits.refusals:
        return "free some space, or let the trainer keep fewer checkpoints"
    command = job.recommended(f"set most_recent_k={kept}")
    return f"to keep only the newest, run {command} now, and start later jobs with --most-recent-k {kept}"
