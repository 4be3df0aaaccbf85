"""The two jobs of `lost_minutes.py`, and the parts of their restarts. docs/performance.md has each time's source."""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

LLAMA_PARAMETERS = 405e9
STATE_BYTES = 14
"""For each parameter: a bf16 weight, its fp32 copy, and Adam's two moments."""
STAGING_CPU_S = 0.066
"""The longest stall that `standby.py` has measured for Llama's tensors, without a GPU's transfer."""
WARMED_UP_SHARE = 371 / 866
"""What was left of the time until the first step's end, in the one public job whose stages have warmed up at once."""


def assumption(default: float, meaning: str) -> Any:
    return field(default=default, metadata={"help": meaning})


def state_gb(parameters: float, ranks: float) -> float:
    """Return the state of one rank."""
    return STATE_BYTES * parameters / ranks / 1e9


def copy_times(rank_gb: float) -> dict[str, float]:
    """Return the times that grow with a rank's state, from assumed speeds in GB/s."""
    return {
        "stall_s": STAGING_CPU_S + rank_gb / 20,
        "memory_s": rank_gb / 5,
        "local_s": rank_gb / 1,
        "transfer_s": rank_gb / 0.5,
    }


class Compilation(Enum):
    """How the stages of a pipeline get their kernels in the first step of a restart."""

    IN_TURN = auto()
    AT_ONCE = auto()
    KEPT = auto()
    """Only the stage with a new process compiles. It is charged for every fault, although some replace no process."""


@dataclass(frozen=True)
class Restart:
    """The parts of a restart, without the detection and the restore. The defaults are those for 8,192 GPUs."""

    stop_s: float = assumption(31, "stopping the ranks")
    imports_s: float = assumption(26, "launching new processes, and their imports")
    groups_s: float = assumption(65, "creating the process groups, and connecting NCCL")
    setup_s: float = assumption(14, "building the data sets, the model and the optimizer")
    first_step_s: float = assumption(56, "what the first step takes beyond a usual one, with warm caches")
    cold_first_step_s: float = assumption(223, "the same with cold caches")
    stages: float = assumption(8, "the number of pipeline stages")

    def seconds(self, *, has_imports: bool, compilation: Compilation, is_cold: bool) -> float:
        """Return the time of one system's restart. is_cold: take the upper end of the first step's range."""
        seconds = self.stop_s + self.groups_s + self.setup_s
        if has_imports:
            seconds += self.imports_s
        first_step_s = self.cold_first_step_s if is_cold else self.first_step_s
        if compilation is Compilation.IN_TURN:
            return seconds + first_step_s
        share = 1 / self.stages
        if compilation is Compilation.AT_ONCE and is_cold:
            share = max(share, WARMED_UP_SHARE)
        return seconds + share * first_step_s


JOBS: dict[str, dict[str, float]] = {
    "llama-405b-8192": {},
    "llama-405b-1024": {
        "ranks": 1024,
        "step_s": 25,
        "between_faults_s": 24 * 3600,
        "own_restart_s": 0.8,
        "imports_s": 50,
        "groups_s": 15,
        "cold_first_step_s": 630,
    },
}
"""What differs from the defaults of `Restart` and of `lost_minutes.Job`."""
