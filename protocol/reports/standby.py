"""What ranks report about their standby checkpoints, and the history from which all automatic intervals follow."""

import msgspec
from msgspec.structs import replace

FAULTS_REMEMBERED = 128
REMEMBERED_S = 30 * 86_400.0
"""Beyond either limit, the past loses half of its weight, because clusters change during a training."""


class StandbyOutlook(msgspec.Struct, frozen=True, omit_defaults=True):
    """How well standby checkpoints protect a training at present.

    steps: Their interval, or 0 if there are none.
    is_measured: False while `auto` is still measuring their cost.
    obstacle: Why there are none, and the setting that helps.
    is_delayed: One that is due has failed or is put off, so the newest one may be older than `steps`.
    is_provisional: A rank has a first figure for their cost, but is still measuring the rest of it.
    """

    steps: int = 0
    is_measured: bool = True
    obstacle: str | None = None
    is_delayed: bool = False
    is_provisional: bool = False


class StandbyCost(msgspec.Struct, frozen=True, tag="standby_cost"):
    """The measurements from which `standby_interval = auto` follows. Rank 0 sends them when they have changed.

    stall_s: How long a standby checkpoint holds up the slowest rank; 0 until that is measured.
    step_s: The duration of a step.
    """

    round: int
    stall_s: float
    step_s: float


class FaultRate(msgspec.Struct, frozen=True, omit_defaults=True):
    """A training's faults, other than the script's own errors.

    worked_s: The total time spent in the training function.
    needing: How many of the faults have had no rescue, and have left the staging buffers usable.
    memory_losses: How many have had no rescue, and have lost those buffers.
    """

    faults: int = 0
    worked_s: float = 0.0
    needing: int = 0
    memory_losses: int = 0

    def without_rescued(self) -> "FaultRate":
        """Return the faults at which a more recent checkpoint would have saved work."""
        return replace(self, faults=self.needing + self.memory_losses)


class StandbyHistory(msgspec.Struct, frozen=True, omit_defaults=True):
    """What all attempts of a training have learned for its automatic intervals. Stored in the training's record.

    world_size: The number of ranks to which `rate` and `cost` apply.
    cost, function: The latest measurement, and its resilient function.
    is_used: The ranks have kept standby checkpoints.
    """

    world_size: int
    rate: FaultRate = msgspec.field(default_factory=FaultRate)
    cost: StandbyCost | None = None
    function: int = 0
    is_used: bool = False

    def for_world(self, world_size: int) -> "StandbyHistory":
        """Convert to another number of ranks, which changes the time between faults and the size of the shards."""
        if world_size in (0, self.world_size):
            return self
        worked_s = self.rate.worked_s * self.world_size / world_size
        return replace(self, world_size=world_size, rate=replace(self.rate, worked_s=worked_s), cost=None)

    def plus(self, added: FaultRate) -> "StandbyHistory":
        past = self.rate
        divisor = 1
        if past.faults >= FAULTS_REMEMBERED or past.worked_s >= REMEMBERED_S:
            divisor = 2
        rate = FaultRate(
            faults=past.faults // divisor + added.faults,
            worked_s=past.worked_s / divisor + added.worked_s,
            needing=past.needing // divisor + added.needing,
            memory_losses=past.memory_losses // divisor + added.memory_losses,
        )
        return replace(self, rate=rate)
