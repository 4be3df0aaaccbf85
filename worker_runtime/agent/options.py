"""What an agent is told by its command line and its environment."""

import hashlib
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ...protocol.messages.controller_agent import Given
from ...protocol.names import AgentName
from ...protocol.settings import Settings
from ..shared.environment_rules import Stack

NO_STACK = Stack()


@dataclass(frozen=True, slots=True)
class AgentOptions:
    """Who this agent is, and what it runs."""

    job: str
    agent: AgentName
    node: str
    host: str
    order: int
    expected: int
    group: str
    """order, expected, group: see `Hello`."""
    run_dir: Path
    command: tuple[str, ...]
    """What each rank runs."""
    slots: int
    settings: Settings
    """The settings found here. Those of the controller replace them when it accepts the agent."""
    given: tuple[Given, ...] = ()
    """The settings that are not defaults, with their sources."""
    stack: Stack = NO_STACK
    """What is installed here."""
    gpus: int = 0
    """The number of NVIDIA GPUs that ranks can see."""
    plain: bool = False
    """The command calls no resilient function, as far as can be seen."""
    first_index: int = 0
    """The local rank of the first slot, where a node has several agents."""
    controller: tuple[str, ...] = ()
    """The command of a controller that this agent is to keep running; empty if it is started elsewhere."""
    deputy: tuple[str, ...] = ()
    """The command of a controller that goes on where the job's has died; empty if this agent never starts one."""
    signalled: Sequence[int] = ()
    """Signals that came before the agent listened for them."""
    environ: dict[str, str] = field(default_factory=lambda: dict(os.environ))

    @property
    def program(self) -> str:
        """The command's name for people, and a digest of all of it: `train.py 3f2a9c01b7de`."""
        name = next((part for part in self.command if part.endswith(".py")), self.command[0] if self.command else "")
        return f"{os.path.basename(name)} {hashlib.sha256(chr(0).join(self.command).encode()).hexdigest()[:12]}"
