"""Faults on purpose: what a chaos plan says, and what a job is told of it.

`perdure chaos PLAN.toml` draws whatever the plan leaves to chance from the plan's seed, and gives the job a list of
`PlannedFault`s. The job's controller keeps it in its journal, decides when each one is due, and has it carried out by
the process that can: the agent, the rank or itself.
"""

from enum import Enum

import msgspec


class ChaosKind(str, Enum):
    """What can be done to a job. The value is what a plan says."""

    EXCEPTION = "exception"
    """The training function raises an error."""
    EXIT = "exit"
    """A rank leaves with code 3."""
    SIGKILL = "sigkill"
    SIGSTOP = "sigstop"
    """A rank stands still, all of its threads."""
    GIL_HELD = "gil_held"
    """The main thread waits in C for ever and does not give the interpreter to other threads."""
    ENDLESS_LOOP = "endless_loop"
    """The main thread runs Python for ever and gets nowhere."""
    SLOW_RANK = "slow_rank"
    """A rank runs only a fifth of the time, for a while."""
    WRONG_RESULT = "wrong_result"
    """One bit of one parameter of the model flips, as in broken memory."""
    WRONG_VALUE = "wrong_value"
    """A step gives another value to one of its checks."""
    WRONG_PARAMETER = "wrong_parameter"
    """A step computes with one value of a parameter that is wrong."""
    WRONG_GRADIENTS = "wrong_gradients"
    """What a rank adds to the gradients of a step is wrong."""
    NODE_LOSS = "node_loss"
    """All processes of one node are dead at once, its agents among them."""
    NETWORK_CUT = "network_cut"
    """An agent has no connection to the controller for a while."""
    CONTROLLER_LOSS = "controller_loss"
    """The controller is killed."""
    DISK_FULL = "disk_full"
    """The kernel refuses what a rank's writer writes, for a while."""
    DISK_FROZEN = "disk_frozen"
    """A rank's writer stands still, as one does that waits for its disk, for a while."""
    BIT_FLIP = "bit_flip"
    """One bit of the newest shard that a node can find flips on the disk."""


LASTING = frozenset(
    {
        ChaosKind.SLOW_RANK,
        ChaosKind.NETWORK_CUT,
        ChaosKind.DISK_FULL,
        ChaosKind.DISK_FROZEN,
    }
)
"""Kinds that are over after a while."""

HARMLESS = LASTING | {ChaosKind.WRONG_RESULT, ChaosKind.CONTROLLER_LOSS, ChaosKind.BIT_FLIP}
"""Kinds that need not end a round."""

OF_SAVES = frozenset({ChaosKind.DISK_FULL, ChaosKind.DISK_FROZEN, ChaosKind.BIT_FLIP})
"""Kinds for jobs that save."""

OF_NODES = frozenset({ChaosKind.NODE_LOSS, ChaosKind.NETWORK_CUT, ChaosKind.BIT_FLIP})
"""Kinds that strike a node; all others but CONTROLLER_LOSS strike a rank."""

OF_STEPS = frozenset({ChaosKind.WRONG_VALUE, ChaosKind.WRONG_PARAMETER, ChaosKind.WRONG_GRADIENTS})
"""Kinds that make one step of one rank wrong, which the rank is told before it comes to that step."""

IN_THE_TRAINER = OF_STEPS | frozenset(
    {
        ChaosKind.EXCEPTION,
        ChaosKind.EXIT,
        ChaosKind.GIL_HELD,
        ChaosKind.ENDLESS_LOOP,
        ChaosKind.WRONG_RESULT,
    }
)
"""Kinds that the main thread of a rank does to itself."""


class Change(str, Enum):
    """What becomes of a value. A number in its place multiplies it."""

    NAN = "nan"
    SIGN = "sign"
    """It gets the other sign."""
    BIT = "bit"
    """The highest bit of its exponent flips."""
    BITS = "bits"
    """About half of its bits flip."""


class Recurrence(str, Enum):
    """When a step is wrong again; named by the verdict to which the job is to come."""

    TRANSIENT = "transient"
    """Never."""
    PERSISTENT = "persistent"
    """Each time that the same device computes it, in later rounds as well."""
    CORRECT = "correct"
    """Each time, on any device."""


class PlannedFault(msgspec.Struct, frozen=True, omit_defaults=True):
    """One fault of a plan. It strikes once, unless `verdict` says more.

    number: in its plan, from 1.
    step: it is due when a rank has reached this step; -1: when all ranks have run for `after_s` seconds since the plan
        was accepted, without the time between rounds.
    rank: whom it strikes, or whose node; -1: `draw` decides.
    draw: a random number, from which follows whatever else is left to chance.
    lasts_s: how long, where `kind` is one of LASTING.

    Where `kind` is one of OF_STEPS, `step` itself is struck:
    check: whose value is wrong, for WRONG_VALUE.
    change: what becomes of the value, the parameter or the gradients.
    device: which one it has struck; empty until then.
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
        """Whom it strikes in a round of so many ranks."""
        return self.rank if self.rank >= 0 else self.draw % world_size


class StepStruck(msgspec.Struct, frozen=True, tag="step_struck", omit_defaults=True):
    """A rank says what became of a fault of its steps.

    number: of the fault.
    device: which one was to compute the step.
    missed: why nothing was changed; empty if something was.
    """

    number: int
    device: str = ""
    missed: str = ""


class ChaosPlan(msgspec.Struct, frozen=True, tag="chaos"):
    """Sent to the controller by `perdure chaos`, until it is answered.

    name: another one for each plan, so that the same one is never taken twice.
    """

    name: str
    faults: tuple[PlannedFault, ...]
