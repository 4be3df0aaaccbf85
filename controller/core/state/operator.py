"""What operators have asked of the running job; see `phases/operator_requests.py`."""

from dataclasses import dataclass
from enum import Enum

import msgspec

from ....protocol.checkpoints import SaveId
from ....protocol.config.knobs import Value
from ....protocol.control.operator_request import Action, OperatorRequest
from ....protocol.run_files.changed_settings import ChangedSetting
from ....protocol.settings import Settings
from .commands import Answer
from .phase import IllegalTransition


class RequestPhase(str, Enum):
    """What an operator's request waits for. It can be concluded in any phase.

    checkpoint, set:   QUEUED -> AGREEING -> SAVING
    set save=...:      QUEUED -> CHECKING -> QUEUED -> AGREEING -> SAVING
    rollback:          QUEUED -> CHECKING -> QUEUED -> AGREEING -> SAVING -> QUEUED -> RESTARTING -> RECORDING,
                       or from RESTARTING on like a checkpoint
    """

    QUEUED = "queued"
    """It waits until the job can take its next step. A fault returns a request for a checkpoint to this phase."""
    CHECKING = "checking"
    """The ranks are checking a new directory, or the checkpoint of a rollback."""
    AGREEING = "agreeing"
    """The ranks are reporting their steps, to agree on the one at which they act."""
    SAVING = "saving"
    """The step is agreed, and its checkpoint is not stored yet."""
    RESTARTING = "restarting"
    """The job is rolled back, and undoes that unless the ranks finish a step from the checkpoint."""
    RECORDING = "recording"
    """They have finished it, and no scan has yet found the rollback in the training's record."""


REQUEST_TRANSITIONS: dict[RequestPhase, set[RequestPhase]] = {
    RequestPhase.QUEUED: {RequestPhase.CHECKING, RequestPhase.AGREEING, RequestPhase.RESTARTING},
    RequestPhase.CHECKING: {RequestPhase.QUEUED},
    RequestPhase.AGREEING: {RequestPhase.QUEUED, RequestPhase.SAVING},
    RequestPhase.SAVING: {RequestPhase.QUEUED},
    RequestPhase.RESTARTING: {RequestPhase.QUEUED, RequestPhase.RECORDING},
    RequestPhase.RECORDING: set(),
}

_NOT_AGREED = SaveId(-1, -1, -1)


@dataclass(slots=True, eq=False)
class PendingRequest:
    """A request for a checkpoint, for other settings or for a rollback, until its outcome is known."""

    request: OperatorRequest
    title: str
    """The command and its user, for the log."""
    is_automatic: bool = False
    """Whether the job has made the request itself, for a failing GPU, so that no command waits for the outcome."""
    phase: RequestPhase = RequestPhase.QUEUED
    """Change it only with `move_to`."""
    limit_s: float = 0.0
    until: float = 0.0
    """The length and the end of the current wait."""
    is_applied: bool = False
    """Whether its settings or its rollback are in effect, so that only storing them remains."""
    changes: str = ""
    """Describes what is in effect, for the answer."""
    scan: int | None = None
    """The number of the scan of the durable tier that it has ordered; see `OperatorState.search`."""
    real_path: str = ""
    """The real path of a new `save` directory, once the ranks have checked it."""
    first_save: SaveId = _NOT_AGREED
    """While SAVING, the earliest checkpoint that fulfils it. While RESTARTING, the step and round that follow it."""
    verified: SaveId | None = None
    """The checkpoint of a rollback, once the ranks have found it intact."""
    spares_base: bool = False
    """Whether the ranks have been told to spare the rollback's checkpoint, which the framework has written."""
    needs_checkpoint: bool = False
    """Whether later attempts follow a rollback only once a new checkpoint is committed."""
    kept: SaveId | None = None
    """The checkpoint that is being committed with the mark to keep it."""
    save_attempts: int = 0
    """How often a rollback has begun to save the present step."""
    present_step: int | None = None
    """The step that a rollback has saved before it goes back."""

    @property
    def saves_present(self) -> bool:
        """Whether its checkpoint is that of the present step, which a rollback saves before it goes back."""
        return self.request.action is Action.ROLLBACK and not self.is_applied

    @property
    def keeps(self) -> bool:
        """Whether its checkpoint is exempt from retention, which would delete an abandoned one first."""
        return self.request.keeps or self.saves_present

    def move_to(self, phase: RequestPhase) -> None:
        """Set the request's phase. Raise IllegalTransition, a bug, if that change is forbidden."""
        if phase not in REQUEST_TRANSITIONS[self.phase]:
            raise IllegalTransition(f"a request cannot go from {self.phase.value} to {phase.value}")
        self.phase = phase

    def note_applied(self, changes: str) -> None:
        """Record that the request's settings or its rollback are in effect, as described by `changes`."""
        self.is_applied = True
        self.changes = changes

    def wait(self, now: float, limit_s: float) -> None:
        self.limit_s = limit_s
        self.until = now + limit_s


class OperatorState(msgspec.Struct):
    """The operators' requests, and their lasting effects."""

    answers: dict[str, Answer] = {}
    """The latest answer to each recent request, by the request's name."""
    pending: list[PendingRequest] = []
    questions: int = 0
    """The number of questions to the ranks and of searches so far."""
    search: tuple[int, int] | None = None
    """See `DaemonOrders.search`."""
    launched: Settings = msgspec.field(default_factory=Settings)
    """The settings of the attempt's first controller, without any change."""
    values: dict[str, Value] = {}
    """The settings that operators have changed, and the timeouts that have risen with them. Every directive carries
    this dict, so it is replaced rather than modified."""
    stored: dict[str, ChangedSetting] = {}
    """The changes that later attempts inherit."""

    @property
    def tentative_rollback(self) -> PendingRequest | None:
        """The rollback that can still be undone, if any."""
        return next((pending for pending in self.pending if pending.phase is RequestPhase.RESTARTING), None)

    def restart_waits(self, now: float) -> None:
        for pending in self.pending:
            pending.wait(now, pending.limit_s)


@dataclass(frozen=True, slots=True)
class DirectoryMove:
    """From the checkpoint `first` on, the job no longer saves to `former`; see `requests/directory_move.py`."""

    first: SaveId
    former: str


class Moves(msgspec.Struct):
    """The changes of `save` during this attempt."""

    made: list[DirectoryMove] = []
    left: tuple[str, ...] = ()
    """The directories that the training has left for good."""
    left_paths: tuple[str, ...] = ()
    """Their real paths. The ledger and the daemons cannot take one back, even if it has been emptied."""
    home: str = ""
    """While the current directory has no committed checkpoint: the one from which a later attempt would resume."""
    real_path: str = ""
    """The real path of the current `save` directory."""

    def former_directory(self, save: SaveId, current: str | None) -> str:
        """Return the directory of a durable checkpoint, or an empty string if that is the `current` one."""
        for move in self.made:
            if (save.attempt_id, save.round, save.step) < (move.first.attempt_id, move.first.round, move.first.step):
                return "" if move.former == current else move.former
        return ""
