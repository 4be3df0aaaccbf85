"""The agent's options, from its command line and environment."""

import hashlib
import os
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ...protocol.frameworks import PYTHON, framework_of
from ...protocol.host.gpus import torch_has_rocm
from ...protocol.messages.controller_agent import ExplicitSetting
from ...protocol.names import AgentName
from ...protocol.reports.kept_code import Launch
from ...protocol.settings import Settings
from ..shared.environment_rules import Stack
from .processes.rank_logs import LogOptions

NO_STACK = Stack()
FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
"""The default of torchrun's --signals-to-handle."""


@dataclass(frozen=True, slots=True)
class AgentOptions:
    """The agent's identity and the command that it runs."""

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
    """The command of each rank."""
    slots: int
    settings: Settings
    """The locally configured settings. The controller's settings replace them when it accepts the agent."""
    given: tuple[ExplicitSetting, ...] = ()
    """The settings that are not defaults, with their sources."""
    stack: Stack = NO_STACK
    """The software installed on this host."""
    gpus: int = 0
    """The number of NVIDIA GPUs that ranks can see."""
    min_agents: int = 0
    has_node_rank: bool = False
    """min_agents, has_node_rank: see `Hello`."""
    is_unmodified: bool = False
    """The command appears to be an unmodified script, which calls no resilient function."""
    is_framework_detected: bool = False
    """See `Hello`."""
    may_attach: bool = False
    """The command has no adapter, and gets Megatron's if it calls `pretrain()`."""
    first_index: int = 0
    """The local rank of the first slot. Not 0 if a node has several agents."""
    controller: tuple[str, ...] = ()
    """The command of the controller that this agent keeps running; empty if it is started elsewhere."""
    leads_step: bool = False
    """`controller` is that of a Slurm step. It ends with this agent, as a failover controller does."""
    takeover_delay_s: float = 0.0
    """If not 0, `controller` is started only if no other controller has accepted this agent within this time."""
    requeue: tuple[str, ...] = ("perdure", "requeue")
    """The command that requeues the Slurm job."""
    other_jobs: Callable[[], list[str]] = list[str]
    """Returns the other jobs that still run in the Slurm allocation. Blocks."""
    failover: tuple[str, ...] = ()
    """The command of the failover controller; empty if this agent never starts one."""
    address: str = ""
    """The controller's `tcp://host:port`, if the agent joins by address instead of through the run directory."""
    master_host: str = ""
    """The first node's host as this node's command line gives it; see `host_names.py`."""
    is_unnamed: bool = False
    """The job's ID is derived, so a job that has ended in its run directory was probably another one."""
    plain_text: bool = False
    """The user has asked for connections without keys."""
    evictable: bool = False
    """Whether SIGTERM drains this node if `on_sigterm` is `auto`."""
    signalled: Sequence[int] = ()
    """Signals that arrived before the agent started to handle them."""
    forwarded: tuple[signal.Signals, ...] = FORWARDED
    """The signals that stop the job, and that an unmodified script gets as they are if it has a handler for them."""
    logs: LogOptions = field(default_factory=LogOptions)
    role: str = "default"
    """The ranks' ROLE_NAME."""
    virtual_local_rank: bool = False
    """Each rank sees only its own GPU, and has LOCAL_RANK=0."""
    is_whole_step: bool = False
    """The job's agents are all tasks of one Slurm step."""
    numa_binding: str = ""
    """The value of torchrun's --numa-binding; empty without that option."""
    has_macros: bool = False
    """`${local_rank}` in the command stands for each rank's local rank, as in torchrun."""
    local_addr: str = ""
    """The IP address at which other nodes reach this one; empty for that of the route to the controller."""
    import_advice: str = ""
    """See `Hello`."""
    command_digest: str = ""
    """See `Launch.digest`."""
    environ: dict[str, str] = field(default_factory=lambda: dict(os.environ))

    def command_of(self, local_rank: int) -> list[str]:
        """Return the command of the rank with this local rank."""
        return [word.replace("${local_rank}", str(local_rank)) if self.has_macros else word for word in self.command]

    @property
    def has_nvml(self) -> bool:
        """See `Hello`."""
        return self.stack.cuda and "+cpu" not in (self.stack.torch or "") and not torch_has_rocm()

    @property
    def local_ranks(self) -> range:
        return range(self.first_index, self.first_index + self.slots)

    @property
    def launch(self) -> Launch:
        # A word with a space may be the line of `bash -c`.
        has_python = any(PYTHON.fullmatch(word) and " " not in word for word in self.command)
        has_script = any(word.endswith(".py") for word in self.command[:1])
        return Launch(
            self.command_digest,
            framework_of(self.command),
            self.is_unmodified,
            self.is_framework_detected,
            may_ignore_arguments=not (has_python or has_script),
        )

    @property
    def program(self) -> str:
        """The script's name and a digest of the whole command: `train.py 3f2a9c01b7de`."""
        name = next((part for part in self.command if part.endswith(".py")), self.command[0] if self.command else "")
        return f"{os.path.basename(name)} {hashlib.sha256(chr(0).join(self.command).encode()).hexdigest()[:12]}"
