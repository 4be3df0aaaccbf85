"""The state of the copy of a local checkpoint to `save`. The one that precedes the job's end is the *final copy*."""

from enum import Enum, auto

import msgspec

from ....protocol.checkpoints import CopyShard, SaveId
from ....protocol.names import AgentName
from .saves import CheckpointRecord


class CopyPhase(Enum):
    IDLE = auto()
    LISTING = auto()
    """An ending job waits for an agent to list its shards, before it chooses a checkpoint."""
    PREPARING = auto()
    """A failed write of the checkpoint is still being deleted from `save`."""
    COPYING = auto()
    COMMITTING = auto()
    OVER = auto()
    """The agents are dismissed, so no further copy can begin."""


_ACTIVE = frozenset({CopyPhase.LISTING, CopyPhase.PREPARING, CopyPhase.COPYING, CopyPhase.COMMITTING})


class DurableCopy(msgspec.Struct):
    """See `phases/copying.py` for the rules. Times are on the controller's clock."""

    phase: CopyPhase = CopyPhase.IDLE
    record: CheckpointRecord | None = None
    """The checkpoint of the latest copy, or the one that `save` lacks at the job's end."""
    is_final: bool = False
    """Whether the job's end waits for the copy."""
    orders: dict[AgentName, dict[int, CopyShard]] = {}
    """The shards that each agent's daemon has yet to copy, by rank."""
    failed_on: set[tuple[int, str]] = set()
    """The shards that a node could not copy, as (rank, node)."""
    follows_writers: bool = False
    """See `CopyShard.follows_writers`."""
    has_outlasted_controller: bool = False
    """Whether a failover has happened since the copy began."""
    began: float = 0.0
    advanced_at: float | None = None
    logged_s: float = 0.0
    """The copy's duration when its progress was last logged."""
    failure: str | None = None
    """Why the latest copy has failed."""
    has_failed_without_shards: bool = False
    """Whether the latest copy had no local shards, so that it only repeated a commit, and has failed."""
    pause_s: float = 0.0
    """The latest pause after a failed copy; 0 once a copy has succeeded."""
    listing_began: float | None = None
    """When the ending job first waited in LISTING. All such waits count from then."""
    refusal: str | None = None
    """Why the job ends without a further copy."""
    reviewed: tuple[object, ...] = ()
    """The inputs of the latest decision; see `copying._has_news`."""
    suspects: set[SaveId] = set()
    """The checkpoints that were in quarantine when the job began to end."""
    is_all_stored: bool | None = None
    """Whether the private local directory is removed; None until the agents are dismissed."""

    @property
    def is_active(self) -> bool:
        return self.phase in _ACTIVE

    def is_copying(self, save: SaveId) -> bool:
        """Whether the files of `save` on the durable tier belong to the copy."""
        has_begun = self.phase in (CopyPhase.COPYING, CopyPhase.COMMITTING)
        return has_begun and self.record is not None and self.record.save == save

    def fail(self, why: str) -> None:
        if self.failure is None:
            self.failure = why
