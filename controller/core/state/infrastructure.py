"""The evidence about failures that point away from the program; see `policies/retries/infrastructure.py`."""

from dataclasses import dataclass, field
from enum import Enum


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
    reports: int = 0
    """The number of reports, with one for each node and round."""
    suspects: dict[str, Suspect] = field(default_factory=dict[str, Suspect])
    sitting_out: str | None = None
    """The suspect that the current round runs without."""
    moved_ranks: tuple[int, ...] = ()
    """The ranks that `sitting_out` has given up."""
    stand_ins: set[str] = field(default_factory=set[str])
    """The hot spares that have had the failure with a suspect's ranks. They are no suspects themselves."""
    has_tried_older_checkpoint: bool = False

    def start_again(self) -> None:
        """Forget the evidence, because a node is excluded. A possible outage still counts from the first failure."""
        self.count = 0
        self.reports = 0
        self.suspects.clear()
