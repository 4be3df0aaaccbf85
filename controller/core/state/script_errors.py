"""Distinguishes the script's errors, which no restart or requeue can fix, from those of the infrastructure."""

import re

from ....protocol.faults import MEMORY_TEXT, NO_RESTORE, DeviceError, ErrorOrigin, Fault, FaultKind

_IMPORT_ERRORS = frozenset({"ImportError", "ModuleNotFoundError"})
"""These also occur on a node that lacks a mount or a library."""

_CODE_ERRORS = frozenset(
    {
        "SyntaxError", "IndentationError", "TabError", "NameError", "TypeError", "AttributeError", "ArgumentError",
        "ConfigurationError", "UnknownSection", "UnsupportedVersion",
    }
)  # fmt: skip

_LOGIC_ERRORS = frozenset({"KeyError", "IndexError", "ZeroDivisionError", "NotImplementedError", "UnboundLocalError"})
"""Bugs that may depend on the data or on timing."""

_FILE_ERRORS = frozenset({"OSError", "FileNotFoundError", "FileExistsError", "PermissionError", "IsADirectoryError"})

_GENERAL_ERRORS = frozenset({"RuntimeError", "ValueError", "AssertionError"})
"""Exceptions that usually, but not always, indicate a bug: a faulty device may fail a script's check for NaN."""

_NODE_ERRORS = ("NCCL", "NVIDIA driver", "[Errno", "OSError", "DistNetwork", "DistBackend")
"""Parts of the messages of errors from drivers, files and networks."""

_DRIVER_SETUP = re.compile(
    "cudaGetDeviceCount|system not yet initialized|driver initialization failed|Found no NVIDIA driver"
    "|No CUDA GPUs are available|no CUDA-capable device|busy or unavailable|unsupported display driver|IMEX|MNNVL"
    "|no socket interface found"
)
"""CUDA cannot start on a node, as without the fabric manager, or NCCL finds no NVLink domain or no interface."""

_NCCL_FAILURE = re.compile("unhandled (cuda|system) error|nccl(UnhandledCuda|System)Error", re.IGNORECASE)
"""A call of NCCL to the driver or the operating system has failed. Its errors for a wrong use have other names."""

_FILE_SERVER = re.compile(
    "Input/output error|Stale (NFS )?file handle|Transport endpoint is not connected|transport endpoint shutdown"
    r"|Remote I/O error|Host is down|Communication error on send|\[Errno 110\]"
)
"""The texts of the errors with which NFS, Lustre and FUSE report that their server is away or has evicted them."""

_WORKER_KILLED = "is killed by signal: Killed"


def cannot_restore(cause: Fault) -> bool:
    """Whether the fault shows that this trainer cannot restore any of the existing checkpoints."""
    return cause.kind is FaultKind.EXCEPTION and cause.error in NO_RESTORE


def is_deterministic_error(cause: Fault) -> bool:
    """Whether the fault is a bug that a retry cannot fix. Valid only for a job that has never worked."""
    if cause.kind is FaultKind.EXCEPTION:
        return cause.error in _CODE_ERRORS | _IMPORT_ERRORS
    return cause.kind is FaultKind.EXIT and not cause.entered and cause.code != 0


def is_import_error(cause: Fault) -> bool:
    """Whether an import has raised the fault's exception, or has ended a process before it reached the training."""
    if cause.kind is FaultKind.EXIT and not cause.entered:
        return _last_error_in(cause.detail) in _IMPORT_ERRORS
    return _is_one_of(cause, _IMPORT_ERRORS)


def is_gpu_setup_error(cause: Fault) -> bool:
    """Whether the driver cannot start, or NCCL cannot get a resource of its node other than GPU memory."""
    if _DRIVER_SETUP.search(cause.message):
        return True
    if cause.has_failed_device or cause.device_error is DeviceError.OUT_OF_MEMORY:
        return False
    return _NCCL_FAILURE.search(cause.message) is not None


def is_file_server_error(cause: Fault) -> bool:
    return cause.kind is FaultKind.EXCEPTION and _FILE_SERVER.search(cause.message) is not None


def is_oom_kill(cause: Fault) -> bool:
    """Whether the kernel has killed the rank or a worker of its loader."""
    return cause.kind is FaultKind.OOM or _WORKER_KILLED in cause.message


def is_likely_bug(cause: Fault) -> bool:
    """Whether the fault is an exception that usually, but not always, indicates a bug."""
    return _is_one_of(cause, _LOGIC_ERRORS | _GENERAL_ERRORS)


def is_bug(cause: Fault, *, repeated: bool) -> bool:
    """Whether the type of an exception shows that the script is at fault. repeated: a retry has raised it again."""
    if repeated:
        return _is_one_of(cause, _CODE_ERRORS | _LOGIC_ERRORS)
    return _is_one_of(cause, _CODE_ERRORS)


def is_unrelated_to_state(cause: Fault) -> bool:
    """Whether the fault is a mistake in the code, a missing module or a file error, which repeated steps cannot fix."""
    return _is_one_of(cause, _CODE_ERRORS | _LOGIC_ERRORS | _IMPORT_ERRORS | _FILE_ERRORS)


def may_come_from_node(cause: Fault) -> bool:
    """Whether the fault names a device, a file system or a network, so that other nodes may not have it."""
    if cause.kind is FaultKind.HEALTH_CHECK or cause.device_error is not None:
        return True
    return any(part in cause.message for part in _NODE_ERRORS)


def lacks_memory(cause: Fault) -> bool:
    """Whether a rank or its loader has run out of GPU or host memory, as it would on another node."""
    if cause.is_gpu_occupied:
        return False
    if "ibv_" in cause.message:
        return False  # InfiniBand reports the node's limit on locked memory in the same words
    if is_oom_kill(cause) or cause.origin is ErrorOrigin.MEMORY or cause.error.endswith("MemoryError"):
        return True
    return MEMORY_TEXT.search(cause.message) is not None


def lacks_host_memory(cause: Fault) -> bool:
    return lacks_memory(cause) and cause.device_error is None


def is_own_error(cause: Fault) -> bool:
    """Whether the script has raised or exited by itself, without a sign of a failed device, network or peer."""
    if cause.peer_error or may_come_from_node(cause):
        return False
    if cause.kind is FaultKind.EXIT:
        return cause.code <= 128  # a shell reports a signal with a higher code
    return cause.kind is FaultKind.EXCEPTION


def is_bug_at_start(stderr: str, *, everywhere: bool) -> bool:
    """Whether the stderr of a process that could not start ends with a bug. everywhere: no process could start."""
    error = _last_error_in(stderr)
    return error in _CODE_ERRORS | _LOGIC_ERRORS or (everywhere and error in _IMPORT_ERRORS)


def _last_error_in(stderr: str) -> str:
    """Return the name of the exception with which Python's traceback ends."""
    last_line = stderr.strip().rpartition("\n")[2]
    return last_line.partition(":")[0]


def _is_one_of(cause: Fault, errors: frozenset[str]) -> bool:
    return cause.kind is FaultKind.EXCEPTION and cause.error in errors and not cause.peer_error
