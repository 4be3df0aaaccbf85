"""Notes which libraries a rank's program imports, in which order and in which environment.

The interpreter runs this file before the program, because the agent has put this folder first in PYTHONPATH. It takes
the folder out again, runs the `sitecustomize` that would have been run otherwise, and puts a finder into
`sys.meta_path` that finds nothing and takes notes. At the first gate the runtime reads them and removes the finder.

The fork server then imports the same libraries in the same way (see `agent/processes/preload`). Imports by a library
are not noted, since the library repeats them there. Those by the user's own modules are.

A plain program comes to no gate, so each of its notes is sent to the agent as soon as it is taken.

This file imports only what a fresh interpreter has loaded anyway, so that the program sees no difference.
"""

import os
import site
import stat
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal as _signal
    from collections.abc import Sequence, Sized
    from importlib.machinery import ModuleSpec
    from types import ModuleType
else:
    import _signal  # `signal` is not loaded yet

ALWAYS = ("numpy", "torch")
"""Noted even if a library imports them: variables that they read at import have an effect on the results."""

LIMIT = 10_000
"""Notes at most: a program may look for a missing module again and again."""

Changes = list[tuple[bytes, bytes | None]]
"""Variables of the environment with their new values, None for those that were deleted."""


class ImportWatch:
    """The finder that takes the notes."""

    def __init__(self) -> None:
        self.steps: list[tuple[str, Changes]] = []
        """The imports, each with the changes of the environment since the one before."""
        self.paths: list[str] = []
        """Entries that the program has put before the libraries in `sys.path`."""
        self.cut = ""
        """Why no more notes are taken; empty while they are."""
        self._environ = dict(os.environb)
        self._base = list(sys.path)
        self._cwd = os.getcwd()
        self._finders = [*sys.meta_path, self]
        self._cpus = os.sched_getaffinity(0)
        self._open: list[str] = []
        self._agent = int(os.environ["PERDURE_RANK_FD"]) if "PERDURE_ROUND" in os.environ else None
        """The socket to the agent, if notes are sent. Only a plain program is in a round from the start."""
        self._socket = self._identity()
        folders = [os.path.dirname(os.__file__), *site.getsitepackages(), site.USER_SITE or ""]
        folders += [each for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) for each in _installed(entry)]
        self._folders = tuple(os.path.realpath(folder) + os.sep for folder in folders if folder)

    def find_spec(
        self, fullname: str, path: "Sequence[str] | None", target: "ModuleType | None" = None
    ) -> "ModuleSpec | None":
        """Note that `fullname` is about to be imported, and find nothing, or what the next finder has found."""
        if self.cut or (self._in_library() and fullname not in ALWAYS):
            return None
        self._note(fullname)
        return None if self._agent is None else self._tell(fullname, path, target)

    def _tell(self, fullname: str, path: "Sequence[str] | None", target: "ModuleType | None") -> "ModuleSpec | None":
        """Send the newest note if it is of a library, or the last one. Returns where the module is."""
        assert self._agent is not None
        after = sys.meta_path[sys.meta_path.index(self) + 1 :]
        found = (finder.find_spec(fullname, path, target) for finder in after if hasattr(finder, "find_spec"))
        spec = next((spec for spec in found if spec is not None), None)
        if self.cut or (spec is not None and self.is_from_library(spec)):
            changes: Changes = [change for _, step in self.steps for change in step]
            self.steps.clear()
            self._send(importing(fullname, changes, self.paths, self.cut))
        return spec

    def _send(self, packet: bytes) -> None:
        """Without a wait: a program is not held up by an agent that stands still."""
        assert self._agent is not None
        if self._socket is None or self._identity() != self._socket:
            self.cut = "the socket to the agent was closed"
            return
        try:
            os.set_blocking(self._agent, False)
            os.write(self._agent, packet)
        except OSError:
            self.cut = "the agent is not reading its socket"

    def _identity(self) -> "tuple[int, int] | None":
        """Of the socket to the agent; None if there is none. Whoever has started this program (`sudo`, say) may have
        closed it, or the program itself: then the next file that is opened has its number."""
        try:
            about = os.fstat(-1 if self._agent is None else self._agent)
        except OSError:
            return None
        return (about.st_dev, about.st_ino) if stat.S_ISSOCK(about.st_mode) else None

    def _note(self, fullname: str) -> None:
        self.cut = self._elsewhere()
        if not self.cut:
            self._open.append(fullname)
            self.steps.append((fullname, self.changes()))

    def _in_library(self) -> bool:
        """Whether a library is being imported now."""
        while self._open:
            spec = getattr(sys.modules.get(self._open[-1]), "__spec__", None)
            if getattr(spec, "_initializing", False):
                break
            self._open.pop()
        return any(self.is_library(name) for name in self._open)

    def is_library(self, name: str) -> bool:
        """Whether the loaded module `name` is the standard library's or an installed one, not the user's own."""
        return self.is_from_library(getattr(sys.modules.get(name), "__spec__", None))

    def is_from_library(self, spec: "ModuleSpec | None") -> bool:
        """The same of the module that `spec` describes."""
        origin = getattr(spec, "origin", None) or next(
            iter(getattr(spec, "submodule_search_locations", None) or ()), ""
        )
        return origin in ("built-in", "frozen") or os.path.realpath(origin).startswith(self._folders)

    def changes(self) -> Changes:
        """Changes of the environment since the last call."""
        former, self._environ = self._environ, dict(os.environb)
        now = self._environ
        gone: Changes = [(name, None) for name in former if name not in now]
        return gone + [(name, value) for name, value in now.items() if former.get(name) != value]

    def _elsewhere(self) -> str:
        """Why the fork server could not repeat an import at this point; empty if it can."""
        if len(self.steps) >= LIMIT:
            return f"the script looked up more than {LIMIT} modules"
        if any(finder not in self._finders and not self.is_library(_home(finder)) for finder in sys.meta_path):
            return "the script installed an import hook before an import"
        if os.sched_getaffinity(0) != self._cpus:
            return "the script changed its CPU affinity before an import"
        if os.getcwd() != self._cwd:
            return "the script changed its working directory before an import"
        known = [entry for entry in sys.path if entry in self._base]
        if known != self._base:
            return "the script removed an entry from sys.path before an import"
        last = max((i for i, entry in enumerate(sys.path) if entry in self._base), default=0)
        self.paths += [entry for entry in sys.path[:last] if entry not in self._base and entry not in self.paths]
        return ""


def _installed(entry: str) -> list[str]:
    """The folders of libraries in an entry of PYTHONPATH, by which a cluster's `module load` brings them. Beside what
    `pip install --target` has put there may lie the user's own modules."""
    if os.path.basename(os.path.normpath(entry)) in ("site-packages", "dist-packages"):
        return [entry]
    try:
        names = os.listdir(entry)
    except OSError:
        return []
    return [os.path.join(entry, name.partition("-")[0]) for name in names if name.endswith(".dist-info")]


def importing(module: str, changes: Changes, paths: list[str], cut: str) -> bytes:
    """The message `Importing` as msgpack: the library for that is not loaded here."""
    changed = _list([_list([_bytes(name), b"\xc0" if value is None else _bytes(value)]) for name, value in changes])
    values = {"type": _text("importing"), "module": _text(module), "changes": changed}
    values |= {"paths": _list([_text(path) for path in paths]), "cut": _text(cut)}
    return b"\xdf" + _length(values) + b"".join(_text(name) + value for name, value in values.items())


def _length(value: "Sized") -> bytes:
    return len(value).to_bytes(4, "big")


def _text(value: str) -> bytes:
    data = value.encode("utf-8", "backslashreplace")
    return b"\xdb" + _length(data) + data


def _bytes(value: bytes) -> bytes:
    return b"\xc6" + _length(value) + value


def _list(values: list[bytes]) -> bytes:
    return b"\xdd" + _length(values) + b"".join(values)


def _home(finder: object) -> str:
    """The module that defines a finder, which is a class or an object."""
    return (finder if isinstance(finder, type) else type(finder)).__module__


def _step_aside() -> None:
    """Remove this folder from sys.path and PYTHONPATH, and run the interpreter's own `sitecustomize`."""
    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if entry != here]
    before = os.environ.pop("PERDURE_PYTHONPATH", None)
    if before is None:
        os.environ.pop("PYTHONPATH", None)
    else:
        os.environ["PYTHONPATH"] = before
    found = (finder.find_spec("sitecustomize", None) for finder in sys.meta_path)
    spec = next((spec for spec in found if spec is not None), None)
    if spec is not None and spec.loader is not None:
        module = sys.modules["sitecustomize"] = type(sys)("sitecustomize")
        module.__spec__, module.__loader__, module.__file__ = spec, spec.loader, spec.origin
        spec.loader.exec_module(module)


def _ignore_warnings() -> None:
    """By SIGUSR1 and SIGUSR2 schedulers warn every process of a job, and by default they kill."""
    for number in (_signal.SIGUSR1, _signal.SIGUSR2):
        if _signal.getsignal(number) == _signal.SIG_DFL:
            _signal.signal(number, _signal.SIG_IGN)


if os.environ.get("PERDURE_RANK_FD"):
    _ignore_warnings()
    try:
        _step_aside()
    finally:
        sys.meta_path.insert(0, ImportWatch())
