"""What may be imported before a process has a rank: by the fork server, and by a hot spare."""

from . import slurm_variables

LATE_MODULES = (
    "perdure.checkpoint_io.api.checkpointer",
    "perdure.checkpoint_io.restore.fetch_client",
    "perdure.worker_runtime.own_loop.inferred_boundary",
    "perdure.worker_runtime.training.loop.steps",
)
"""The parts of perdure that need torch, and that a rank therefore imports only when its trainer first uses them."""

LATE_NAMES = frozenset(
    {
        "RANK",
        "LOCAL_RANK",
        "WORLD_SIZE",
        "LOCAL_WORLD_SIZE",
        "GROUP_RANK",
        "GROUP_WORLD_SIZE",
        "NODE_RANK",
        "MASTER_ADDR",
        "MASTER_PORT",
        "CUDA_VISIBLE_DEVICES",
        *slurm_variables.NAMES,
    }
)
LATE_PREFIXES = ("PERDURE_", "_PERDURE_", "ROLE_", "TORCHELASTIC_")
"""Variables that may differ between a rank and the server, because no library reads them at import."""


def is_late(name: str) -> bool:
    return name in LATE_NAMES or name.startswith(LATE_PREFIXES)
