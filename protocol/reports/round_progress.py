"""The progress of a round, which the agents of its first and last node report for goodput and `perdure status`."""

import enum

import msgspec


class RoundProgress(msgspec.Struct, frozen=True, tag="progress", omit_defaults=True):
    """The latest ping of an agent's ranks in `round`. All values are totals, so a lost report does not matter.

    first_step: The step of the round's first ping.
    since_first_s, age_s: The time from the first ping to the latest, and from the latest to this report.
    stride: The steps between the first two pings; 0 until there are two.
    checkpoint_s, late_checkpoint_s: The time that a rank was blocked by checkpoints before and after the latest ping.
    activity: The pause or section other than `step` that a rank is in; empty if none.
    is_last: A rank has left the round, so this may be the round's last report.
    is_count: The ranks do not ping, so `step` is only a count of their `step` sections and heartbeats.
    stalled_s: The time lost in stalls until the latest ping. It falls if a stall turns out to be a lasting slowdown.
    """

    round: int
    step: int
    first_step: int
    since_first_s: float
    age_s: float
    stride: int = 0
    checkpoint_s: float = 0.0
    late_checkpoint_s: float = 0.0
    activity: str = ""
    is_last: bool = False
    is_count: bool = False
    stalled_s: float = 0.0


class RanksStopped(msgspec.Struct, frozen=True, tag="ranks_stopped"):
    """The slots whose running ranks have been stopped by a signal for a while. Repeated until there are none."""

    slots: tuple[str, ...]


class Pass(enum.IntEnum):
    """A part of a step that one pipeline stage runs for one microbatch."""

    FORWARD = 1
    BACKWARD = 2
    OVERLAPPED = 3
    """One microbatch's forward pass together with another's backward pass."""


class LongPass(msgspec.Struct, frozen=True, tag="long_pass"):
    """A pass of the first step of `round` that has lasted for `seconds`. Repeated until it ends.

    stage: The rank's pipeline stage, from 0.
    """

    round: int
    slot: str
    stage: int
    kind: Pass
    seconds: float


class FirstStepTime(msgspec.Struct, frozen=True, tag="first_step_time"):
    """How long the first step of a round has taken on rank 0, without the set-up before it."""

    seconds: float
