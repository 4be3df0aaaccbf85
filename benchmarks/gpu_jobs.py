"""The jobs of `gpu.py`: their launchers, their scripts and the scripts' options. Each job has one rank."""

import sys
from pathlib import Path
from typing import Any, NamedTuple

from harness import PEERS, PERDURE, free_port

SCRIPTS = Path(__file__).resolve().parents[1] / "tests" / "gpu" / "whole_jobs"
SAVE, LOCAL = "save", "local"
"""The directories of the checkpoints, within that of a job."""
Options = dict[str, Any]


class Sizes(NamedTuple):
    """The models, as options of the scripts, and the steps between two checkpoints.

    interval: for checkpoints that are written. It must be longer than a write, or the peers would wait for that.
    """

    bridge: Options
    experts: Options
    loop: Options
    short_steps: Options
    interval: int
    standby_interval: int
    transfer_bytes: int


TINY = {"layers": 1, "width": 64, "sequence": 8, "batch": 1}
SMALLEST = Sizes(TINY, TINY, TINY, TINY | {"steps": 60}, interval=6, standby_interval=6, transfer_bytes=1 << 20)
FULL = Sizes(
    bridge={"layers": 14, "width": 2048, "sequence": 1024, "batch": 4},
    experts={"layers": 10, "width": 1024, "sequence": 1024, "batch": 4},
    loop={"layers": 28, "width": 1536, "sequence": 2048, "batch": 8},
    short_steps={"layers": 12, "width": 768, "sequence": 1024, "batch": 10, "steps": 300},
    interval=32,
    standby_interval=10,
    transfer_bytes=10 * 10**9,
)
MEASURED_SAVES = 2
TRIALS = 2
"""perdure's first saves in a process do not overlap the next step, and so are left out, like a peer's first save."""


class Plan(NamedTuple):
    """One job.

    launcher: the command that precedes the script.
    interval: the steps between its checkpoints, or 0.
    first_saves: how many checkpoints come before the measured ones.
    faults: the kinds of fault that follow the last measured interval.
    is_relaunched: the job is killed at its end, and launched again to time a restore from `save`.
    """

    name: str
    launcher: list[str]
    script: Path
    options: Options
    interval: int = 0
    first_saves: int = 0
    faults: tuple[str, ...] = ()
    is_relaunched: bool = False

    @property
    def last_step(self) -> int:
        """The step after which the job is killed, so that no system spends time on a last checkpoint."""
        if self.interval:
            return self.interval * (1 + self.first_saves + MEASURED_SAVES)
        return self.options["steps"]

    def script_options(self) -> Options:
        steps = range(self.last_step - len(self.faults) + 1, self.last_step + 1)
        faults = {step: f"{kind} 0" for step, kind in zip(steps, self.faults, strict=True)}
        return self.options | {"steps": 2 * self.last_step, "faults": faults, "is_deterministic": False, "waits": True}


# ---- launchers ------------------------------------------------------------------------------------------------


def elastic_options() -> list[str]:
    rendezvous = ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--rdzv-conf=is_host=1"]
    return [*rendezvous, "--local-addr=127.0.0.1", "--nnodes=1", "--nproc-per-node=1"]


def torchrun() -> list[str]:
    return [sys.executable, "-m", "torch.distributed.run", *elastic_options()]


def ft_launcher() -> list[str]:
    """Its intervals are shorter than by default, and the timeouts are those of Bridge's guide."""
    return [
        sys.executable,
        "-m",
        "nvidia_resiliency_ext.fault_tolerance.launcher",
        *elastic_options(),
        "--max-restarts=5",
        "--monitor-interval=0.05",
        "--workers-stop-timeout=1",
        "--ft-workload-check-interval=0.1",
        "--ft-install-exception-hook=true",
        "--ft-gpu-memory-reclaim-timeout=0",
        "--ft-rank_section_timeouts=setup:600,step:180,checkpointing:420",
        "--ft-rank_out_of_section_timeout=300",
    ]


def perdure(*options: str) -> list[str]:
    """The timeouts let a job wait for its turn after its imports."""
    return [*PERDURE, "run", "--nproc=1", "--run-dir=run", "--forming-timeout=1h", "--startup-timeout=1h", *options]


# ---- the parts ------------------------------------------------------------------------------------------------

BRIDGE = SCRIPTS / "train_bridge.py"
PEERS_BRIDGE = PEERS / "gpu_bridge.py"
RARE = 10_000
MEGATRONS_WRITER = {"custom_manager_class": "megatron.bridge.training.checkpointing.DefaultCheckpointManager"}
EXPERTS = {
    "num_moe_experts": 16,
    "moe_router_topk": 2,
    "moe_token_dispatcher_type": "alltoall",
    "add_bias_linear": False,
    "bias_activation_fusion": False,
}


def with_blocks(size: Options, model: Options, fields: Options, **blocks: Options) -> Options:
    checkpoint = {"save": SAVE, "load": SAVE, "save_interval": RARE, "async_save": True, "most_recent_k": 1}
    return size | {"blocks": {"model": model, "checkpoint": checkpoint | fields, **blocks}}


def frequent_checkpoints(sizes: Sizes, size: Options, model: Options, *, has_faults: bool) -> list[Plan]:
    """Return the jobs of Bridge with standby checkpoints, and that with NVRx's local checkpoints."""
    standbys = perdure(f"--standby-interval={sizes.standby_interval}")
    own = with_blocks(size, model, {})
    megatrons = with_blocks(size, model, MEGATRONS_WRITER)
    local_fields = {
        "non_persistent_ckpt_type": "local",
        "non_persistent_local_ckpt_dir": LOCAL,
        "non_persistent_save_interval": sizes.interval,
        "ckpt_assume_constant_structure": True,
    }
    local = with_blocks(size, model, local_fields, ft={"enable_ft_package": True})
    kill = ("kill",) if has_faults else ()
    both = ("kill", "exception") if has_faults else ()
    return [
        Plan("perdure-standby", standbys, BRIDGE, own, sizes.standby_interval, TRIALS),
        Plan("nvrx-local", ft_launcher(), PEERS_BRIDGE, local, sizes.interval, 1, both),
        Plan("perdure-standby-megatrons-writer", standbys, BRIDGE, megatrons, sizes.standby_interval, TRIALS, kill),
    ]


def bridge_plans(sizes: Sizes) -> list[Plan]:
    plain = with_blocks(sizes.bridge, {}, {"save": None, "load": None, "async_save": False})
    durable = with_blocks(sizes.bridge, {}, {"save_interval": sizes.interval})
    tuned_fields = {"save_interval": sizes.interval, "ckpt_assume_constant_structure": True}
    tuned = with_blocks(sizes.bridge, {}, tuned_fields, ft={"enable_ft_package": True})
    return [
        Plan("torchrun", torchrun(), BRIDGE, plain | {"steps": sizes.interval}),
        Plan("perdure", perdure(), BRIDGE, durable, sizes.interval, TRIALS, ("kill", "exception"), is_relaunched=True),
        Plan("async-save", ft_launcher(), PEERS_BRIDGE, tuned, sizes.interval, 1, ("kill",)),
        *frequent_checkpoints(sizes, sizes.bridge, {}, has_faults=True),
    ]


def experts_plans(sizes: Sizes) -> list[Plan]:
    model = EXPERTS | {"moe_ffn_hidden_size": 2 * sizes.experts["width"]}
    return frequent_checkpoints(sizes, sizes.experts, model, has_faults=False)


def loop_plans(sizes: Sizes) -> list[Plan]:
    plain, loop = SCRIPTS / "train_plain.py", SCRIPTS / "train_loop.py"
    large = sizes.loop | {"parallelism": "none"}
    short = sizes.short_steps | {"parallelism": "none", "log_interval": 10}
    saves = (f"--save={SAVE}", "--most-recent-k=1")
    durable = perdure(*saves, f"--save-interval={sizes.interval}")
    rare = (*saves, f"--save-interval={RARE}")
    standbys = perdure(*rare, f"--standby-interval={sizes.standby_interval}")
    torchs = large | {"blocks": {"checkpoint": {"save": SAVE, "save_interval": sizes.interval}}}
    faults = ("kill", "exception")
    return [
        Plan("torchrun", torchrun(), plain, large | {"steps": sizes.interval}),
        Plan("perdure", durable, loop, large, sizes.interval, TRIALS, faults, is_relaunched=True),
        Plan("async-save", ft_launcher(), PEERS / "gpu_async_save.py", torchs, sizes.interval, 1, faults),
        Plan("perdure-standby", standbys, loop, large, sizes.standby_interval, TRIALS),
        Plan("torchrun-short-steps", torchrun(), plain, short),
        Plan("perdure-short-steps", perdure(*rare), loop, short),
        Plan(
            "probes", torchrun(), PEERS / "gpu_probes.py", short | {"blocks": {"copy": {"bytes": sizes.transfer_bytes}}}
        ),
    ]


PARTS = {"bridge": bridge_plans, "experts": experts_plans, "loop": loop_plans}
