"""What the training script has asked of the job; see `policies/requests/script_requests.py`."""

import math

import msgspec

from ....protocol.config.knobs import Value
from ....protocol.control.script_requests import (
    GROUP_SIZE,
    RESIZABLE,
    CommandLimits,
    FrameworkSave,
    InexactResumes,
    PlannedSteps,
    TrainingPhase,
)
from ....protocol.reports.observation import TrainingSpan
from ....protocol.settings import Settings
from ....protocol.skips import SkipOptions
from .roster import SlotRecord

SCRIPT = "script"
"""The source of a setting that the script has set."""
IMPLIED = "replication"
"""The source of a setting that the launcher's `replication` implies; see `saves/tiers/implied_tier.py`."""


class ScriptState(msgspec.Struct):
    """The script's requests."""

    asked: dict[str, Value] = {}
    """The latest settings that the job has accepted from a rank."""
    open_function: int = 0
    """The first resilient function whose settings a process may still send before it calls that function."""
    seen: list[dict[str, Value]] = []
    """The last few different settings that processes have sent before a resilient function."""
    megatron_save: str = ""
    """The `checkpoint.save` that Megatron's adapter has sent with `asked`."""
    first_world: tuple[int, int] | None = None
    """The numbers of ranks and of nodes with which the first processes were started."""
    last_worlds: tuple[tuple[int, int, int], ...] = ()
    """A resilient function's index, and the numbers of ranks and of nodes in its latest round. A function that has the
    same numbers as the one before it is left out."""
    changed: dict[str, Value] = {}
    """The current value of each setting that the script has ever changed. Every directive carries this dict, so it is
    replaced rather than modified."""
    has_optional_save: bool = False
    """Whether the job's `save` is the script's optional one; see `policies/requests/script_requests.py`."""
    is_save_declined: bool = False
    """Whether the job runs without the script's optional `save`."""
    forbids_restart: str = ""
    """Why the job must end instead of restarting; empty if it may restart."""
    refusal: str = ""
    """Why perdure has refused the script, which may have caught that error; empty if it has not."""
    framework_step: int = -1
    """The step of the durable checkpoint that the script's framework has last committed or loaded by itself."""
    framework_function: int = -1
    """The index of the resilient function that `framework_step` belongs to."""
    framework_nbytes: int = 0
    """The size of the latest checkpoint that the framework has committed, or 0."""
    framework_size: int = 0
    """The world size of the latest round in which the framework has committed a checkpoint, or 0."""
    pending_save: FrameworkSave | None = None
    """The framework's oldest unfinished save."""
    skip_options: SkipOptions | None = None
    """The latest such report; None unless the trainer can skip steps."""
    has_checked_skips: bool = False
    has_advised_reruns: bool = False
    own_saves_round: int = -1
    """The latest round whose trainer has declared that it saves by itself at a stop."""
    limits: CommandLimits = msgspec.field(default_factory=CommandLimits)
    """The latest limits that a trainer has sent; see `JobState.command_limits`."""
    plan: PlannedSteps = msgspec.field(default_factory=PlannedSteps)
    """The latest length that a trainer has reported for its training."""
    phase: TrainingPhase = msgspec.field(default_factory=TrainingPhase)
    """The latest report of a training's beginning or end."""
    teardown_round: int = -1
    """The latest round in which the framework has begun its teardown."""
    inexact: InexactResumes = msgspec.field(default_factory=InexactResumes)
    """The latest such report."""
    first_steps: dict[int, int] = {}
    """The step in each resilient function's first such report."""
    idle_functions: set[int] = set()
    """The functions whose training has finished at that step."""
    changed_arguments: tuple[str, ...] = ()
    """The names of the arguments that differ from those of the last checkpoint before this attempt."""
    exit_step: int = 0
    """The step after which `exit_interval` has ended the latest function with steps left, or 0."""
    last_relaunch: tuple[int, ...] = ()
    """Where the trainer has last asked to be launched again; see `planned_restart.relaunch`."""
    required_size: int = 0
    """The only world size at which the ranks can continue their data, or 0; see `policies/placement/resizing.py`."""
    required_function: int = -1
    """The index of the resilient function that `required_size` belongs to."""
    spans: tuple[TrainingSpan, ...] = ()
    """When an unmodified script trained in each of its rounds; see `policies/retries/overwrite_guard.py`."""
    unmodified_rounds: int = 0
    """See `Directive`, and `phases/late_settings.py`."""
    has_own_group: bool = False
    """Whether the script creates its process group before its resilient function; see `phases/planning.py`."""
    awaits_settings: bool = False
    """Whether such a script was reloaded, so that its settings arrive only after the next round has begun."""
    intended: dict[int, SlotRecord] = {}
    """The plan of the next round, while processes start for it; see `policies/processes/fixed_ranks.py`."""
    spares_wait: bool = False
    """Whether hot spares stay in the latest completed function; see `SpareMode.WAITS`."""
    has_exited: bool = False
    """Whether all ranks have left that function by `sys.exit`."""

    @property
    def is_megatron(self) -> bool:
        """Whether Megatron's adapter has sent the settings."""
        return GROUP_SIZE in self.asked

    @property
    def resizing_feature(self) -> str:
        """The feature with which the script has accepted other world sizes; empty if there is none."""
        if self.phase.keeps_global_batch:
            return "keep_global_batch=True"
        return str(self.asked.get(RESIZABLE, ""))

    def entry_timeout(self, settings: Settings) -> tuple[float, str]:
        """Return the seconds within which a rank must enter its round, and the name of that setting."""
        if self.has_own_group:  # the process starts only with the round
            return settings.startup_timeout, "startup_timeout"
        return settings.barrier_timeout, "barrier_timeout"

    def begin_round(self, function: int, world: tuple[int, int]) -> None:
        """Fix what all later processes share with those of a round of `function`. world: see `first_world`"""
        self.open_function = max(self.open_function, function + 1)
        self.first_world = self.first_world or world
        self.last_worlds = tuple(entry for entry in self.last_worlds if entry[0] < function)
        if not self.last_worlds or self.last_worlds[-1][1:] != world:
            self.last_worlds += ((function, *world),)

    def size_rules(self, settings: Settings) -> tuple[int, int | None]:
        """Return the number that must divide the world size, and the number that the world size must divide.

        A script with a fixed global batch cannot train at other sizes, so the launcher's rules only add to its own.
        """
        if self.required_size:
            return math.lcm(self.required_size, settings.segment_size or 1), self.required_size
        launchers_multiple = math.lcm(settings.world_size_multiple_of, settings.segment_size or 1)
        multiple = self.asked.get("world_size_multiple_of", 1)
        divides = self.asked.get("world_size_divisor_of")
        if not (isinstance(multiple, int) and isinstance(divides, int)):
            return launchers_multiple, settings.world_size_divisor_of
        common_multiple = math.lcm(multiple, launchers_multiple)
        # Without a divisor from the launcher, gcd(n, 0) = n leaves the script's own.
        common_divisor = math.gcd(divides, settings.world_size_divisor_of or 0)
        return common_multiple, common_divisor
