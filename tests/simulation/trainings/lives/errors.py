"""The errors of the catalogue, in the words of NCCL, CUDA, torch and Linux, and the faults that a rank makes of them.

NCCL's texts are those of its library, or of the reports in `tests/controller/core/policies/real_errors.md`.
"""

from __future__ import annotations

import builtins
from dataclasses import dataclass
from functools import cache
from unittest import mock

from perdure.protocol.errors import note_other_checkpoint
from perdure.protocol.faults import Fault
from perdure.protocol.names import Slot
from perdure.worker_runtime.collectives.sticky_errors import DeviceAnswer
from perdure.worker_runtime.rank import failure

SCRIPT = "/workspace/pretrain.py"
MODEL = "/workspace/model.py"
LIBRARIES = "/usr/local/lib/python3.12/dist-packages"

IN_IMPORT = ((SCRIPT, 3),)
IN_DEVICE_SETUP = ((SCRIPT, 40), (f"{LIBRARIES}/torch/cuda/__init__.py", 410))
IN_COLLECTIVE = ((SCRIPT, 40), (f"{LIBRARIES}/torch/distributed/distributed_c10d.py", 2935))
IN_DATASET = ((SCRIPT, 40), (f"{LIBRARIES}/megatron/core/datasets/indexed_dataset.py", 250))
IN_LOADER = ((SCRIPT, 40), (f"{LIBRARIES}/torch/utils/data/dataloader.py", 733))
IN_RESTORE = ((SCRIPT, 40), (f"{LIBRARIES}/megatron/bridge/training/checkpointing.py", 1300))
IN_MODEL = ((SCRIPT, 40), (MODEL, 88))

WORKING_GPU = DeviceAnswer(None)
NCCL_RESULTS = {
    "ncclSystemError": (
        "unhandled system error (run with NCCL_DEBUG=INFO for details)",
        "System call (e.g. socket, malloc) or external library call failed or device error.",
    ),
    "ncclUnhandledCudaError": (
        "unhandled cuda error (run with NCCL_DEBUG=INFO for details)",
        "Call to CUDA function failed.",
    ),
    "ncclInternalError": ("internal error - please report this issue to the NCCL developers", "Internal check failed."),
}


@dataclass(frozen=True)
class Error:
    """An exception in a rank.

    frames: the files and lines of its traceback, outermost first.
    gpu: the GPU's answer to the query for a sticky error; None if the process has no context.
    can_read_other_checkpoint: the result of the rank's test after a failed restore.
    """

    name: str
    text: str
    frames: tuple[tuple[str, int], ...] = ()
    gpu: DeviceAnswer | None = WORKING_GPU
    can_read_other_checkpoint: bool | None = None


@cache
def fault_of(error: Error) -> Fault:
    """Return the fault that the runtime reports for `error`. Its process, round and step are placeholders."""
    kind = getattr(builtins, error.name, None) or type(error.name, (RuntimeError,), {})
    exception = kind(error.text)
    note_other_checkpoint(exception, is_readable=error.can_read_other_checkpoint)
    if error.frames:
        exception = _raised(exception, error.frames)
    with mock.patch.object(failure, "ask_devices", return_value=error.gpu):
        return failure.FaultFactory(Slot(""), 0).exception(exception, 0, -1)


def _raised(exception: Exception, frames: tuple[tuple[str, int], ...]) -> Exception:
    """Return `exception` with a traceback of these frames."""
    inner = None
    for file, line in reversed(frames):
        statement = "raise exception" if inner is None else "inner()"
        names = {"exception": exception, "inner": inner}
        exec(compile("\n" * (line - 1) + f"def call(): {statement}", file, "exec"), names)
        inner = names["call"]
    try:
        inner()
    except Exception as raised:
        return raised.with_traceback(raised.__traceback__.tb_next)
    raise AssertionError("the innermost frame raises")


# ---- the network --------------------------------------------------------------------------------------------------


def nccl_error(result: str, reason: str) -> Error:
    """Return the error of a call of NCCL, as torch raises it."""
    summary, explanation = NCCL_RESULTS[result]
    first_line = f"NCCL error in: /pytorch/torch/csrc/distributed/c10d/NCCLUtils.cpp:93, {summary}, NCCL version 2.29.3"
    return Error("DistBackendError", f"{first_line}\n{result}: {explanation}\nLast error:\n{reason}", IN_COLLECTIVE)


def retries_exceeded(peer: str | None) -> Error:
    """Return the error that the runtime thread reports when InfiniBand gives up on `peer`, with error 12."""
    reason = "a network link or a peer has failed"
    if peer is not None:
        reason = (
            f"NET/IB: Got completion from peer {peer}<44206> with status=IBV_WC_RETRY_EXC_ERR(12) "
            "opcode=IBV_WC_SEND(0) vendor_err=129 hca mlx5_0"
        )
    return Error("DistBackendError", f"NCCL reports COMM_ERROR in process group '4': {reason}")


def no_route(peer: str) -> Error:
    return nccl_error("ncclSystemError", f"ncclOsSocketPollConnect to {peer}<37021> failed with error No route to host")


QUEUE_PAIR_TIMEOUT = nccl_error(
    "ncclSystemError",
    "Call to ibv_modify_qp failed with 110 Connection timed out, on dev mlx5_0:1, curr state INIT, next state RTR",
)
NO_SOCKET_INTERFACE = nccl_error("ncclInternalError", "Bootstrap : no socket interface found")
NO_IMEX = nccl_error(
    "ncclSystemError",
    "MNNVL (cliqueSize 64) is available but not working on this system. Check the IMEX configuration "
    "(nvidia-imex-ctl -N). Set NCCL_MNNVL_ENABLE=0 to ignore this issue.",
)
NO_IMEX_HANDLE = nccl_error("ncclUnhandledCudaError", "Cuda failure 800 'operation not permitted'")
STORE_LOST = Error(
    "DistNetworkError", "this rank has lost the connection to the round's store on rank 0's node", IN_COLLECTIVE
)
STORE_TIMEOUT = Error(
    "DistNetworkError", "The client socket has timed out after 30000ms while trying to connect.", IN_COLLECTIVE
)

# ---- GPUs ---------------------------------------------------------------------------------------------------------


def sticky_error(text: str) -> Error:
    return Error("AcceleratorError", f"CUDA error: {text}", IN_MODEL, DeviceAnswer(f"CUDA error: {text}"))


LAUNCH_FAILURE = sticky_error("unspecified launch failure")
ECC_ERROR = sticky_error("uncorrectable ECC error encountered")
DEVICE_SIDE_ASSERT = sticky_error("device-side assert triggered")
NO_DEVICE = Error(
    "RuntimeError", "CUDA error: CUDA-capable device(s) is/are busy or unavailable", IN_DEVICE_SETUP, None
)
ERROR_802 = Error(
    "RuntimeError",
    "Unexpected error from cudaGetDeviceCount(). Error 802: system not yet initialized",
    IN_DEVICE_SETUP,
    None,
)
FILLED_GPU = Error(
    "OutOfMemoryError",
    "CUDA out of memory. Tried to allocate 290.00 MiB. GPU 0 has a total capacity of 93.00 GiB of which 134.94 MiB is "
    "free. Process 118636 has 71.62 GiB memory in use. Including non-PyTorch memory, this process has 21.24 GiB memory "
    "in use. Of the allocated memory 19.85 GiB is allocated by PyTorch, and 731.17 MiB is reserved by PyTorch but "
    "unallocated.",
    IN_MODEL,
)

# ---- files --------------------------------------------------------------------------------------------------------

NO_MODULE = Error("ModuleNotFoundError", "No module named 'our_model'", IN_IMPORT, None)
NO_DATA = Error("FileNotFoundError", "[Errno 2] No such file or directory: '/data/corpus.idx'", IN_DATASET)
STALE_HANDLE = "[Errno 116] Stale file handle"
SERVER_ERRORS = (
    "[Errno 5] Input/output error",
    "[Errno 107] Transport endpoint is not connected",
    "[Errno 108] Cannot send after transport endpoint shutdown",
)
"""What the clients of NFS, of a FUSE file system and of Lustre get while their server is away."""


def dataset_error(reason: str) -> Error:
    return Error("OSError", f"{reason}: '/data/corpus.idx'", IN_DATASET)


def loader_error(reason: str) -> Error:
    """Return the error of a DataLoader's worker, as torch raises it again in the rank."""
    text = (
        "Caught OSError in DataLoader worker process 0.\nOriginal Traceback (most recent call last):\n"
        f'  File "{LIBRARIES}/megatron/core/datasets/indexed_dataset.py", line 450, in read\n'
        f"OSError: {reason}: '/data/corpus.bin'\n"
    )
    return Error("OSError", text, IN_LOADER)


def restore_error(step: int, reason: str, *, can_read_other: bool) -> Error:
    text = f"step {step} (round 0) cannot be restored: shard 0: durable tier: /save/iter_{step:07}: {reason}"
    return Error("RestoreError", text, IN_RESTORE, can_read_other_checkpoint=can_read_other)


# ---- the program --------------------------------------------------------------------------------------------------

SHAPE_ERROR = Error(
    "RuntimeError",
    "The size of tensor a (4096) must match the size of tensor b (4095) at non-singleton dimension 1",
    IN_MODEL,
)
BAD_SAMPLE = Error("ValueError", "a document has no tokens", IN_MODEL)
OWN_ERROR = Error("RuntimeError", "the tokenizer's cache has a wrong checksum", IN_MODEL)
KEY_ERROR = Error("KeyError", "loss_mask", IN_MODEL)
TYPE_ERROR = Error("TypeError", "unsupported operand type(s) for /: 'NoneType' and 'int'", IN_MODEL)
