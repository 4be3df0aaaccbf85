"""Distinguishes the script's errors, which no restart or requeue can fix, from those of the infrastructure."""

import signal

from ....protocol.error_texts import Sign, is_from_nvrx_client
from ....protocol.faults import NO_RESTORE, DeviceError, ErrorOrigin, Fault, FaultKind

_IMPORT_ERRORS = frozenset({"ImportError", "ModuleNotFoundError"})
"""These also occur on a node that lacks a mount or a library."""

_SYNTAX_ERRORS = frozenset({"SyntaxError", "IndentationError", "TabError"})

_CODE_ERRORS = frozenset(
    {
        *_SYNTAX_ERRORS, "NameError", "TypeError", "AttributeError", "ArgumentError", "ConfigurationError",
        "UnknownSection", "UnsupportedVersion",
    }
)  # fmt: skip

_LOGIC_ERRORS = frozenset({"KeyError", "IndexError", "ZeroDivisionError", "NotImplementedError", "UnboundLocalError"})
"""Bugs that may depend on the data or on timing."""

_FILE_ERRORS = frozenset({"OSError", "FileNotFoundError", "FileExistsError", "PermissionError", "IsADirectoryError"})

_GENERAL_ERRORS = frozenset({"RuntimeError", "ValueError", "AssertionError"})
"""Exceptions that usually, but not always, indicate a bug: a faulty device may fail a script's check for NaN."""


def cannot_restore(cause: Fault) -> bool:
    """Whether the fault shows that this trainer cannot restore any of the existing checkpoints."""
    return cause.kind is FaultKind.EXCEPTION and cause.error in NO_RESTORE


def is_deterministic_error(cause: Fault) -> bool:
    """Whether the fault is a bug that a retry cannot fix. Valid only for a job that has never worked."""
    if cause.kind is FaultKind.EXCEPTION:
        return cause.error in _CODE_ERRORS | _IMPORT_ERRORS
    return cause.kind is FaultKind.EXIT and not cause.entered and cause.code != 0


def uses_nvrx_client(cause: Fault) -> bool:
    """Whether the script has failed because it has started NVRx's own `RankMonitorClient`."""
    if cause.kind is FaultKind.EXIT and cause.code == 1 and not cause.entered:
        # The script may have caught and logged an earlier error, and torch may print warnings after the last one.
        errors = [line for line in cause.detail.splitlines() if "Error: " in line]
        return any(map(is_from_nvrx_client, errors[-1:]))
    return cause.kind is FaultKind.EXCEPTION and is_from_nvrx_client(cause.message)


def is_import_error(cause: Fault) -> bool:
    """Whether an import has raised the fault's exception, or has ended a process before it reached the training."""
    if cause.kind is FaultKind.EXIT and not cause.entered:
        return _last_error_in(cause.detail) in _IMPORT_ERRORS
    return _is_one_of(cause, _IMPORT_ERRORS)


def is_gpu_setup_error(cause: Fault) -> bool:
    """Whether the driver cannot start, or NCCL cannot get a resource of its node other than GPU memory."""
    if cause.shows(Sign.DRIVER_SETUP):
        return True
    if cause.has_failed_device or cause.device_error is DeviceError.OUT_OF_MEMORY:
        return False
    return cause.shows(Sign.NCCL_FAILURE)


def is_file_server_error(cause: Fault) -> bool:
    return is_bus_error(cause) or (cause.kind is FaultKind.EXCEPTION and cause.shows(Sign.FILE_SERVER))


def is_bus_error(cause: Fault) -> bool:
    """Whether the rank or a worker of its loader has got SIGBUS, as for a mapped file that cannot be read."""
    if cause.kind is FaultKind.SIGNAL:
        return cause.code == signal.SIGBUS
    if cause.kind is FaultKind.EXIT:
        return cause.code == 128 + signal.SIGBUS  # from a shell that has started the script
    return cause.shows(Sign.WORKER_BUS_ERROR)


def is_oom_kill(cause: Fault) -> bool:
    """Whether the kernel has killed the rank or a worker of its loader."""
    return cause.kind is FaultKind.OOM or cause.shows(Sign.WORKER_KILLED)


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
    return cause.shows(Sign.NODE)


def lacks_memory(cause: Fault) -> bool:
    """Whether a rank or its loader has run out of GPU or host memory, as it would on another node."""
    if cause.is_gpu_occupied:
        return False
    if cause.shows(Sign.INFINIBAND):
        return False  # InfiniBand reports the node's limit on locked memory in the same words
    if is_oom_kill(cause) or cause.origin is ErrorOrigin.MEMORY or cause.error.endswith("MemoryError"):
        return True
    return cause.shows(Sign.MEMORY)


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


def is_syntax_error(stderr: str) -> bool:
    """Whether the stderr of a process shows that its code does not compile."""
    return _last_error_in(stderr) in _SYNTAX_ERRORS


def _last_error_in(stderr: str) -> str:
    """Return the name of the exception with which Python's traceback ends."""
    last_line = stderr.strip().rpartition("\n")[2]
    return last_line.partition(":")[0]


def _is_one_of(cause: Fault, errors: frozenset[str]) -> bool:
    return cause.kind is FaultKind.EXCEPTION and cause.error in errors and not cause.peer_error
