"""The systems of `bridge_faults.py`: how each starts a node, and which fields of Bridge's configuration it sets."""

from collections.abc import Callable
from typing import NamedTuple

from bridge_faults_accounting import LOCAL_INTERVAL, RANKS, SAVE_INTERVAL
from harness import PEERS

NODES = RANKS + 1
LOCAL_DIRECTORY = "/dev/shm/local"
LOST_NODE_FILE = "lost-node"
"""Exists from the loss of a node until the next launch."""

Blocks = dict[str, dict[str, object]]


class Launch(NamedTuple):
    """What a node's command depends on.

    index: the node's position in the allocation. Node 0 coordinates the job.
    port: a free port, which is the same for all nodes.
    hang_s: the timeout for a step.
    notice_s: the time from a preemption's SIGTERM to SIGKILL.
    """

    index: int
    port: int
    hang_s: int
    notice_s: int


class System(NamedTuple):
    """A row of the table.

    launcher: returns the arguments of the Python that starts a node.
    blocks: returns the fields of Bridge's configuration for a hang timeout.
    address_file: if any node can coordinate the job, the file that the first one writes. The others start after it.
    needs_old_nvrx: whether the job needs the last NVRx that restarts in process.
    """

    title: str
    launcher: Callable[[Launch], list[str]]
    blocks: Callable[[int], Blocks]
    environment: Callable[[Launch], dict[str, str]]
    address_file: str | None = None
    needs_old_nvrx: bool = False


# ---- Bridge's configuration, as its resiliency guide describes it ---------------------------------------------

SAVES = {"save_interval": SAVE_INTERVAL, "async_save": True}
TUNED_SAVES = SAVES | {
    "ckpt_assume_constant_structure": True,
    "async_ckpt_cpu_priority": 0,  # with its default priority, the writer would wait for the stub's kernels
}
LOCAL_SAVES = {
    "non_persistent_ckpt_type": "local",
    "non_persistent_local_ckpt_dir": LOCAL_DIRECTORY,
    "non_persistent_save_interval": LOCAL_INTERVAL,
}
REPLICATION = {"replication": True, "replication_jump": 1, "replication_factor": 2}
SAVE_AT_SIGTERM = {"exit_signal_handler": True}
SECTIONS = {"enable_ft_package": True}  # without calc_ft_timeouts, so that the timeout is the same for all


def plain_blocks(hang_s: int) -> Blocks:
    return {"checkpoint": {"save": None, "load": None, "async_save": False}}


def perdure_blocks(hang_s: int) -> Blocks:
    return {"checkpoint": SAVES, "train": SAVE_AT_SIGTERM, "ft": SECTIONS}


def equal_interval_blocks(hang_s: int) -> Blocks:
    return perdure_blocks(hang_s) | {"checkpoint": SAVES | LOCAL_SAVES | REPLICATION}


def perdure_in_process_blocks(hang_s: int) -> Blocks:
    restart = {"enabled": True, "soft_timeout": hang_s, "hard_timeout": hang_s + 30}
    return equal_interval_blocks(hang_s) | {"inprocess_restart": restart}


def ft_launcher_blocks(hang_s: int) -> Blocks:
    """With replication, async_save writes nothing, because NVRx cannot pickle a process group for its worker."""
    return {"checkpoint": TUNED_SAVES | LOCAL_SAVES, "train": SAVE_AT_SIGTERM, "ft": SECTIONS}


def in_process_blocks(hang_s: int) -> Blocks:
    restart = {
        "enabled": True,
        "granularity": "rank",
        "soft_timeout": hang_s,
        "hard_timeout": hang_s + 30,
        "heartbeat_interval": 0.2,
        "heartbeat_timeout": hang_s / 4,  # only the heartbeats show that a node is lost
        "monitor_thread_interval": 0.1,
        "monitor_process_interval": 0.1,
        "progress_watchdog_interval": 0.1,
        "last_call_wait": 0.1,
        "termination_grace_time": 0.1,
    }
    # Megatron Core needs NVRx 0.7.1 for async_save, and that version cannot restart in process.
    saves = TUNED_SAVES | LOCAL_SAVES | REPLICATION | {"async_save": False}
    return {"checkpoint": saves, "train": SAVE_AT_SIGTERM, "inprocess_restart": restart}


def torchrun_blocks(hang_s: int) -> Blocks:
    """With exit_signal_handler, a surviving rank would absorb torchrun's SIGTERM, and delay each restart by 30 s."""
    return {"checkpoint": TUNED_SAVES, "dist": {"distributed_timeout_seconds_after_init": hang_s}}


# ---- the launchers --------------------------------------------------------------------------------------------


def section_timeouts(launch: Launch) -> list[str]:
    """Return the timeouts of Bridge's guide, with a shorter one for a step."""
    sections = f"setup:600,step:{launch.hang_s},checkpointing:420"
    return [f"--ft-rank_section_timeouts={sections}", "--ft-rank_out_of_section_timeout=300"]


def perdure(launch: Launch) -> list[str]:
    readme = ["--nproc=1", f"--active-world-size={RANKS}"]
    readme.append("--replication=1")
    from_slurm = ["--job=bridge", "--run-dir=run", f"--nnodes={NODES}", f"--node-rank={launch.index}"]
    return ["-m", "perdure.cli.main", "run", *readme, *from_slurm, *section_timeouts(launch)]


def perdure_without_standbys(launch: Launch) -> list[str]:
    """The ranks then copy their state exactly as often as under NVRx."""
    return [*perdure(launch), "--standby-interval=off"]


def elastic_options(launch: Launch, nodes: str, *settings: str) -> list[str]:
    settings = (f"is_host={launch.index == 0}", "join_timeout=3600", *settings)
    return [
        "--rdzv-backend=c10d",
        f"--rdzv-endpoint=127.0.0.1:{launch.port}",
        "--rdzv-id=bridge",
        f"--rdzv-conf={','.join(settings)}",
        f"--local-addr=127.0.0.{launch.index + 1}",
        f"--nnodes={nodes}",
        "--nproc-per-node=1",
        "--max-restarts=100",
        "--monitor-interval=0.05",
    ]


def torchrun(launch: Launch) -> list[str]:
    """A node is lost after three missing heartbeats."""
    heartbeat_s = max(1, launch.hang_s // 8)
    options = elastic_options(launch, str(RANKS), f"keep_alive_interval={heartbeat_s}")
    if launch.index < RANKS:
        return ["-m", "torch.distributed.run", *options]
    return [str(PEERS / "bridge_spare_torchrun.py"), LOST_NODE_FILE, *options]


def ft_launcher(launch: Launch) -> list[str]:
    """The nodes beyond the minimum are hot spares. By default, a node checks its ports before each rendezvous."""
    return [
        "-m",
        "nvidia_resiliency_ext.fault_tolerance.launcher",
        *elastic_options(launch, f"{RANKS}:{NODES}"),
        *section_timeouts(launch),
        f"--term-timeout={launch.notice_s}",
        "--workers-stop-timeout=1",
        "--ft-workload-check-interval=0.1",
        "--ft-install-exception-hook=true",
        "--ft-gpu-memory-reclaim-timeout=0",
    ]


def no_environment(launch: Launch) -> dict[str, str]:
    return {}


def elastic_environment(launch: Launch) -> dict[str, str]:
    return {
        "GROUP_RANK": str(launch.index),  # ft_launcher orders the nodes by it
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # with a shared store, every second recovery hangs
        "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100",  # by default, a rank waits a minute after a collective's failure
    }


def in_process_environment(launch: Launch) -> dict[str, str]:
    return elastic_environment(launch) | {"TORCH_NCCL_RETHROW_CUDA_ERRORS": "0", "NCCL_NVLS_ENABLE": "0"}


AUTOMATIC = "perdure"
EQUAL_INTERVAL = "perdure-equal"
IN_PROCESS = "perdure-in-process"
NVRX_ROWS = ("nvrx-in-process", "ft_launcher")
REFERENCE = "plain"
ENDPOINT = "run/endpoint.json"
SYSTEMS = {
    REFERENCE: System("no faults and no saves", torchrun, plain_blocks, elastic_environment),
    AUTOMATIC: System("perdure, the README's line", perdure, perdure_blocks, no_environment, ENDPOINT),
    EQUAL_INTERVAL: System(
        "perdure, NVRx's interval", perdure_without_standbys, equal_interval_blocks, no_environment, ENDPOINT
    ),
    IN_PROCESS: System(
        "perdure, NVRx's interval, in process",
        perdure_without_standbys,
        perdure_in_process_blocks,
        no_environment,
        ENDPOINT,
    ),
    "nvrx-in-process": System(
        "NVRx 0.7.0, in process", ft_launcher, in_process_blocks, in_process_environment, needs_old_nvrx=True
    ),
    "ft_launcher": System("NVRx 0.7.1, ft_launcher", ft_launcher, ft_launcher_blocks, elastic_environment),
    "torchrun": System("torchrun", torchrun, torchrun_blocks, elastic_environment),
}
"""In the order in which they run. The reference comes first, and so reads Bridge's files into the page cache."""
