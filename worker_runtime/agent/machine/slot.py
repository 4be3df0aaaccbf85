"""The agent's state for one slot, including the parts that are not reported to the controller."""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from msgspec.structs import replace

from ....protocol.checkpoints import SaveId
from ....protocol.faults import ExpiredTimeout, Fault, FaultKind
from ....protocol.log_events.faults import ObservedEvent
from ....protocol.messages.agent_rank import Ready, Recovering, ToRank
from ....protocol.messages.controller_agent import ExitRecord, Report, SlotPhase, SlotState
from ....protocol.messages.log_line import LogLine
from ....protocol.names import NO_ROUND, Slot
from .actions import Action, KillProcess


@dataclass(slots=True)
class PendingExit:
    """A process that is past its resilient function: the script is still running, or the interpreter is exiting."""

    since: float
    """When the process left the function or started to exit."""
    remind_at: float
    code: int | None = None
    """The exit code that an exiting interpreter expects; None while the script is still running."""
    where: str = ""
    """The last reported position of the main thread."""
    is_in_user_code: bool = False
    """See `StillRunning`."""
    overdue: bool = False
    """The process was killed because its exit took too long."""

    @property
    def exits(self) -> bool:
        return self.code is not None


class LateStart(Enum):
    """The state of a slot whose process starts only with its round; see `late_start.py`."""

    VACANT = auto()
    """The slot has no process."""
    PROLOGUE = auto()
    """The process has a rank, and is on its way to the round's resilient function."""
    VACATING = auto()
    """The process is being killed because no round can use it."""


@dataclass(slots=True)
class LocalSlot:
    """A slot and its process. All times are on the agent's clock."""

    state: SlotState
    """The part that is reported to the controller."""

    # The process
    spawned: float = 0.0
    """When the process was started."""
    rounds: int = 0
    """How many rounds the process has entered."""
    began_single_use: bool = False
    """The script's first function has asked for new processes. A later one is reused nevertheless."""
    expects_rank: bool = False
    """Whether the process was started with a rank's variables, and has not been notified that it is a hot spare."""
    rank_variable: int | None = None
    """The value of RANK in the process, RESERVE if that is a hot spare's, or None if it is unknown."""
    is_spare: bool = False
    """Whether the slot has no rank in the latest round, and the process was not started for one in the next."""
    late_start: LateStart | None = None
    """None if the process was started ahead of its round, or has reached that round's function."""
    functions_to_skip: int = 0
    """How many of `state.functions` the process has yet to skip, if it was started with its round."""
    entering: int | None = None
    """The round that the process was ordered to enter; None once it has entered."""
    after_function: PendingExit | None = None
    """Set while the process is past its resilient function."""
    killing: str = ""
    """Why the process is being killed; empty if it is not."""
    kill_timeout: ExpiredTimeout | None = None
    """The timeout that `killing` reports."""
    stuck: bool = False
    """Whether the process cannot be killed because it is blocked in the kernel (a driver, a dead file server)."""

    # What the process was sent, so that `reconcile.py` sends nothing twice
    interrupted: int = NO_ROUND
    """The last round in which the process was interrupted."""
    interrupted_at: float = 0.0
    sent: dict[type, ToRank] = field(default_factory=dict[type, ToRank])
    """The latest order of each type about the process's current round."""
    cancelled: tuple[SaveId, ...] = ()
    """The checkpoints of this round that the process was ordered to cancel."""
    rescued: tuple[int, int] = (NO_ROUND, 0)
    """The round and attempt of the process's last offer of a rescue that has been answered."""
    finish_sent: bool = False
    """Whether the process was notified that the job is over."""

    # Hang detection
    check_at: float | None = None
    """The time of the next hang check; None while the process is not checked."""
    hangs_since: float = 0.0
    """When the process was last found to be hung."""
    covered: bool = False
    """Whether the rank was waiting for another rank's long work at the last sample; see `long_work.py`."""
    has_warned_of_polling: bool = False
    """Whether `long_work.py` has reported that this process extends the other ranks' `soft_timeout`."""
    waited_until: float = 0.0
    """When the rank last waited for another rank's long work. Its timeouts count from then."""
    returned_at: float = 0.0
    """When the rank was first seen to have returned from the function in this round; 0 before that."""
    located: int = NO_ROUND
    """The last round in which the controller asked where the process is blocked."""
    stacks: str = ""
    """The stack traces collected for that request."""

    # In-process recovery
    recovering: Recovering | None = None
    """The current step of the process's in-process recovery; see `recovery.py`."""
    recovering_since: float = 0.0
    inspected_at: float = 0.0
    """When the process's stacks were last requested because it ignored its interrupt; see `held_gil.py`."""
    is_inspected: bool = False
    """Whether that request is unanswered."""

    # An unmodified script
    stopped: int = NO_ROUND
    """The last round in which the script was sent SIGTERM for an orderly stop."""
    left: ExitRecord | None = None
    """The exit status of a script that finished or was asked to stop."""
    unwinding: Fault | None = None
    """The exception after which the script has begun to clean up."""
    is_observed: bool = False
    """Whether the script's observer has reported `unwinding`, even as None."""
    has_called_pretrain: bool = False
    held_ready: Ready | None = None
    """The message with which such a script waits in `pretrain()`, until the controller has ended its round."""

    @classmethod
    def new(cls, slot: Slot, index: int, generation: int, now: float, *, is_unmodified: bool = False) -> "LocalSlot":
        return cls(SlotState(slot, index, generation, SlotPhase.STARTING, plain=is_unmodified), spawned=now)

    @property
    def slot(self) -> Slot:
        return self.state.slot

    @property
    def generation(self) -> int:
        return self.state.generation

    @property
    def phase(self) -> SlotPhase:
        return self.state.phase

    @property
    def is_unmodified(self) -> bool:
        """Whether the slot runs an unmodified script; see `unmodified.py`."""
        return self.state.plain

    @property
    def next_function(self) -> int:
        """The index of the resilient function that the process calls next."""
        return self.state.functions - self.functions_to_skip

    @property
    def alive(self) -> bool:
        return self.state.phase not in (SlotPhase.DYING, SlotPhase.GONE)

    @property
    def is_in_round(self) -> bool:
        """Whether the process has entered the round `state.round`, and has not left it."""
        return self.state.phase in (SlotPhase.RUNNING, SlotPhase.RETURNED)

    @property
    def current_round(self) -> int | None:
        """The round that the process is in or was ordered to enter; None if there is none."""
        if self.entering is not None:
            return self.entering
        if self.is_in_round:
            return self.state.round
        return None

    @property
    def is_at_barrier(self) -> bool:
        """Whether the slot waits at the restart barrier, and was not ordered to enter a round."""
        return self.state.phase is SlotPhase.AT_BARRIER and self.entering is None

    def poses_as_rank(self, world_size: int) -> bool:
        """Whether this is a hot spare whose RANK belongs to another process."""
        return self.is_spare and self.rank_variable in range(world_size)

    def change(self, **fields: Any) -> None:
        """Update fields of `state` and increment its change counter."""
        self.state = replace(self.state, change=self.state.change + 1, **fields)

    def report_change(self, **fields: Any) -> list[Action]:
        """Update fields of `state`, and return the action that reports the new state to the controller."""
        self.change(**fields)
        return [Report((self.state,))]

    def new_fault(self, kind: FaultKind, message: str) -> Fault:
        """Return a fault of the process in its current round and step."""
        state = self.state
        return Fault(
            slot=state.slot,
            generation=state.generation,
            round=state.round,
            kind=kind,
            message=message,
            step=state.step,
            entered=state.round != NO_ROUND,
            reused=self.rounds > 1,
        )

    def observed(self, problem: str, timeout: ExpiredTimeout | None = None) -> LogLine:
        """Return the warning that replaces the response to `problem` under `observe_only`."""
        text = f"{problem}; no action taken (observe_only)"
        return LogLine.of(ObservedEvent(text, level="warning", slot=self.slot, timeout=timeout))

    def exit_record(self, record: ExitRecord) -> ExitRecord:
        """Add to `record` why the process was killed. After a kill for a slow exit, restore the intended exit code."""
        after = self.after_function
        if after is None or not after.overdue or after.code is None:
            return replace(record, killed_by=self.killing, timeout=self.kill_timeout)
        if after.code == 0:
            return replace(record, code=0, killed_by=self.killing, timeout=self.kill_timeout)
        return replace(record, code=after.code, killed_by="")  # the process had failed by itself

    def kill(
        self,
        why: str,
        *,
        hangs: bool = True,
        logs: bool = True,
        grace_s: float | None = None,
        timeout: ExpiredTimeout | None = None,
    ) -> list[Action]:
        """Return the action that kills the process, unless the process is already being killed.

        Args:
            hangs: Treat a process that is still in the training function as hung, and log where it is blocked.
            logs: Log the kill.
            grace_s, timeout: See `KillProcess`.
        """
        if self.killing:
            return []
        self.killing = why
        self.kill_timeout = timeout
        self.check_at = None
        is_hung = hangs and self.is_in_round
        return [
            KillProcess(self.slot, self.generation, why, logs=logs, hangs=is_hung, grace_s=grace_s, timeout=timeout)
        ]
