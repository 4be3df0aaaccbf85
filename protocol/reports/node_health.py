"""What an agent's health check has found.

`controller/core/policies/nodes/node_health.py` acts on a `NodeHealth`, and `policies/moves/preventive_moves.py`
on a `HealthUpdate`.
"""

from enum import Enum, IntEnum

import msgspec

from ..names import AgentName
from ..settings import Settings

UNKNOWN_DOMAIN = "unknown"
"""The NVLink domain of a node whose NVML has not answered, or whose GPUs have yet to join the fabric."""


class Problem(str, Enum):
    """The kind of a health finding."""

    BROKEN_GPU = "broken_gpu"
    """The GPU that the slot has used is broken, and what it has computed is in doubt."""
    SUSPECT_GPU = "suspect_gpu"
    """A GPU is broken, and it is only a guess that the slot uses it."""
    BAD_NODE = "bad_node"
    """`node_health_command` has failed."""
    DOUBT = "doubt"
    """The hardware may work, but a hot spare is the better choice."""
    MINOR = "minor"
    """The hardware works and keeps its rank, but as a hot spare it is chosen after the others."""
    LINK_FLAP = "link_flap"
    """A network link went down, which can explain a fault but corrupts no data."""
    LINK_DOWN = "link_down"
    """A port that was active is down, or its adapter has vanished. During training, this counts as MINOR."""
    NOTE = "note"
    """An event that helps to understand a fault, such as an Xid that the application has caused."""


class Damage(IntEnum):
    """What a broken GPU means for the work that runs on it."""

    NONE = 0
    """The GPU needs service, but may continue its work."""
    FATAL = 1
    """The GPU has had an error that usually stops its work."""
    MEMORY = 2
    """The GPU has had an uncorrectable memory error, so its data may be wrong."""


class HealthFinding(msgspec.Struct, frozen=True, array_like=True):
    """One finding. `index` is the local rank of the slot that it concerns, or None for the whole node."""

    problem: Problem
    text: str
    index: int | None = None
    damage: Damage = Damage.NONE


class ActivePort(msgspec.Struct, frozen=True, array_like=True):
    """An active network port that a node's GPUs are likely to use. `name` is like `mlx5_0:1`."""

    name: str
    rate_gbps: float


LESSER = (Problem.LINK_DOWN, Problem.MINOR)
"""The kinds of finding for which a healthy training moves its ranks only with `preventive_moves=all`."""
LASTING = (Problem.BROKEN_GPU, Problem.SUSPECT_GPU, *LESSER)
"""The kinds of finding that matter during training, worst first."""


class NodeHealth(msgspec.Struct, frozen=True, tag="node_health"):
    """The result of one check. An agent sends the first before it starts any process, or never sends one.

    round: The round whose end has caused the check; NO_ROUND for the first check.
    domain: The node's NVLink domain; empty if its NVLinks reach no other node.
    ports: The node's active ports, in the first check; None if they are unknown.
    """

    agent: AgentName
    round: int
    findings: tuple[HealthFinding, ...] = ()
    domain: str = ""
    ports: tuple[ActivePort, ...] | None = None


class HealthUpdate(msgspec.Struct, frozen=True, tag="health_update"):
    """All of an agent's `LASTING` findings. The agent sends this when a field changes between two faults.

    round, step: The agent's current round, and the last step of its ranks in that round.
    stalled: For each local rank that has made no progress since a fatal error of its GPU, the seconds of that stall.
    returned_ports: The ports that work again, but that NCCL has skipped in a process of that round.
    """

    agent: AgentName
    round: int
    findings: tuple[HealthFinding, ...] = ()
    step: int = -1
    stalled: dict[int, float] = {}
    returned_ports: tuple[str, ...] = ()


def asks_nvml(settings: Settings) -> bool:
    return settings.gpu_health_check or settings.segment_size is not None


def checks_node(settings: Settings, *, has_nvml: bool) -> bool:
    """Whether an agent sends `NodeHealth`. See `Hello` for `has_nvml`."""
    return settings.node_health_command is not None or (has_nvml and asks_nvml(settings))
