"""The options with which a controller starts."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ..protocol.checkpoints import JobIdentity
from ..protocol.config.section_limits import LearnedLimits
from ..protocol.settings import Settings
from .core.state.retries import Past
from .journal.limits_file import LimitsFile


@dataclass(frozen=True, slots=True)
class ControllerOptions:
    """What a controller is told by its command line."""

    job: str
    attempt: int
    settings: Settings
    expected: int = 0
    """Agents that the launcher starts; 0 if the agents themselves say how many they are."""
    host: str = "*"
    port: int = 0
    advertise: str = ""
    """host, port, advertise: see `AuthenticatedRouter`."""
    owner: int = 0
    """The pid of the agent that has started this controller; 0 if no agent has."""
    deputy: bool = False
    """Others may follow if the owner dies; without this it has started the controller for itself alone."""
    signalled: Sequence[int] = ()
    """Signals that came before the controller listened for them."""
    sources: Mapping[str, str] = field(default_factory=dict[str, str])
    """By knob, where its value is from; without the knobs that have their defaults."""
    past: Past = field(default_factory=Past)
    """Of the attempts before this one."""
    limits_file: LimitsFile | None = None
    """Where learned limits are; None if none are learned."""
    limits: tuple[LearnedLimits, ...] = ()
    """What was in it."""
    node: str = ""
    """This machine, as its agent calls it."""
    identity: JobIdentity | None = None
    """Under which identity the job owns its checkpoint directories; None if it has none."""
