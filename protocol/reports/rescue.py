"""The messages of a *rescue*: the checkpoint of the last finished step that surviving ranks save after a fault.

Each survivor sends a `RescueOffer` and waits. When the controller has all offers, it sends one `RescueOrder` to all.
After its write, a survivor offers the step again, until an order has nothing to write.
"""

from math import inf

import msgspec

from ..checkpoints import Tier


class CanRescue(msgspec.Struct, frozen=True, tag="can_rescue"):
    """The trainer marks its optimizer updates in `round`. Rank 0 sends this at its first update."""

    round: int


class AskRescuable(msgspec.Struct, frozen=True, tag="ask_rescuable"):
    """A stop is running out of time: send `Rescuable` now, and whenever the answer changes in `round`."""

    round: int


class Rescuable(msgspec.Struct, frozen=True, tag="rescuable"):
    """The finished step that a rank could save if it were interrupted now; -1 if there is none."""

    round: int
    step: int


def answer_time_s(lead_s: float) -> float:
    """Return how long the controller and the ranks wait for each other after `AskRescuable`; see `Settings.lead_s`."""
    return min(lead_s / 10, 10.0)


class RescueOffer(msgspec.Struct, frozen=True, tag="rescue_offer", omit_defaults=True):
    """What one rank can save after a fault in `round`.

    step: The step of the rank's last finished update, or -1.
    next_step: The step whose gradients are complete and whose update the rank can still run, or -1.
    backups: The (rank, step) of each data-parallel replica's per-rank state that this rank holds.
    saving: The trainer has called `save` for `step`.
    refusal: Why the state must not be saved, as a phrase that follows "rank N"; empty if it may be.
    staging_bytes: The size of the staging buffer that has the step or can take it; 0 if there is none.
    has_chunks: The rank writes parts of DTensors, so the shard of a dead replica is as large as its own.
    writing: The tiers to which the rank is still writing the trainer's checkpoint of `step`.
    attempt: The number of the order that the rank waits for, from 0.
    senders: The replicas that send their per-rank state to this rank.
    has_nan: The refusal is due to NaN in the training state, so the rank also drops its standby checkpoints.
    """

    round: int
    step: int = -1
    next_step: int = -1
    backups: tuple[tuple[int, int], ...] = msgspec.field(default=(), name="capsules")
    saving: bool = False
    refusal: str = ""
    staging_bytes: int = 0
    has_chunks: bool = False
    writing: tuple[Tier, ...] = ()
    attempt: int = 0
    senders: tuple[int, ...] = ()
    has_nan: bool = False


class RescueOrder(msgspec.Struct, frozen=True, tag="rescue_order", omit_defaults=True):
    """The controller's decision on the offers of `round`.

    step: The step to save; -1 to save nothing.
    tiers: Where to write the shards, in order; empty if nothing is left to write.
    absent: The ranks that write no shard themselves.
    stand_ins: Pairs of an absent rank and the replica that writes its shard.
    joins: The trainer or an earlier attempt has begun the checkpoint, and only its missing shards are written.
    limit_s: How long writing may make no progress.
    total_s: How long writing may take in all.
    stages: The ranks leave their shards with their writer processes, and do not wait for the disk.
    starts_over: With `joins`, the tier has no shard of the checkpoint, whatever a rank has written there before.
    attempt: The number of the order within the round, from 0.
    is_saved: Nothing is left to write because the last finished step is saved, so no standby checkpoint is needed.
    """

    round: int
    step: int = -1
    tiers: tuple[Tier, ...] = ()
    absent: tuple[int, ...] = ()
    stand_ins: tuple[tuple[int, int], ...] = ()
    joins: bool = False
    limit_s: float = 0.0
    total_s: float = inf
    stages: bool = False
    starts_over: bool = False
    attempt: int = 0
    is_saved: bool = False

    @property
    def fills_gaps(self) -> bool:
        """Whether other shards exist. It is unknown which tensors they have, so a new shard cannot refer to them."""
        return self.joins and not self.starts_over
