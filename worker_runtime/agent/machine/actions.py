"""The actions that the agent machine returns and the service executes.

`Report`, `SaveReports`, `StopRequest`, `ProbeRequest` and `ProbeReport` are delivered to the controller. A `LogLine` is
written to the log.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from ....protocol.checkpoints import DaemonOrders, SaveReports
from ....protocol.faults import ExpiredTimeout
from ....protocol.messages.agent_rank import ToRank
from ....protocol.messages.controller_agent import Report, StopRequest
from ....protocol.messages.log_line import LogLine
from ....protocol.names import Slot
from ....protocol.reports.probes import ProbeReport, ProbeRequest


@dataclass(frozen=True, slots=True)
class SlotAction:
    """An action on one process of a slot."""

    slot: Slot
    generation: int


@dataclass(frozen=True, slots=True)
class Spawn(SlotAction):
    """Start a process in `slot`."""

    spare: bool
    """The process replaces a dead one, so it may be forked from the fork server."""
    environ: Mapping[str, str] = field(default_factory=dict[str, str])
    """Additional environment variables: the rank assignment of a process that starts with its round."""


@dataclass(frozen=True, slots=True)
class ForkSuccessor:
    """Fork a process for the next `Spawn` of `slot`, if the fork server is ready, and hold it until then."""

    slot: Slot


@dataclass(frozen=True, slots=True)
class DiscardSuccessor:
    """End the process of a `ForkSuccessor`, unless a `Spawn` has used it."""

    slot: Slot


@dataclass(frozen=True, slots=True)
class HoldPort(SlotAction):
    """Reserve a free port for a slot without a process, and release the slot's previous port."""


@dataclass(frozen=True, slots=True)
class StartFailover:
    """Start a failover controller, because the job has lost its controller."""


@dataclass(frozen=True, slots=True)
class SendToRank(SlotAction):
    """Send a message to the process in `slot`."""

    message: ToRank


@dataclass(frozen=True, slots=True)
class KillProcess(SlotAction):
    """Kill the process in `slot` and its descendants: SIGTERM first, then SIGKILL after a grace period."""

    why: str
    at_once: bool = False
    """Send SIGKILL immediately."""
    grace_s: float | None = None
    """Seconds before SIGKILL; None means `termination_grace_time`."""
    logs: bool = True
    """Log the kill. False for routine kills."""
    hangs: bool = False
    """The process is hung in the training function, so first log where it is blocked."""
    timeout: ExpiredTimeout | None = None
    """The timeout that `why` reports."""


@dataclass(frozen=True, slots=True)
class LocateRank(SlotAction):
    """Find where the process in `slot` is blocked in a hung round. The result goes to `AgentMachine.located`."""

    round: int


@dataclass(frozen=True, slots=True)
class OrderDaemon:
    """Replace the orders of this agent's checkpoint daemon."""

    orders: DaemonOrders


@dataclass(frozen=True, slots=True)
class LogLingering(SlotAction):
    """Log a reminder about a process that has not exited, and list its live children."""

    text: str
    level: str


@dataclass(frozen=True, slots=True)
class ProbeDirectory:
    """Ask the file system of `directory` for an answer. Its arrival goes to `AgentMachine.probe_returned`."""

    directory: str


@dataclass(frozen=True, slots=True)
class Leave:
    """Exit the agent with this exit code."""

    code: int
    reason: str


Action = (
    Spawn
    | ForkSuccessor
    | DiscardSuccessor
    | HoldPort
    | SendToRank
    | KillProcess
    | LocateRank
    | Report
    | SaveReports
    | OrderDaemon
    | StopRequest
    | LogLine
    | LogLingering
    | StartFailover
    | ProbeDirectory
    | ProbeRequest
    | ProbeReport
    | Leave
)
