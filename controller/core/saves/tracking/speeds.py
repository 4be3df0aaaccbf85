"""Measures how long checkpoints take on each tier and how long steps take, and estimates what is still to come.

Decisions compare the time to save work with the time to compute it again. Without a measurement they keep the work.
"""

from math import inf

from .....protocol.checkpoints import SaveReport, Tier
from ...state.job_state import JobState
from ...state.transfers import ShardProgress, Write, WriteKey

SAMPLES = 3
"""The number of checkpoints that an estimate is based on. Shared storage changes its speed within hours."""
EARLY_S = 10.0
"""A shard's rate is no evidence of a slow write for this long. Its first bytes compete with the end of the round."""


def note_written(job: JobState, tier: Tier, seconds: float) -> None:
    job.speeds.write_s[tier] = [*job.speeds.write_s[tier], seconds][-SAMPLES:]


def note_stored(job: JobState, seconds: float) -> None:
    job.speeds.stored_s = [*job.speeds.stored_s, seconds][-SAMPLES:]
    job.speeds.projected_s = job.speeds.inherited_stop_s = 0.0


def note_call(job: JobState, report: SaveReport) -> None:
    """Derive the step time from the first report on each checkpoint of a running round."""
    transfers = job.round.transfers
    step = report.save.step
    # `report.seconds` counts from the call of `save`, so the duration of the write does not enter the step time.
    at = job.now - report.seconds
    last = transfers.last_call
    if job.round.times.untimed or job.round.rescue.step >= 0 or (last is not None and step <= last[0]):
        return
    if report.save in job.round.standbys.ranks:  # its time counts from the fault
        return
    if last is not None and at > last[1]:
        job.speeds.step_s[job.function_of(report.save)] = (at - last[1]) / (step - last[0])
    transfers.last_call = step, at


def write_s(job: JobState, tier: Tier) -> float | None:
    """Return how long a checkpoint takes on `tier`, or None if that is unknown."""
    if samples := sorted(job.speeds.write_s[tier]):
        return samples[(len(samples) - 1) // 2]
    writes = (write for (_, on), write in job.round.transfers.writes.items() if on is tier)
    shards = (shard for write in writes for shard in write.shards.values() if shard.write_s >= EARLY_S)
    return max((seconds for shard in shards if (seconds := shard.projected_s) is not None), default=None)


def projected_s(write: Write) -> float | None:
    """Return how long the slowest shard of a write takes at its rate so far, or None before the first byte."""
    return max((seconds for shard in write.shards.values() if (seconds := shard.projected_s) is not None), default=None)


def rest_s(job: JobState, key: WriteKey, *, alone: bool = False) -> float | None:
    """Return how long a write still needs, or None if that is unknown. alone: ignore the older writes ahead of it."""
    save, tier = key
    if (whole_s := write_s(job, tier)) is None:
        return None
    by_rank: dict[int, float] = {}
    for (other, on), write in job.round.transfers.writes.items():
        # A rank writes its shards in order, so the times of its older ones add up.
        is_ahead = other < save and not alone
        if on is tier and (other == save or is_ahead):
            for rank, shard in write.shards.items():
                by_rank[rank] = by_rank.get(rank, 0.0) + shard_rest_s(shard, whole_s)
    return max(by_rank.values(), default=0.0)


def shard_rest_s(shard: ShardProgress, usual_s: float) -> float:
    """Return how long a shard still needs. usual_s: the duration of a whole write on its tier."""
    whole_s = shard.projected_s or usual_s
    if shard.write_s < EARLY_S:
        whole_s = min(whole_s, usual_s)
    return max(whole_s - shard.write_s, 0.0)


def work_s(job: JobState, since_step: int, step: int) -> float:
    """Return how long a failed round's steps after `since_step` up to `step` take, or infinity if that is unknown."""
    if step <= since_step:
        return 0.0
    round = job.round
    last = round.transfers.last_call
    known_s = job.speeds.step_s.get(job.completed)
    at = round.times.fault or job.now
    if round.times.untimed:
        step_s = known_s or inf
    elif last is not None and step > last[0]:  # these steps may have been slower than earlier ones
        step_s = max((at - last[1]) / (step - last[0]), known_s or 0.0)
    else:
        step_s = known_s or _mean_step_s(job, *(last or (step, at))) or inf
    return step_s * max(step - max(since_step, 0), 1)


def step_s(job: JobState) -> float | None:
    """Return the duration of a step. Before a round's second checkpoint, this includes a share of its setup."""
    last = job.round.transfers.last_call
    if measured_s := job.speeds.step_s.get(job.completed):
        return measured_s
    return _mean_step_s(job, *last) if last else None


def _mean_step_s(job: JobState, step: int, at: float) -> float | None:
    round = job.round
    first = round.resumed_step or 0
    # After a failover, `runs_since` is no longer the time at which the round's steps began.
    if round.times.runs_since is None or round.transfers.has_failed_over or step <= first:
        return None
    return max(at - round.times.runs_since, 0.0) / (step - first)
