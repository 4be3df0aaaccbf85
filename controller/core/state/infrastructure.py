"""The evidence about failures that point away from the program; see `policies/retries/infrastructure.py`."""

from dataclasses import dataclass, field
from enum import Enum

from ....protocol.faults import Fault


class Component(Enum):
    """The part of the infrastructure that a failure points to. The values are for the log."""

    NETWORK = "the network"
    GPU_SETUP = "the set-up of NCCL or of the GPU driver"
    FILE_SERVER = "a file server"
    HOST_MEMORY = "the host memory of one node"


@dataclass(slots=True)
class Suspect:
    """A node that has reported the failure, or that a report has named as its peer."""

    mentions: int = 0
    """How many reports have come from the node or have named it."""
    rounds: int = 0
    """In how many rounds that has happened."""
    has_reported: bool = False
    has_sat_out: bool = False


@dataclass(slots=True)
class Evidence:
    """Which nodes the failures of one component have involved; see `policies/nodes/sit_outs.py`."""

    rounds: int = 0
    reports: int = 0
    """The number of reports, with one for each node and round."""
    suspects: dict[str, Suspect] = field(default_factory=dict[str, Suspect])
    rounds_without_new_suspect: int = 0
    recent: list[list[str]] = field(default_factory=list[list[str]])
    """The nodes that the reports of each of the latest rounds have come from or named."""
    suspect_ranks: set[int] = field(default_factory=set[int])
    """The ranks that the suspects had when they were mentioned."""
    stand_ins: set[str] = field(default_factory=set[str])
    """The hot spares that have had the failure with a suspect's ranks. They are no suspects themselves."""
    is_widespread: bool = False
    """Whether more than a few nodes have reported the failure, or all of them."""
    is_hidden_by_outage: bool = False
    """Whether the latest round has failed on many nodes during the sit-outs. The other fields omit such rounds."""
    has_followed_ranks: bool = False
    """Whether the failure has recurred on a node that has taken a suspect's ranks, also after a requeue."""
    last_fault: Fault | None = None
    tested: list[str] = field(default_factory=list[str])
    """The suspects that the pair test has found. They take the place of all others."""


@dataclass(slots=True)
class InfrastructureStreak:
    """The failures of the infrastructure since the last progress. Unlike those of a `Streak`, they may differ.

    An outage that ends a step with one error ends the set-ups of the following rounds with others. Points in time are
    ages of the attempt, which survive a failover.
    """

    component: Component = Component.NETWORK
    """What the latest failure points to."""
    count: int = 0
    first_round: int | None = None
    began_s: float = 0.0
    """When the first of the rounds was closed."""
    restarts_at_s: float = 0.0
    """When the latest restart could begin, or when the next one can."""
    cycle_s: float = 0.0
    """How long the latest restart has taken to fail."""
    evidence: dict[Component, Evidence] = field(default_factory=lambda: {each: Evidence() for each in Component})
    """Kept apart, because a hot spare may have a defect of its own, which says nothing about the suspects."""
    sitting_out: str | None = None
    """The suspect that the current round runs without."""
    has_tried_older_checkpoint: bool = False

    @property
    def latest(self) -> Evidence:
        """The evidence about the component of the latest failure."""
        return self.evidence[self.component]

    def start_again(self) -> None:
        """Forget the latest evidence, because its node is excluded. A possible outage keeps its beginning."""
        self.count = 0
        self.evidence[self.component] = Evidence()
