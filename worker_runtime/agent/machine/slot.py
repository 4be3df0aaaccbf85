"""What an agent knows of one of its slots, beyond what it tells the controller."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from ....protocol.checkpoints import SaveId
from ....protocol.messages.agent_rank import HoldSteps, Recovering, StopAt
from ....protocol.messages.controller_agent import ExitRecord, SlotState, Stage
from ....protocol.names import NO_ROUND, Slot
from .actions import Action, KillProcess

SLOW_S = 1.0
"""A phase of the way back to the gate that takes longer is logged."""


@dataclass(slots=True)
class Lingering:
    """A process outside of its function: its script goes on, or its interpreter exits."""

    since: float
    """When that began."""
    remind_at: float
    """When the log names the process next."""
    code: int | None = None
    """The exit code of an interpreter that exits, as far as the process knows it; None while the script goes on."""
    where: str = ""
    """Where the main thread was when the process said it last."""
    overdue: bool = False
    """The process was killed because its exit took too long."""

    @property
    def exits(self) -> bool:
        return self.code is not None


@dataclass(slots=True)
class LocalSlot:
    """A slot and its process. All times are on the agent's clock."""

    state: SlotState
    """What the controller is told."""
    entering: int | None = None
    """The round that the process was told to enter, until it has."""
    interrupted: int = NO_ROUND
    """The last round that it was told to leave,"""
    interrupted_at: float = 0.0
    """and when."""
    hangs_since: float = 0.0
    """When it was found to hang last."""
    covered: bool = False
    """Whether the rank was waiting for another rank's long work at the last sample; see `long_work.py`."""
    waited_until: float = 0.0
    """When the rank last waited for another rank's long work. Its timeouts count from then."""
    returned_at: float = 0.0
    """When the rank was first seen to have returned from the function in this round; 0 before that."""
    held: HoldSteps | None = None
    stop_at: StopAt | None = None
    """The last message of each of these kinds that the process was sent."""
    stopped: int = NO_ROUND
    """The last round in which an unmodified script was sent SIGTERM for an orderly stop."""
    located: int = NO_ROUND
    """The last round in which it was to be located."""
    stacks: str = ""
    """The stacks that were found then."""
    cancelled: tuple[SaveId, ...] = ()
    """Saves of its round that it was told to give up."""
    finish_told: bool = False
    """It was told that the job is over."""
    killing: str = ""
    """Why it is being killed; empty if it is not."""
    stuck: bool = False
    """It does not die: the kernel holds it (a driver, a dead file server)."""
    spawned: float = 0.0
    """When it was started."""
    look_at: float | None = None
    """When its progress is judged next; None while it is not judged."""
    lingers: Lingering | None = None
    """Set while it is outside of any function."""

    recovering: Recovering | None = None
    """The step of an in-process recovery that it is in; see `recovery.py`."""
    recovering_since: float = 0.0
    rounds: int = 0
    """How many rounds it has entered."""

    left: ExitRecord | None = None
    """How the process of a plain program ended that was done, or asked to stop."""

    @classmethod
    def new(cls, slot: Slot, index: int, generation: int, now: float, *, plain: bool = False) -> "LocalSlot":
        return cls(SlotState(slot, index, generation, Stage.STARTING, plain=plain), spawned=now)

    @property
    def slot(self) -> Slot:
        return self.state.slot

    @property
    def generation(self) -> int:
        return self.state.generation

    @property
    def stage(self) -> Stage:
        return self.state.stage

    @property
    def alive(self) -> bool:
        return self.state.stage not in (Stage.DYING, Stage.GONE)

    def change(self, **fields: Any) -> None:
        """Change these fields of `state`."""
        self.state = msgspec.structs.replace(self.state, change=self.state.change + 1, **fields)

    def kill(self, why: str, *, hangs: bool = True, tells: bool = True, grace_s: float | None = None) -> list[Action]:
        """Have the process killed, unless it is being killed already.

        hangs: if it is in its function, for being so.
        tells: the log says so.
        grace_s: see `KillProcess`.
        """
        if self.killing:
            return []
        self.killing = why
        self.look_at = None
        inside = self.stage in (Stage.RUNNING, Stage.RETURNED)
        return [KillProcess(self.slot, self.generation, why, tells=tells, hangs=hangs and inside, grace_s=grace_s)]


def slow_phases(timings: Mapping[str, float]) -> str:
    """The phases of the way back to the gate that took at least SLOW_S, in words; empty if none did."""
    return ", ".join(f"{phase} {seconds:.1f} s" for phase, seconds in timings.items() if seconds >= SLOW_S)
