"""The state of the wait for nodes that have gone silent together; see `agents/silent_nodes.py`."""

from dataclasses import dataclass, field

from ....protocol.faults import SILENT_NODES_WAIT_S
from .progress import Progress
from .roster import AgentRecord


@dataclass(slots=True)
class SilenceWait:
    """One wait for silent nodes. Times are on the current controller's clock."""

    since: float
    """When the last message of the first silent agent arrived."""
    began: float
    nodes: set[str] = field(default_factory=set[str])
    """All nodes that have reached `heartbeat_timeout`, also those that are back, unless Slurm has set them DOWN."""
    missing: dict[AgentRecord, None] = field(default_factory=dict[AgentRecord, None])
    """The agents that the job still waits for, in the order in which they went silent."""
    is_replaceable: bool = False
    """Whether the job could go on without `missing`, so that the wait is about to end."""
    attached_count: int = 0
    """How many agents were connected when the latest one went silent. Some of those may be about to follow it."""
    roster_version: int = -1
    """The `Roster.version` at the last review."""


@dataclass(slots=True)
class SilentNodes:
    wait: SilenceWait | None = None
    heard_at: dict[AgentRecord, float] = field(default_factory=dict[AgentRecord, float])
    """For each agent that has recently gone silent, when its last message arrived. It may be back or lost."""
    dispensable: set[AgentRecord] = field(default_factory=set[AgentRecord])
    """Agents that are about to be found silent, and for which the job has already decided not to wait."""
    former_node: str | None = None
    """The previous controller's node, while the agents have yet to reconnect after a failover."""
    waited_s: float = 0.0
    """How long the job has waited without success since the last round began."""
    unreached_nodes: set[str] = field(default_factory=set[str])
    """The nodes that have stayed silent together until the wait has ended. A requeue does not exclude them."""
    ended_at_age_s: float | None = None
    """The job's age when all silent nodes were back, unless a round has been excused for that."""
    returned_nodes: set[str] = field(default_factory=set[str])
    """The nodes that were silent in the outage that has ended at `ended_at_age_s`."""
    excused_since: Progress | None = None
    excused_count: int = 0
    """How many failed rounds were excused without progress since `excused_since`."""

    def has_just_ended(self, age_s: float) -> bool:
        """Whether an outage that is over may explain a failed round, at the job's age of `age_s`."""
        return self.ended_at_age_s is not None and age_s - self.ended_at_age_s <= SILENT_NODES_WAIT_S
