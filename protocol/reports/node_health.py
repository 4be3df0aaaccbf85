"""What an agent's health check has found. `controller/core/policies/node_health.py` acts on it."""

from enum import Enum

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
    LINK_FLAP = "link_flap"
    """A network link went down, which can explain a fault but corrupts no data."""
    NOTE = "note"
    """An event that helps to understand a fault, such as an Xid that the application has caused."""


class HealthFinding(msgspec.Struct, frozen=True, array_like=True):
    """One finding. `index` is the local rank of the slot that it concerns, or None for the whole node."""

    problem: Problem
    text: str
    index: int | None = None


class NodeHealth(msgspec.Struct, frozen=True, tag="node_health"):
    """The result of one check. An agent sends the first before it starts any process, or never sends one.

    round: The round whose end has caused the check; NO_ROUND for the first check.
    domain: The node's NVLink domain; empty if its NVLinks reach no other node.
    """

    agent: AgentName
    round: int
    findings: tuple[HealthFinding, ...] = ()
    domain: str = ""


def asks_nvml(settings: Settings) -> bool:
    return settings.gpu_health_check or settings.segment_size is not None


def checks_node(settings: Settings, *, has_nvml: bool) -> bool:
    """Whether an agent sends `NodeHealth`. See `Hello` for `has_nvml`."""
    return settings.node_health_command is not None or (has_nvml and asks_nvml(settings))
