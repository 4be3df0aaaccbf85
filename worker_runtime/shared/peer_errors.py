"""Recognises the errors that report another rank's failure. A rank that fails with such an error is a victim."""

import re
from collections.abc import Collection

from ...protocol.faults import WAIT_TIMEOUT_TEXT
from ...protocol.reports.checked_step import PEER_REJECTED

PEER_TYPES = frozenset({"DistStoreError", "DistNetworkError", PEER_REJECTED})
"""Exception types that torch raises only for a lost connection, and ours for a rank that others have stopped."""

# They count only in a RuntimeError, as torch raises it: a trainer's OSError about a broken pipe to its logger is its
# own fault.
_PEER_WORDS = (
    "connection closed by peer",
    "connection reset by peer",
    "connection refused",
    "broken pipe",
    "timed out waiting",
    "socket timeout",
    "application timeout caused pair closure",
    "remote process exited",
    "closed by remote peer",
    "ncclremoteerror",
    "ncclsystemerror",
    "unhandled system error",
    "watchdog caught collective operation timeout",
    "watchdog detected operation timeout",
    "nccl operation timed out",
    "failed to pass monitoredbarrier",
    "communicator was aborted",
    "/gloo/transport/",
)


_OWN_WORDS = (
    *("ncclunhandledcudaerror", "unhandled cuda error", "ncclinvalidusage", "invalid usage"),
    *("ncclinvalidargument", "invalid argument (run with", "ncclinternalerror", "internal error - please report"),
    *("cuda error", "cuda driver error", "out of memory"),
)
"""NCCL's errors that are the rank's own, by name and by the text of `ncclGetErrorString`, and CUDA's."""

_OWN_RESOURCE = re.compile(
    "no space left|cannot allocate memory|too many open files|creating shared memory|failed to extend /dev/shm"
    r"|no socket interface found|mnnvl|imex|ibv_\w+ failed(?!.*(timed out|unreachable))"
)
"""The reasons for which NCCL's system error is the rank's own. Otherwise that error usually means a lost connection."""

_MISMATCH = "op.preamble.length"
"""gloo's transport has received more bytes than it expected, because the ranks have called different collectives."""

_NCCL_REASON = re.compile(r"\n(?:.*\n){0,4}?.*Last error: *\n?(?!Exception raised from)(?P<reason>\S.*)", re.IGNORECASE)
"""torch quotes NCCL's last warning, which may be empty, a few lines below the first line of its message."""


def with_nccl_reason(message: str) -> str:
    """Repeat NCCL's own reason for an error in the first line of `message`, which is all that the console shows."""
    first_line = message.partition("\n")[0]
    found = _NCCL_REASON.match(message, len(first_line))
    if found is None or "NCCL" not in first_line:
        return message
    return f"{first_line.rstrip()}: {found['reason'].rstrip()}{message.removeprefix(first_line)}"


def names_peer_gpu(message: str) -> bool:
    """Whether `message` quotes `cudaErrorContained`, which all GPUs get that access a failed one over NVLink."""
    return "invalid access of peer gpu memory" in message.lower()


def blames_a_peer(types: Collection[str], message: str) -> bool:
    """Return whether an exception means that another rank has failed.

    Args:
        types: The names of the exception's class and, as far as they are known, of its base classes.
        message: The exception's text.
    """
    if names_peer_gpu(message) or WAIT_TIMEOUT_TEXT.search(message):
        return True
    text = message.lower()
    if _MISMATCH in text:
        return False
    if "unhandled system error" in text and _OWN_RESOURCE.search(text):
        return False
    names_a_peer = any(words in text for words in _PEER_WORDS)
    if "DistBackendError" in types:
        return names_a_peer or not any(words in text for words in _OWN_WORDS)
    return not PEER_TYPES.isdisjoint(types) or ("RuntimeError" in types and names_a_peer)
