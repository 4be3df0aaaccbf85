"""The two jobs of `lost_minutes.py`, their stalls and their restarts. performance.md has each time's source."""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

LLAMA_PARAMETERS = 405e9
STATE_BYTES = 14
"""For each parameter: a bf16 weight, its fp32 copy, and Adam's two moments."""
WEIGHT_BYTES = 2
WEIGHTS_LOAD_S = 65
"""The published load of a checkpoint, which reads only the weights."""
WARMED_UP_SHARE = 371 / 866
"""What was left of the time until the first step's end, in the one public job whose stages have warmed up at once."""


class Stalls(NamedTuple):
    """The CPU seconds for which one copy to host memory holds up a rank's training, without a GPU's transfer."""

    perdure_s: float
    peer_s: float


BRIDGE_STALLS = {
    "dense": Stalls(perdure_s=0.077, peer_s=0.36),
    "experts": Stalls(perdure_s=0.14, peer_s=0.71),
}
"""From `checkpoint_megatron.py`. The peer is NVRx."""
OWN_LOOP_STALLS = {
    "dense": Stalls(perdure_s=0.066, peer_s=0.066),
    "experts": Stalls(perdure_s=1.1, peer_s=1.1),
}
"""The longest stalls that `standby.py` has measured for `llama` and `moe`. The peers are assumed to have the same."""


def assumption(default: float, meaning: str) -> Any:
    return field(default=default, metadata={"help": meaning})


def state_gb(parameters: float, ranks: float) -> float:
    """Return the state of one rank."""
    return STATE_BYTES * parameters / ranks / 1e9


def copy_times(rank_gb: float) -> dict[str, float]:
    """Return the times that grow with a rank's state, from assumed speeds in GB/s."""
    return {
        "to_host_s": rank_gb / 20,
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

    stop_s: float = assumption(5, "stopping the ranks, within a job that keeps its nodes")
    imports_s: float = assumption(26, "launching new processes, and their imports")
    groups_s: float = assumption(65, "creating the process groups, and connecting NCCL")
    setup_s: float = assumption(5, "building the model, the optimizer, and data sets with cached indices")
    graphs_s: float = assumption(27, "capturing CUDA graphs, which every kind of restart repeats")
    first_step_s: float = assumption(56, "what the first step takes beyond a usual one, with warm caches")
    cold_first_step_s: float = assumption(197, "the same with cold caches")
    stages: float = assumption(8, "the number of pipeline stages")

    def seconds(self, *, has_imports: bool, compilation: Compilation, is_cold: bool) -> float:
        """Return the time of one system's restart. is_cold: take the upper end of the first step's range."""
        seconds = self.stop_s + self.groups_s + self.setup_s + self.graphs_s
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
        "cold_first_step_s": 210,
    },
}
"""What differs from the defaults of `Restart` and of `lost_minutes.Job`."""
