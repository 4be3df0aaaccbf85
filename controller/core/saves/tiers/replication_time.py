"""Measures how long a local checkpoint takes to replicate, so that an automatic interval leaves time for that.

Rules:
1. The clock starts once a checkpoint is complete and no older one is being replicated, so a backlog does not count. It
   stops at the last copy that succeeds, so neither does the timeout of a stalled one.
2. The longest of the recent times is left out, because one outage says little about the next checkpoint.
3. Ranks receive a duration, and never wait for a copy. So local checkpoints continue while replication stalls.
"""

import math

from .....protocol.checkpoints import SaveEvent, SaveReport
from ...state.job_state import JobState
from ...state.transfers import TimedReplication
from . import shard_replication

REMEMBERED = 5
MARGIN = 1.5
"""Replication gets this multiple of its measured time, so that it catches up after a delay.

This is the least at which a backlog of one checkpoint still keeps the cost of a lost node within two intervals.
"""
TOLERANCE = 0.1
"""Smaller relative changes are ignored, because each change is sent to all agents."""


def start_clock(job: JobState) -> None:
    """Time the checkpoint whose turn it is to be replicated, unless it is being timed already."""
    transfers = job.round.transfers
    save = shard_replication.oldest(job, job.saves.copying)
    if save is None or not job.is_of_round(save):
        return
    if transfers.replication is not None and transfers.replication.save == save:
        return
    record = job.saves.records.get(save)
    if record is not None and record.local.complete:
        transfers.replication = TimedReplication(save, job.now)


def note_answer(job: JobState, report: SaveReport) -> None:
    """Handle a report that has ended an order to replicate a shard."""
    timed = job.round.transfers.replication
    if timed is None or timed.save != report.save:
        return
    if report.event is SaveEvent.WRITTEN:
        timed.seconds = job.now - timed.since
    if report.save in job.saves.copying:
        return
    job.round.transfers.replication = None
    holders = job.saves.records[report.save].local.holders
    job.speeds.lacks_copies = any(len(nodes) < 2 for nodes in holders.values())
    if timed.seconds is not None:
        _add_measurement(job, timed.seconds)


def steps_at_risk(job: JobState, interval: int | None, step_s: float | None) -> int | None:
    """Return how many steps old the newest replicated checkpoint gets, with a local one every `interval` steps."""
    if interval is None or not step_s:
        return interval
    # The ranks may have reported an automatic interval before they learned how long a replication takes.
    if job.settings.non_persistent_save_interval == "auto":
        interval = max(interval, math.ceil(job.speeds.replication_s / step_s))
    steps = round(_usual_s(job) / step_s)
    if steps <= interval:
        return interval + steps
    return interval + 2 * steps  # its own replication, and that of the next checkpoint that is not skipped


def _usual_s(job: JobState) -> float:
    times = sorted(job.speeds.replicated_s)
    if len(times) > 1:
        times.pop()
    return max(times, default=0.0)


def _add_measurement(job: JobState, seconds: float) -> None:
    speeds = job.speeds
    speeds.replicated_s = [*speeds.replicated_s, seconds][-REMEMBERED:]
    allowed_s = MARGIN * _usual_s(job)
    if len(speeds.replicated_s) == 1:  # it may have been an outage
        allowed_s = min(allowed_s, job.settings.save_timeout)
    is_changed = abs(allowed_s - speeds.replication_s) > TOLERANCE * speeds.replication_s
    if is_changed and job.settings.non_persistent_save_interval == "auto":
        speeds.replication_s = allowed_s
        job.touch_all()
