"""What a process has died of, read from the end of its stderr, where Python says it. Pure."""

import re
from typing import NamedTuple

from ...shared.peer_errors import blames_a_peer

_PREFIX = re.compile(r"^\[(?:\w+ )?rank ?\d+\]:? ?", re.MULTILINE)
"""torch puts `[rank3]: ` before each line of a traceback once there is a process group."""

_HEAD = "Traceback (most recent call last):\n"
_FRAME = re.compile(r'^  File "(?P<file>.+)", line (?P<line>\d+)', re.MULTILINE)
_ERROR = re.compile(r"^(?P<name>[A-Za-z_][\w.]*)(?:: (?P<text>.*))?$", re.MULTILINE)
_NO_MODULE = re.compile(r"\A\S*python\S*: (No module named .+)\Z")
"""All that `python -m` says if there is no such module."""
_SIGNAL = re.compile("SIGTERM|signal 15", re.IGNORECASE)
_LIBRARY = re.compile(r"/(?:site|dist)-packages/|/lib/python3[^/]*/|^<frozen ")


class LastException(NamedTuple):
    """An exception that nobody has caught.

    error: its type's name, without the module.
    message: with the type, in one line.
    place: `file:line` of the innermost frame in a file of the user's own, or else of the innermost one.
    peer_error: it only says that another rank is gone.
    """

    error: str
    message: str
    place: str
    peer_error: bool

    @property
    def tells_of_signal(self) -> bool:
        """Whether a handler of SIGTERM has raised it, as Lightning's does: somebody has ended the process."""
        return _SIGNAL.search(self.message) is not None


def exception_of(stderr: str) -> LastException | None:
    """The exception with which a Python program has ended; None if the text tells of none.

    stderr: the last lines; the program may have printed more after the traceback.
    """
    text = _PREFIX.sub("", stderr)
    if missing := _NO_MODULE.search(text):
        return LastException("ModuleNotFoundError", f"ModuleNotFoundError: {missing[1]}", "", peer_error=False)
    _, head, last = text.rpartition(_HEAD)
    error = _ERROR.search(last, 0 if head or not (frame := _FRAME.search(last)) else frame.end())
    frames = [(match["file"], match["line"]) for match in _FRAME.finditer(last[: error.start()])] if error else []
    if error is None or not (head or frames):  # a SyntaxError of the script itself has a place and no such head
        return None
    own = [frame for frame in frames if not _LIBRARY.search(frame[0])]
    place = ":".join((own or frames or [("",)])[-1])
    name, said = error["name"].rpartition(".")[2], error["text"] or ""
    # What led to it stands before it, if it was raised while that was handled.
    errors = [(each["name"].rpartition(".")[2], each["text"] or "") for each in _ERROR.finditer(text, text.find(_HEAD))]
    peer_error = any(blames_a_peer((kind,), what) for kind, what in errors)
    return LastException(name, f"{name}: {said}" if said else name, place, peer_error)
