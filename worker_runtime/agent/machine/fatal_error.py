"""Parses the error for which native code has ended a process with a signal from its last output on stderr. Pure.

torch reports many errors by aborting the process: an NCCL watchdog does so after a CUDA error, a network error or a
timeout, and so does a destructor that meets a sticky CUDA error. Only messages that are printed on the way to such an
abort count here. A Python traceback does not, because a script may print one and continue.
"""

import re
import signal
from typing import NamedTuple

from ....protocol.host.text import USER_TEXT_LIMIT, clean, clip
from ...shared.peer_errors import blames_a_peer, with_nccl_reason

CRASHES = frozenset({-signal.SIGABRT, -signal.SIGSEGV, -signal.SIGBUS, -signal.SIGILL, -signal.SIGFPE})
"""The exit codes of the signals that a process causes itself. Its output says nothing about any other signal."""

_TERMINATE = re.compile(r"terminate called after throwing an instance of '(?P<type>[^'\n]+)'")
_WHAT = re.compile(r"  what\(\):  (?P<text>.+)")
"""The two lines of libstdc++ for an uncaught C++ exception. Other threads may print between them."""

_WATCHDOG_CUDA_ERROR = re.compile(r"(?: event query|thread terminated with exception): (?P<text>CUDA error: .+)")
"""What the watchdog of either NCCL backend logs first. The abort message of `ProcessGroupNCCL2` omits the error."""
_NCCL2_ABORT = re.compile(r"\] Aborting process on rank \d+ due to (?:\w+ - )?(?P<text>.+)")
_FATAL_LOG = re.compile(r"\[F\d{4} [\d:.]+ \S+\] (?P<text>.+)")
"""torch's `LOG(FATAL)`, with which its heartbeat monitor ends a process."""

_BOILERPLATE = re.compile(r"\[PG [^\]]*\] +|Process group watchdog thread terminated with exception: ")
_COMMUNICATION_LIBRARIES = ("c10::", "gloo::")


class FatalError(NamedTuple):
    """The error for which a process has aborted.

    message: the error, in one line.
    peer_error: the error is only a consequence of another rank's failure.
    """

    message: str
    peer_error: bool


def fatal_error_of(code: int, last_output: str) -> FatalError | None:
    """Return the error that has ended a process with the exit code `code`; None if its output shows none.

    last_output: what the process wrote to stderr just before it died; see `StderrTail.last_output`
    """
    if code not in CRASHES:
        return None
    # A CUDA error comes first, because the message of the abort that follows it may omit it.
    if logged := _WATCHDOG_CUDA_ERROR.search(last_output):
        return _fatal_error(logged["text"])
    if thrown := _last_match(_TERMINATE, last_output):
        return _uncaught(thrown["type"], _WHAT.search(last_output, thrown.end()))
    if aborted := _last_match(_NCCL2_ABORT, last_output):
        return _fatal_error(f"NCCL error: {aborted['text']}", "RuntimeError")
    if fatal := _last_match(_FATAL_LOG, last_output):
        return _fatal_error(fatal["text"])
    return None


def _last_match(pattern: re.Pattern[str], text: str) -> re.Match[str] | None:
    return max(pattern.finditer(text), key=lambda match: match.start(), default=None)


def _uncaught(type_name: str, what: re.Match[str] | None) -> FatalError:
    """Return the error for a C++ exception. Only those of torch and gloo can mean that another rank is gone."""
    if what is None:
        return _fatal_error(type_name)
    if not type_name.startswith(_COMMUNICATION_LIBRARIES):
        return _fatal_error(what["text"])
    text = with_nccl_reason(what.string[what.start("text") :]).partition("\n")[0]
    return _fatal_error(text, type_name.rpartition("::")[2], "RuntimeError")


def _fatal_error(text: str, *types: str) -> FatalError:
    """types: the names of the Python exception types that stand for the error"""
    message = clip(clean(_BOILERPLATE.sub("", text).strip()), USER_TEXT_LIMIT)
    return FatalError(message, blames_a_peer(types, text))
