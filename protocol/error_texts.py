"""Reads the texts of torch's errors: removes what says nothing about the cause, and finds what they point to."""

import re
from enum import Enum

_HINTS = (
    r"(CUDA|HIP) kernel errors might be asynchronously reported",
    r"For debugging consider passing ",
    r"Compile with `?TORCH_USE_(CUDA|HIP)_DSA",
    r"Device-side assertion(s were explicitly omitted| tracking was not enabled)",
    r"Search for `\w+' in https://",
)
_NATIVE_STACK = (
    r"Exception raised from .* \(most recent call first\):",
    r"frame #\d+: ",
    r"<omitting python frames>",
    r"C\+\+ CapturedTraceback:",
    r"#\d+ .* from \S+:\d+$",
)
_NOISE = re.compile(rf"\n[ \t]*({'|'.join((*_HINTS, *_NATIVE_STACK))}).*", re.MULTILINE)

_WORKER_EXITED = re.compile(r"DataLoader worker \(pid\(s\) (?P<pids>[\d, ]+)\) exited unexpectedly")
_WORKER_SIGNAL = re.compile(r"DataLoader worker \(pid (?P<pid>\d+)\) is killed by signal: [^.\n]+")

OCCUPIED_SHARE = 0.1
"""The share of a GPU that other processes must hold. The contexts of a node's other ranks take less."""
OUTSIDE_TORCH_SHARE = 0.25
"""The same if only torch's part of the rank's own memory is known. The rank's context and NCCL's buffers take less."""

_UNITS = {"bytes": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_SIZE = rf"(\d+(?:\.\d+)?) ({'|'.join(_UNITS)})"


class Sign(str, Enum):
    """What the words of an error point to."""

    NODE = "node"
    """A driver, a file or a network."""
    DRIVER_SETUP = "driver_setup"
    """CUDA cannot start on a node, as without the fabric manager, or NCCL finds no NVLink domain or no interface."""
    NCCL_FAILURE = "nccl_failure"
    """A call of NCCL to the driver or the operating system has failed. Its errors for a wrong use have other names."""
    FILE_SERVER = "file_server"
    """NFS, Lustre or FUSE reports that its server is away or has evicted it."""
    WORKER_KILLED = "worker_killed"
    WORKER_BUS_ERROR = "worker_bus_error"
    INFINIBAND = "infiniband"
    MEMORY = "memory"
    """A lack of GPU or host memory. torch's CPU allocator, cuBLAS, cuDNN and NCCL raise general errors for it."""


SIGNS = {
    Sign.NODE: re.compile(r"NCCL|NVIDIA driver|\[Errno|OSError|DistNetwork|DistBackend"),
    Sign.DRIVER_SETUP: re.compile(
        "cudaGetDeviceCount|system not yet initialized|driver initialization failed|Found no NVIDIA driver"
        "|No CUDA GPUs are available|no CUDA-capable device|busy or unavailable|unsupported display driver|IMEX|MNNVL"
        "|no socket interface found"
    ),
    Sign.NCCL_FAILURE: re.compile("unhandled (cuda|system) error|nccl(UnhandledCuda|System)Error", re.IGNORECASE),
    Sign.FILE_SERVER: re.compile(
        "Input/output error|Stale (NFS )?file handle|Transport endpoint is not connected|transport endpoint shutdown"
        r"|Remote I/O error|Host is down|Communication error on send|\[Errno 110\]"
    ),
    Sign.WORKER_KILLED: re.compile("is killed by signal: Killed"),
    Sign.WORKER_BUS_ERROR: re.compile("is killed by signal: Bus error"),
    Sign.INFINIBAND: re.compile("ibv_"),
    Sign.MEMORY: re.compile("out of memory|(can't|cannot) allocate memory|_STATUS_ALLOC_FAILED", re.IGNORECASE),
}


def signs_in(message: str) -> frozenset[Sign]:
    return frozenset(sign for sign, words in SIGNS.items() if words.search(message))


def without_hints(message: str) -> str:
    """Return an error message without torch's standard hints and native stacks.

    Their words, such as "device-side assertions", would pass for the cause. All other lines stay, because NCCL and a
    loader's worker put the cause below the first line.
    """
    return _NOISE.sub("", message)


def with_worker_signal(message: str, traceback: str) -> str:
    """Return `message` with the signal that has killed a loader's worker.

    If the rank was waiting for a batch, torch names the signal only in the cause of its exception.
    """
    exited = _WORKER_EXITED.search(message)
    if exited is None:
        return message
    for killed in _WORKER_SIGNAL.finditer(traceback):
        if killed["pid"] in exited["pids"].split(", "):
            return message.replace(exited[0], killed[0])
    return message


def is_rejected_by_megatron(message: str) -> bool:
    """Whether this is the error of Megatron's own check of a result, such as a NaN loss. It may only lead to advice."""
    return re.search(r"iteration -?\d+: Unexpected result ", message) is not None


def is_from_nvrx_client(message: str) -> bool:
    """Whether this is the error with which NVRx's `RankMonitorClient` fails under any launcher but ft_launcher."""
    return "FT_RANK_MONITOR_IPC_SOCKET env variable should be set" in message


def is_device_side_assert(message: str) -> bool:
    """Whether a kernel's assertion has failed. The error surfaces at any later call of CUDA, so its place varies."""
    return "device-side assert" in message


def is_gpu_occupied(message: str) -> bool:
    """Whether the figures in the error of torch's allocator show that other processes hold the memory that it lacks."""
    wanted = _bytes_in(message, "Tried to allocate {}")
    total = _bytes_in(message, "total capaci?ty of {}", "{} total capacity")
    free = _bytes_in(message, "{} (?:is )?free")
    if total is None or free is None:
        return False
    # In a container, torch does not recognize its own process among those that the driver lists.
    own = _bytes_in(message, "this process has {} memory in use")
    share = OCCUPIED_SHARE
    if own is None:
        own = _held_by_torch(message)
        share = OUTSIDE_TORCH_SHARE
    if own is None or own + (wanted or 0) > total:  # the request would not fit on an idle GPU either
        return False
    return total - free - own > share * total


def _held_by_torch(message: str) -> float | None:
    allocated = _bytes_in(message, "{} is allocated by PyTorch")
    if allocated is None:
        return _bytes_in(message, "{} reserved in total by PyTorch")
    return allocated + (_bytes_in(message, "{} is reserved by PyTorch but unallocated") or 0)


def _bytes_in(message: str, *wordings: str) -> float | None:
    """Return the size in the first of `wordings` that `message` has. Each is a pattern with `{}` for the size."""
    for wording in wordings:
        if found := re.search(wording.format(_SIZE), message):
            return float(found[1]) * _UNITS[found[2]]
    return None
