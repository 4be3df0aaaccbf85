"""The facts from which the controller derives what a fault would cost (`controller/core/saves/risk/risk.py`)."""

from enum import StrEnum

import msgspec

MOST_PROVISIONAL_STEPS = 60
"""After measuring for this many steps, a round's intervals count as known. That usually needs far fewer."""


class ReplicaReach(StrEnum):
    """Where the least protected rank of a round has a data-parallel replica."""

    NONE = "none"
    SAME_NODE = "same_node"
    OTHER_NODE = "other_node"


class Gap(StrEnum):
    """A reason why a fault loses finished steps. Of several, the log names the first."""

    OWN_CHECKPOINTS = "own_checkpoints"
    """A framework writes the checkpoints, so there are neither rescues nor standby checkpoints."""
    NO_BOUNDARY = "no_boundary"
    """The steps have stopped reaching a step boundary, so no kind of checkpoint is saved."""
    REFUSED = "refused"
    """The ranks have given up rescues."""
    UNMARKED = "unmarked"
    """The updates are not marked."""
    MISSED_STEPS = "missed_steps"
    """Many steps in a row could not have been rescued."""
    CHANGED_STATE = "changed_state"
    """The state changes between a step boundary and the next update."""
    SEVERAL_UPDATES = "several_updates"
    """A step goes on training after its first update."""
    NO_BACKUP = "no_backup"
    """A rank cannot send its small state to its replicas."""
    DIFFERING_ENTRY = "differing_entry"
    """Ranks with equal gradients differ in another tensor."""
    NO_REPLICA = "no_replica"
    """A rank trains tensors that no other rank has."""


class Protection(msgspec.Struct, frozen=True, omit_defaults=True):
    """What is the same on all ranks of a round. Intervals are in steps.

    standby_steps: The interval of standby checkpoints; 0 if there are none.
    durable_steps, local_steps: A tier's interval, if perdure or a framework has chosen it and no setting gives it.
    has_local_tier: False if the trainer ignores the job's local tier.
    is_hand_written: The script calls `save` by itself.
    stride: The most steps between two step boundaries, which is above 1 if a loop accumulates gradients.
    advice: An adapter's remedy for a failed process that loses a whole interval of the durable tier.
    blocking_features: The features whose kernels wait for other ranks outside NCCL's collectives. No abort releases
        such a kernel, so a rank that survives a fault may be unable to save.
    is_provisional: An automatic interval, of a tier or of the standby checkpoints, is still being measured.
    lacks_state: The framework's periodic checkpoints lack a part of the state, so no round resumes from them.
    """

    replicas: ReplicaReach = ReplicaReach.NONE
    standby_steps: int = 0
    durable_steps: int | None = None
    local_steps: int | None = None
    has_local_tier: bool = True
    is_hand_written: bool = False
    stride: int = 1
    advice: str | None = None
    blocking_features: tuple[str, ...] = ()
    is_provisional: bool = False
    lacks_state: bool = False


class RiskReport(msgspec.Struct, frozen=True, tag="risk", omit_defaults=True):
    """All that `rank` knows in `round`. It replaces that rank's earlier report.

    gaps: The cause of each gap, as a clause that follows "because".
    standby_obstacle: Why the rank keeps no standby checkpoints, with the setting that helps.
    protection: Only rank 0 reports this, once it has measured its first steps.
    step_s: The recent time per step.
    """

    round: int
    rank: int
    gaps: dict[Gap, str] = {}
    standby_obstacle: str | None = None
    protection: Protection | None = None
    step_s: float | None = None
