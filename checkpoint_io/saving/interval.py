"""How far apart saves are, where the job finds that out itself (`save_interval` is auto or continuous). Pure.

Auto is Saxena's interval (arXiv 2410.18124), `Tc = Ts + sqrt(2 (Tf + Tr) Ts + Ts^2)`, at which the share of time that
counts, (1 - Ts / Tc) Tf / (Tf + Tr + Tc / 2), is the greatest. Ts is what a save costs the training. Saves are written
while it goes on, so that is not the time until one is durable but the copy, and by how much steps are slower
meanwhile. The time until a save is durable is lost at each fault whatever the interval is; it is the least interval.
"""

import math
from dataclasses import dataclass

from ...protocol.checkpoints import FaultRate
from ...protocol.host.text import lasting

DAY_S = 86_400.0
RANK_FAULT_S = 1000 * DAY_S
"""How long one rank runs until it fails, as long as a job has seen no fault: about half of what clusters of GPUs have
published."""
FIRST_STEPS = 10
"""Until the first save of a round, of which nothing is known yet on all ranks."""
GROWTH = 2
"""An interval becomes longer by this factor at most: one bad measurement must not put the next save off for hours."""
TOLERANCE = 0.25
"""The best interval is a flat one: what differs by less is not worth a change."""


@dataclass(frozen=True, slots=True)
class Cost:
    """What was measured, in seconds.

    step_s: from one step to the next, on average.
    held_s: what one save costs the training.
    durable_s: from the call of `save` until it is durable.
    """

    step_s: float
    held_s: float
    durable_s: float


def between_faults_s(rate: FaultRate, ranks: int) -> float:
    """The mean time between failures of a job. Without any, it is as long as is usual for so many ranks, or as long as
    the job has run if that is longer."""
    return rate.worked_s / rate.faults if rate.faults else max(RANK_FAULT_S / ranks, rate.worked_s)


def best_interval_s(cost: Cost, between_s: float, recovery_s: float) -> float:
    held_s = cost.held_s
    return max(held_s + math.sqrt(2 * (between_s + recovery_s) * held_s + held_s**2), cost.durable_s)


def next_interval(steps: int, cost: Cost, rate: FaultRate, ranks: int, *, continuous: bool) -> tuple[int, str]:
    """How many steps the next save comes after the last one, and why not `steps` of them, as before; empty if it is
    so many."""
    between_s = between_faults_s(rate, ranks)
    wanted_s = cost.durable_s if continuous else best_interval_s(cost, between_s, rate.recovery_s)
    least, wanted = (max(math.ceil(seconds / cost.step_s), 1) for seconds in (cost.durable_s, wanted_s))
    new = max(min(wanted, steps * GROWTH), least)
    if least <= steps and abs(new - steps) <= TOLERANCE * steps:
        return steps, ""
    why = f"a checkpoint is durable after {_time(cost.durable_s)}, a step takes {_time(cost.step_s)}"
    if not continuous:
        why += f", a checkpoint costs {_time(cost.held_s)} of training, a fault occurs every {_time(between_s)}"
        why += f" ({rate.faults or 'none'} so far)"
    return new, why


def _time(seconds: float) -> str:
    if seconds < 0.1:
        return f"{1000 * seconds:.2g} ms"
    return lasting(seconds) if seconds < 3 * DAY_S else f"{seconds / DAY_S:.0f} days"
