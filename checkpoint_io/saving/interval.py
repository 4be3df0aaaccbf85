"""Computes the checkpoint interval of a tier for which it is auto or continuous. No IO.

Auto uses Saxena's interval (arXiv 2410.18124), `Tc = Ts + sqrt(2 (Tf + Tr) Ts + Ts^2)`, which maximizes the useful
fraction of time, (1 - Ts / Tc) Tf / (Tf + Tr + Tc / 2). Tf is the time between faults, Tr the recovery time, and Ts the
training time that a checkpoint costs. Checkpoints are written in the background, so Ts is the staging copy plus the
slowdown of steps during the write. The time until a checkpoint is durable is lost at every fault regardless of the
interval; it only sets the minimum interval.
"""

import math
from dataclasses import dataclass

from ...protocol.checkpoints import FaultRate
from ...protocol.host.text import lasting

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
NEARLY_FREE = 0.01
"""Every step is saved locally if that loses at most this share of the time more than the best interval does."""
MEMORY_LOSS_SHARE = 0.25
"""The assumed share of faults that a standby checkpoint does not survive, because they take a whole node."""


@dataclass(frozen=True, slots=True)
class Cost:
    """Measured times, in seconds.

    step_s: the mean step time.
    held_s: the training time that one checkpoint costs.
    durable_s: the time from the call of `save` until the checkpoint is durable.
    """

    step_s: float
    held_s: float
    durable_s: float


def between_faults_s(rate: FaultRate, ranks: int) -> float:
    """Return the job's mean time between failures. Before the first fault, use the typical value for this many ranks,
    but at least the job's run time and at most EXTRAPOLATION times that."""
    if rate.faults:
        return rate.worked_s / rate.faults
    return min(max(RANK_FAULT_S / ranks, rate.worked_s), EXTRAPOLATION * rate.worked_s)


def best_interval_s(cost: Cost, between_s: float, recovery_s: float) -> float:
    held_s = cost.held_s
    return max(held_s + math.sqrt(2 * (between_s + recovery_s) * held_s + held_s**2), cost.durable_s)


def next_interval(steps: int, cost: Cost, rate: FaultRate, ranks: int, *, continuous: bool) -> tuple[int, str]:
    """Return the new interval in steps and the reason for it, or `steps` and an empty string if it is unchanged."""
    between_s = between_faults_s(rate, ranks)
    wanted_s = cost.durable_s if continuous else best_interval_s(cost, between_s, rate.recovery_s)
    return _approach(steps, math.ceil(wanted_s / cost.step_s), cost, "" if continuous else _risk(cost, rate, between_s))


def _risk(cost: Cost, rate: FaultRate, between_s: float) -> str:
    why = f", a checkpoint costs {_time(cost.held_s)} of training, a fault"
    return (
        f"{why} {'occurs' if rate.faults else 'is assumed'} every {_time(between_s)} ({rate.faults or 'none'} so far)"
    )


def _approach(steps: int, wanted: int, cost: Cost, risk: str) -> tuple[int, str]:
    least = max(math.ceil(cost.durable_s / cost.step_s), 1)
    new = max(min(wanted, steps * GROWTH), least)
    if least <= steps and abs(new - steps) <= TOLERANCE * steps:
        return steps, ""
    return new, f"a checkpoint is durable after {_time(cost.durable_s)}, a step takes {_time(cost.step_s)}{risk}"


def next_local_interval(steps: int, cost: Cost, rate: FaultRate, ranks: int) -> tuple[int, str]:
    """Like `next_interval`, but choose every step if that is nearly as good, because it bounds the loss at a fault."""
    between_s = between_faults_s(rate, ranks)
    best, lost_share = _best_steps(cost, between_s + rate.recovery_s)
    allowed = NEARLY_FREE * (1 + TOLERANCE if steps == 1 else 1)
    is_free = cost.durable_s <= cost.step_s and cost.held_s / cost.step_s - lost_share <= allowed
    return _approach(steps, 1 if is_free else best, cost, _risk(cost, rate, between_s))


def standby_interval(
    steps: int, cost: Cost, stall_s: float, rate: FaultRate, ranks: int, *, is_in_use: bool
) -> tuple[int, str] | None:
    """Like `next_local_interval`, if the other steps are staged in `stall_s` seconds each. None if that is worse."""
    between_s = between_faults_s(rate, ranks)
    cycle_s = between_s + rate.recovery_s
    least = math.ceil(cost.durable_s / cost.step_s)
    wanted, lost_share = _best_steps(cost, cycle_s / MEMORY_LOSS_SHARE, least)
    lost_share += stall_s / cost.step_s * (1 - 1 / wanted)
    if lost_share - _best_steps(cost, cycle_s, least)[1] > NEARLY_FREE * (1 + TOLERANCE if is_in_use else 1):
        return None
    risk = f"{_risk(cost, rate, between_s)}; the other steps stay in memory for {_time(stall_s)} each"
    return _approach(steps, wanted, cost, risk)


def _best_steps(cost: Cost, cycle_s: float, least: int = 1) -> tuple[int, float]:
    """Return the best interval with a fault every `cycle_s` seconds, and the share of the time that it loses."""
    cycle_s = max(cycle_s, cost.step_s)
    steps = max(int(math.sqrt(2 * cycle_s * cost.held_s) / cost.step_s), least, 1)
    return steps, cost.held_s / (steps * cost.step_s) + (steps - 1) * cost.step_s / (2 * cycle_s)


def _time(seconds: float) -> str:
    if seconds < 0.1:
        return f"{1000 * seconds:.2g} ms"
    return lasting(seconds) if seconds < 3 * DAY_S else f"{seconds / DAY_S:.0f} days"
