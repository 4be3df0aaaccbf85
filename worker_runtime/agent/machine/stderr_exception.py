"""Parses the uncaught exception that ended a Python process from the tail of its stderr. Pure."""

import re
from typing import NamedTuple

from ....protocol.user_code import is_editable_frame
from ...shared.peer_errors import blames_a_peer, with_nccl_reason

_PREFIX = re.compile(r"^\[(?:\w+ )?rank ?\d+\]:? ?", re.MULTILINE)
"""torch puts `[rank3]: ` before each line of a traceback once there is a process group."""

_HEAD = "Traceback (most recent call last):\n"
_FRAME = re.compile(r'^  File "(?P<file>.+)", line (?P<line>\d+)(?:, in (?P<function>\S+))?', re.MULTILINE)
_ERROR = re.compile(r"^(?P<name>[A-Za-z_][\w.]*)(?:: (?P<text>.*))?$", re.MULTILINE)
_NO_MODULE = re.compile(r"\A\S*python\S*: (No module named .+)\Z")
"""The entire output of `python -m` for a missing module."""
_SIGNAL = re.compile("SIGTERM|signal 15", re.IGNORECASE)
_LIBRARY = re.compile(r"/(?:site|dist)-packages/|/lib/python3[^/]*/|^<frozen |/worker_runtime/")


class LastException(NamedTuple):
    """An uncaught exception.

    error: the name of the exception type, without its module.
    message: the type and the text, in one line.
    place: `file:line` of the innermost frame in the user's own code, or else of the innermost frame.
    peer_error: the exception is only a consequence of another rank's failure.
    """

    error: str
    message: str
    place: str
    peer_error: bool

    @property
    def is_from_signal(self) -> bool:
        """Whether a SIGTERM handler raised the exception (as in Lightning), so the process was stopped externally."""
        return _SIGNAL.search(self.message) is not None


def exception_of(stderr: str) -> LastException | None:
    """Return the exception that ended a Python program; None if `stderr` shows none.

    stderr: the last lines of output, which may continue after the traceback
    """
    text = _PREFIX.sub("", stderr)
    if missing := _NO_MODULE.search(text):
        return LastException("ModuleNotFoundError", f"ModuleNotFoundError: {missing[1]}", "", peer_error=False)
    _, head, last = text.rpartition(_HEAD)
    start = 0
    if not head and (first_frame := _FRAME.search(last)):
        start = first_frame.end()  # without a header, `last` also has the output that precedes the traceback
    error = _ERROR.search(last, start)
    if error is None:
        return None
    frames = list(_FRAME.finditer(last[: error.start()]))
    if not head and not frames:  # a SyntaxError in the main script has a frame but no header
        return None
    # The user's own line says more than the library's line that has raised the exception.
    own = [frame for frame in frames if _is_users(frame)]
    place = ""
    if frames:
        innermost = (own or frames)[-1]
        place = f"{innermost['file']}:{innermost['line']}"
    name = error["name"].rpartition(".")[2]
    detail = _text_of(error)
    # Chained exceptions are printed first, and any of them may be the peer error.
    chained = _ERROR.finditer(text, text.find(_HEAD))
    errors = [(match["name"].rpartition(".")[2], _text_of(match)) for match in chained]
    peer_error = any(blames_a_peer((kind,), what) for kind, what in errors)
    return LastException(name, f"{name}: {detail}" if detail else name, place, peer_error)


def _is_users(frame: re.Match[str]) -> bool:
    return not _LIBRARY.search(frame["file"]) and is_editable_frame(frame["file"], frame["function"] or "")


def _text_of(error: re.Match[str]) -> str:
    """Return the message of a match of `_ERROR`, in one line."""
    if not error["text"]:
        return ""
    return with_nccl_reason(error.string[error.start("text") :]).partition("\n")[0]


def ends_with_exception(stderr: str) -> bool:
    """Whether the last traceback in `stderr` looks uncaught: nothing follows it, or torch's hook has printed it."""
    before, _, last = stderr.rstrip().rpartition(_HEAD)
    if _PREFIX.match(before.rpartition("\n")[2]):
        return True
    first_frame = _FRAME.search(last)
    if first_frame is None:
        return is_missing_module(stderr)
    error = _ERROR.search(last, first_frame.end())
    return error is not None and error.end() == len(last)


def is_missing_module(stderr: str) -> bool:
    """Whether `stderr` is the output of `python -m` for a missing module."""
    return _NO_MODULE.search(stderr) is not None
