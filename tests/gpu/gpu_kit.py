"""How the ranks of the GPU tests choose their GPU. Ranks import this module.

NCCL refuses two ranks on one GPU only if they have the same host. So on a machine with one GPU, each process poses as a
host of its own. The ranks then connect through sockets, and their aborts, hangs and errors are NCCL's own.
"""

import os

SHARED = "TESTS_SHARE_GPU"
"""The variable that is set if all ranks use the first GPU."""


def own_gpu():
    """Return this rank's GPU. Call this before the first process group is created."""
    import torch

    if SHARED not in os.environ:
        return torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    os.environ["NCCL_HOSTID"] = f"process-{os.getpid()}"
    return torch.device("cuda", 0)
