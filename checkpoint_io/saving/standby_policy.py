"""Decides whether a training keeps standby checkpoints, and which interval they follow. No IO.

Read `choose_interval` first. Its `Facts` are the same on all ranks, so all ranks get the same answer.
"""

from dataclasses import dataclass
from typing import Literal, NamedTuple


@dataclass(frozen=True)
class Every:
    """A fixed number of steps, or `auto` for the interval that the ranks derive from their measurements."""

    steps: int | Literal["auto"]


@dataclass(frozen=True)
class AsLocalTierWishes:
    """The local tier's automatic interval chooses the steps between its own writes (`cadence.py`)."""


@dataclass(frozen=True)
class Off:
    """There are no standby checkpoints. `reason` is shown to the user, and names the fix."""

    reason: str


Interval = Every | AsLocalTierWishes | Off
AUTO = Every("auto")


class Facts(NamedTuple):
    """What the decision depends on.

    setting: the value of `standby_interval`, which is None for `off`.
    is_requested: the user has set that value, so it is not just the default.
    has_group: the ranks have a process group in which they can agree on a step.
    harm: how standby checkpoints could change the result or hold up the job, if they could.
    allows_rescues: neither the settings nor the script have turned rescues off.
    saves_periodically: the job has regular checkpoints.
    keeps_failing: the latest copies to host memory have all been incomplete.
    has_local_wish: the local tier's automatic interval asks for standby checkpoints between its writes.
    """

    setting: int | Literal["auto"] | None = "auto"
    is_requested: bool = False
    has_group: bool = True
    harm: str | None = None
    allows_rescues: bool = True
    saves_periodically: bool = True
    keeps_failing: bool = False
    has_local_wish: bool = False


def choose_interval(facts: Facts) -> Interval:
    """Return the interval of the standby checkpoints, or the reason why there are none."""
    if facts.setting is None:
        return Off("standby_interval is off")
    if facts.setting != "auto":
        return Every(facts.setting)
    if not facts.has_group:
        return Off("the ranks have no common process group; set standby_interval to a number of steps")
    if facts.harm is not None and not facts.is_requested:
        return Off(f"{facts.harm}; to keep them anyway, set standby_interval = auto")
    if facts.has_local_wish and not facts.keeps_failing:
        return AsLocalTierWishes()
    if facts.is_requested:
        return AUTO
    if not facts.allows_rescues:
        return Off("rescues are turned off; set standby_interval = auto")
    if not facts.saves_periodically:
        return Off("the job has no save_interval; set one, or standby_interval = auto")
    return AUTO


def can_replace_writes(facts: Facts) -> bool:
    """Return whether the local tier may write less often, because it would get standby checkpoints in between."""
    if facts.keeps_failing:
        return False
    return not isinstance(choose_interval(facts._replace(has_local_wish=True)), Off)
