"""The types and messages of fault injection.

`perdure chaos PLAN.toml` makes the plan's random choices from its seed and sends the job a list of `PlannedFault`s. The
controller records the list in its journal and decides when each fault is due. The agent, the rank or the controller
itself then injects it.
"""

from enum import Enum

import msgspec


class ChaosKind(str, Enum):
    """A kind of fault that can be injected. The values are the names used in chaos plans."""

    EXCEPTION = "exception"
    """The training function raises an error."""
    EXIT = "exit"
    """A rank exits with code 3."""
    SIGKILL = "sigkill"
    SIGSTOP = "sigstop"
    """All threads of a rank are suspended."""
    GIL_HELD = "gil_held"
    """The main thread blocks forever in C code while holding the GIL."""
    ENDLESS_LOOP = "endless_loop"
    """The main thread runs a Python loop forever, without progress."""
    SLOW_RANK = "slow_rank"
    """A rank temporarily runs only a fifth of the time."""
    WRONG_RESULT = "wrong_result"
    """One bit of a model parameter flips, as with faulty memory."""
    WRONG_VALUE = "wrong_value"
    """A step passes a corrupted value to one of its checks."""
    WRONG_PARAMETER = "wrong_parameter"
    """A step computes with one corrupted parameter element."""
    WRONG_GRADIENTS = "wrong_gradients"
    """A rank's contribution to a step's gradients is corrupted."""
    NODE_LOSS = "node_loss"
    """All processes of one node, including its agents, are killed at once."""
    NETWORK_CUT = "network_cut"
    """An agent is temporarily disconnected from the controller."""
    CONTROLLER_LOSS = "controller_loss"
    """The controller is killed."""
    DISK_FULL = "disk_full"
    """Writes of a rank's checkpoint writer temporarily fail."""
    DISK_FROZEN = "disk_frozen"
    """A rank's checkpoint writer is temporarily suspended, as if its disk hung."""
    BIT_FLIP = "bit_flip"
    """One bit flips on disk in the newest shard that a node can find."""


LASTING = frozenset(
    {
        ChaosKind.SLOW_RANK,
        ChaosKind.NETWORK_CUT,
        ChaosKind.DISK_FULL,
        ChaosKind.DISK_FROZEN,
    }
)
"""Kinds that end by themselves after a duration."""

HARMLESS = LASTING | {ChaosKind.WRONG_RESULT, ChaosKind.CONTROLLER_LOSS, ChaosKind.BIT_FLIP}
"""Kinds that do not necessarily end a round."""

CHECKPOINT_FAULTS = frozenset({ChaosKind.DISK_FULL, ChaosKind.DISK_FROZEN, ChaosKind.BIT_FLIP})
"""Kinds that apply only to jobs with checkpoints."""

NODE_FAULTS = frozenset({ChaosKind.NODE_LOSS, ChaosKind.NETWORK_CUT, ChaosKind.BIT_FLIP})
"""Kinds that target a node. All others except CONTROLLER_LOSS target a rank."""

STEP_FAULTS = frozenset({ChaosKind.WRONG_VALUE, ChaosKind.WRONG_PARAMETER, ChaosKind.WRONG_GRADIENTS})
"""Kinds that corrupt one step of one rank. The rank receives them before it reaches that step."""

TRAINER_FAULTS = STEP_FAULTS | frozenset(
    {
        ChaosKind.EXCEPTION,
        ChaosKind.EXIT,
        ChaosKind.GIL_HELD,
        ChaosKind.ENDLESS_LOOP,
        ChaosKind.WRONG_RESULT,
    }
)
"""Kinds that a rank injects itself, in its main thread."""


class Change(str, Enum):
    """How an injected fault corrupts a value. A chaos plan may instead give a number to multiply the value by."""

    NAN = "nan"
    SIGN = "sign"
    """The sign is inverted."""
    BIT = "bit"
    """The highest exponent bit flips."""
    BITS = "bits"
    """About half of the bits flip."""


class Recurrence(str, Enum):
    """When an injected corruption recurs if its step is rerun. Each value is the diagnosis the job should reach."""

    TRANSIENT = "transient"
    """The corruption never recurs."""
    PERSISTENT = "persistent"
    """The corruption recurs on the same device, also in later rounds."""
    CORRECT = "correct"
    """The corruption recurs on every device."""


class PlannedFault(msgspec.Struct, frozen=True, omit_defaults=True):
    """One fault of a chaos plan. It is injected once, unless `verdict` makes it recur.

    number: The position in the plan, from 1.
    step: The fault is due when a rank reaches this step. With -1, it is due once all ranks have run for `after_s`
        seconds since the plan was accepted, not counting the time between rounds.
    rank: The target rank, or a rank on the target node. With -1, `draw` selects it.
    draw: A random number from which all remaining random choices are derived.
    lasts_s: The duration, for kinds in LASTING.

    Kinds in STEP_FAULTS corrupt exactly `step`, and also use:
    check: The name of the check whose value is corrupted, for WRONG_VALUE.
    change: How the value, parameter or gradients are corrupted.
    device: The device on which the fault was first injected; empty until then.
    """

    number: int
    kind: ChaosKind
    step: int = -1
    after_s: float = 0.0
    rank: int = -1
    draw: int = 0
    lasts_s: float = 0.0
    check: str = ""
    change: Change | float = Change.NAN
    verdict: Recurrence = Recurrence.TRANSIENT
    device: str = ""

    def rank_in(self, world_size: int) -> int:
        """Return the rank that this fault is injected into, in a round of `world_size` ranks."""
        return self.rank if self.rank >= 0 else self.draw % world_size


class StepFaultReport(msgspec.Struct, frozen=True, tag="step_struck", omit_defaults=True):
    """A rank's report on injecting a fault into one of its steps.

    number: The fault's number in the plan.
    device: The device that computes the step.
    missed: The reason why nothing was corrupted; empty on success.
    """

    number: int
    device: str = ""
    missed: str = ""


class ChaosPlan(msgspec.Struct, frozen=True, tag="chaos"):
    """A list of faults to inject, which `perdure chaos` sends to the controller until it gets a reply.

    name: A unique ID, so that a resent plan is not applied twice.
    """

    name: str
    faults: tuple[PlannedFault, ...]
