"""Computes the checkpoint interval of a tier for which it is auto or continuous. No IO.

Auto uses Saxena's interval (arXiv 2410.18124), `Tc = Ts + sqrt(2 Tf Ts + Ts^2)`, which maximizes the useful fraction
of time, (1 - Ts / Tc) Tf / (Tf + Tc / 2). Tf is the training time between faults, and Ts the training time that a
checkpoint costs. Checkpoints are written in the background, so Ts is the staging copy plus the slowdown of steps during
the write. The recovery, and the time until a checkpoint is durable, are lost at every fault regardless of the interval.
The latter only sets the minimum interval.

The local tier has two intervals, because a staged step covers the death of a process, and only the rarer faults need a
written one. Each cost is weighed against the faults that it covers. Writing every staged step is among the choices, so
the result is never worse than the best fixed interval.

A local checkpoint must also be replicated before the next one begins. The one before the newest is then always on
another node, so a lost node costs at most two intervals.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

from ...protocol.host.text import lasting
from ...protocol.reports.standby import FaultRate

DAY_S = 86_400.0
RANK_FAULT_S = 1000 * DAY_S
"""The assumed time between failures of one rank on reliable hardware: about half of the published figures for GPU
clusters."""
EXTRAPOLATION = 10
"""Until its first fault, a job expects to run at most this many times as long as it has run so far.

Preemption and bugs end a small job far sooner than its hardware does. With the hardware's rate alone, the interval
would double at every checkpoint, and the first fault would cost up to half of all work. With this limit the interval
grows with the square root of the run time. If the true time between faults is 10 times shorter or longer than assumed,
the job loses 1.7 times as much as at the best interval.
"""
FIRST_STEPS = 10
"""Steps until the first checkpoint of a round. Fixed, because the ranks have not agreed on an interval yet."""
GROWTH = 2
"""The largest factor by which the interval grows at once, so that one bad measurement cannot postpone it by hours."""
TOLERANCE = 0.25
"""Smaller relative changes of the interval are ignored, because the optimum is flat."""
NEARLY_FREE = 0.001
"""The share of the time that keeping recent steps may cost without evidence that it pays."""
LEAST_STANDBY_SHARE = 0.03
"""At least this share of the faults is expected to need a standby checkpoint, because an update cannot be rescued."""
ASSUMED_FAULTS = 4
"""Besides the job's own faults, this many are assumed, of which one has lost the staging buffers."""


@dataclass(frozen=True, slots=True)
class Cost:
    """Measured times, in seconds.

    step_s: the mean step time.
    held_s: the training time that one checkpoint costs.
    durable_s: the time from the call of `save` until the checkpoint is durable.
    replication_s: the further time until other nodes have its copies.
    is_inherited: an earlier round has established the cost, so the interval need not grow gradually again.
    """

    step_s: float
    held_s: float
    durable_s: float
    replication_s: float = 0.0
    is_inherited: bool = False

    @property
    def least_steps(self) -> int:
        """The shortest interval at which the writes and their replication keep up."""
        return max(math.ceil((self.durable_s + self.replication_s) / self.step_s), 1)


class LocalIntervals(NamedTuple):
    """The steps between written checkpoints, and between all that are staged. The others are standby checkpoints."""

    written: int
    staged: int


def between_faults_s(rate: FaultRate, ranks: int) -> float:
    """Return the job's mean time between failures. Before the first fault, use the typical value for this many ranks,
    but at least the job's run time and at most EXTRAPOLATION times that."""
    if rate.faults:
        return rate.worked_s / rate.faults
    return min(max(RANK_FAULT_S / ranks, rate.worked_s), EXTRAPOLATION * rate.worked_s)


def best_interval_s(cost: Cost, between_s: float) -> float:
    held_s = cost.held_s
    return max(held_s + math.sqrt(2 * between_s * held_s + held_s**2), cost.durable_s)


def next_interval(steps: int, cost: Cost, rate: FaultRate, ranks: int, *, continuous: bool) -> tuple[int, str | None]:
    """Return the new interval in steps and the reason for it, or `steps` and None if it is unchanged."""
    between_s = between_faults_s(rate, ranks)
    wanted_s = cost.durable_s if continuous else best_interval_s(cost, between_s)
    wanted = math.ceil(wanted_s / cost.step_s)
    risk = "" if continuous else _risk(cost, rate, between_s)
    return _approach(steps, wanted, cost, risk)


def _risk(cost: Cost, rate: FaultRate, between_s: float, *, fault: str = "a fault") -> str:
    why = f", a checkpoint costs {_time(cost.held_s)} of training, {fault}"
    if rate.faults:
        return f"{why} occurs every {_time(between_s)} ({rate.faults} so far)"
    return f"{why} is assumed every {_time(between_s)} (none so far)"


def _approach(steps: int, wanted: int, cost: Cost, risk: str) -> tuple[int, str | None]:
    least = cost.least_steps
    most = max(steps * GROWTH, FIRST_STEPS)
    if cost.is_inherited:
        most = wanted
    new = max(min(wanted, most), least)
    # An interval at which the writes do not keep up is changed however small the difference is.
    if least <= steps and abs(new - steps) <= TOLERANCE * steps:
        return steps, None
    why = f"a checkpoint is written in {_time(cost.durable_s)}"
    if cost.replication_s:
        why += f" and replicated within another {_time(cost.replication_s)}"
    return new, f"{why}, a step takes {_time(cost.step_s)}{risk}"


def next_local_intervals(
    steps: int, cost: Cost, copy_s: float | None, rate: FaultRate, ranks: int
) -> tuple[LocalIntervals, str | None]:
    """Like `next_interval`, for the local tier. See `best_local_intervals` for `copy_s`."""
    rate = rate.without_rescued()
    between_s = between_faults_s(rate, ranks)
    cycle_s = max(between_s, cost.step_s)
    memory_loss_share = (rate.memory_losses + 1) / (rate.faults + ASSUMED_FAULTS)
    best = best_local_intervals(cost, copy_s, cycle_s, memory_loss_share)
    risk = _risk(cost, rate, between_s, fault="a fault without a rescue")
    written, why = _approach(steps, best.written, cost, risk)
    if copy_s is None:
        return LocalIntervals(written, written), why
    # The copies divide the interval of the writes evenly, because one just before a write would protect little.
    copies = max(round(written / min(best.staged, _nearly_free_steps(copy_s, cost.step_s))), 1)
    staged = math.ceil(written / copies)
    if why and staged < written:
        why += f"; the interval of standby checkpoints is {staged}"
    return LocalIntervals(written, staged), why


def best_local_intervals(cost: Cost, copy_s: float | None, cycle_s: float, memory_loss_share: float) -> LocalIntervals:
    """Return the intervals that keep every step, unless a fixed interval is better. Then return the best ones.

    Args:
        copy_s: The part of `cost.held_s` that a standby checkpoint costs too; None if there can be none.
        cycle_s: The mean time from one fault to the next.
        memory_loss_share: The share of the faults that only a written checkpoint survives. Above 0 and below 1.
    """
    step_s = cost.step_s
    write_s = cost.held_s - (copy_s or 0.0)
    written_cycle_s = cycle_s / memory_loss_share
    staged_cycle_s = cycle_s / (1 - memory_loss_share)

    def lost_share(intervals: LocalIntervals) -> float:
        by_writes = _lost_share(intervals.written, write_s, step_s, written_cycle_s)
        return by_writes + _lost_share(intervals.staged, copy_s or 0.0, step_s, staged_cycle_s)

    steps = max(_best_steps(cost.held_s, step_s, cycle_s), cost.least_steps)
    fixed = LocalIntervals(steps, steps)
    choices = [fixed, LocalIntervals(cost.least_steps, cost.least_steps)]
    if copy_s is not None:
        written = max(_best_steps(write_s, step_s, written_cycle_s), cost.least_steps)
        for staged in (1, _best_steps(copy_s, step_s, staged_cycle_s)):
            # A written step is staged too, so its interval is a multiple of the other.
            choices.append(LocalIntervals(math.ceil(written / staged) * staged, staged))
    choices.sort(key=lost_share)
    allowed = lost_share(fixed) + NEARLY_FREE
    keep_every_step = [choice for choice in choices if choice.staged == 1 and lost_share(choice) <= allowed]
    return (keep_every_step or choices)[0]


def standby_steps(stall_s: float, step_s: float, rate: FaultRate, ranks: int) -> int:
    """Return the interval of standby checkpoints that each hold up the training for `stall_s` seconds.

    They get the share NEARLY_FREE of the time, and more if the expected faults make that pay. That share already
    limits the loss of a small job, so EXTRAPOLATION does not apply.
    """
    between_s = max(RANK_FAULT_S / ranks, rate.worked_s)
    if rate.faults:
        between_s = rate.worked_s / rate.faults
    # All faults show the rate, but only some need a standby checkpoint. The next one is assumed to be among them.
    share = max((rate.needing + 1) / (rate.faults + 1), LEAST_STANDBY_SHARE)
    cycle_s = max(between_s / share, step_s)
    return min(_nearly_free_steps(stall_s, step_s), _best_steps(stall_s, step_s, cycle_s))


def _nearly_free_steps(stall_s: float, step_s: float) -> int:
    return max(math.ceil(stall_s / (NEARLY_FREE * step_s)), 1)


def _lost_share(steps: int, cost_s: float, step_s: float, cycle_s: float) -> float:
    """Return the share of the time that goes into checkpoints every `steps` steps, and into repeated finished steps."""
    return cost_s / (steps * step_s) + (steps - 1) * step_s / (2 * cycle_s)


def _best_steps(cost_s: float, step_s: float, cycle_s: float) -> int:
    """Return the interval with the least `_lost_share`."""
    below = max(int(math.sqrt(2 * cycle_s * cost_s) / step_s), 1)
    return min(below, below + 1, key=lambda steps: _lost_share(steps, cost_s, step_s, cycle_s))


def _time(seconds: float) -> str:
    if seconds < 0.1:
        return f"{1000 * seconds:.2g} ms"
    return lasting(seconds) if seconds < 3 * DAY_S else f"{seconds / DAY_S:.0f} days"
