"""The options with which a controller starts."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from ..protocol.checkpoints import JobIdentity
from ..protocol.config.section_limits import LearnedLimits
from ..protocol.run_files.changed_settings import ChangedSetting
from ..protocol.settings import Settings
from .core.state.retries import AttemptCarryover


@dataclass(frozen=True, slots=True)
class ControllerOptions:
    """The options from the controller's command line and run directory."""

    job: str
    attempt: int
    settings: Settings
    expected: int = 0
    """The number of agents that the launcher starts, or 0 if the agents report it themselves."""
    host: str = "*"
    port: int = 0
    advertise: str = ""
    """host, port, advertise: see `AuthenticatedRouter`."""
    owner: int = 0
    """The pid of the agent that started this controller, or 0 if none did."""
    is_failover: bool = False
    """Whether this is a failover controller, which another agent replaces if the owner dies."""
    signalled: Sequence[int] = ()
    """Signals that arrived before the controller installed its handlers."""
    sources: Mapping[str, str] = field(default_factory=dict[str, str])
    """The origin of each setting that does not have its default value."""
    past: AttemptCarryover = field(default_factory=AttemptCarryover)
    """The outcome of the job's earlier attempts."""
    limits: tuple[LearnedLimits, ...] = ()
    """The timeouts that earlier runs have learned."""
    changed: Mapping[str, ChangedSetting] = field(default_factory=dict[str, ChangedSetting])
    """The settings that operators have changed in earlier attempts."""
    ignores_edits: bool = False
    """See `Opened.ignores_edits`."""
    node: str = ""
    """The node name of this machine, as its agent reports it."""
    renew_lease: Callable[[], bool] = lambda: False
    """Locks the run directory again if the lock file was removed; see `Lease.renew`."""
    identity: JobIdentity | None = None
    """The identity under which the job owns its checkpoint directories, if any."""
    check_allocation: Callable[[], str | None] = lambda: None
    """Returns a warning if Slurm would end the job at a lost node, in spite of its spares. Blocks."""
    check_requeue: Callable[[], str | None] = lambda: None
    """Returns a warning if Slurm would refuse to requeue the job. Blocks."""
