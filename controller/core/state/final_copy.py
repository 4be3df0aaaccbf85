"""The state of the *final copy*: the copy of the newest local checkpoint to `save` before a job ends."""

from enum import Enum, auto

import msgspec

from ....protocol.checkpoints import CopyShard, SaveId
from ....protocol.names import AgentName
from .saves import CheckpointRecord


class CopyPhase(Enum):
    UNDECIDED = auto()
    """The job has not begun to end, or still waits for its writer processes."""
    CLEARING = auto()
    """A failed write of the same checkpoint is still being deleted from `save`."""
    COPYING = auto()
    COMMITTING = auto()
    OVER = auto()
    """The copy is committed, has failed, or was not needed."""


_ACTIVE = frozenset({CopyPhase.CLEARING, CopyPhase.COPYING, CopyPhase.COMMITTING})


class FinalCopy(msgspec.Struct):
    """See `phases/last_work.py` for the rules. Times are on the controller's clock."""

    phase: CopyPhase = CopyPhase.UNDECIDED
    record: CheckpointRecord | None = None
    """The checkpoint that `save` lacks."""
    orders: dict[AgentName, dict[int, CopyShard]] = {}
    """The shards that each agent's daemon has yet to copy, by rank."""
    follows_writers: bool = False
    """See `CopyShard.follows_writers`."""
    began: float = 0.0
    advanced_at: float | None = None
    logged_s: float = 0.0
    """The copy's duration when its progress was last logged."""
    roster_version: int = -1
    """The version of the roster for which the orders of lost agents were last reassigned."""
    failure: str | None = None
    """Why the copy has failed, or must not begin."""
    suspects: set[SaveId] = set()
    """The checkpoints that were in quarantine when the job began to end."""
    is_all_stored: bool | None = None
    """Whether the private local directory is removed; None until the agents are dismissed."""

    @property
    def is_active(self) -> bool:
        return self.phase in _ACTIVE

    def fail(self, why: str) -> None:
        if self.failure is None:
            self.failure = why
