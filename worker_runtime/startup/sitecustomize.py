"""Records which libraries a rank's script imports, in which order and with which environment.

The interpreter runs this module before the script, because the agent prepends its directory to PYTHONPATH. The module
removes the directory again, runs the `sitecustomize` that it shadowed, and installs a recording finder in
`sys.meta_path`. That reports each import to the agent until the first restart barrier (`rank/preloading/imports.py`).
An unmodified script never reaches that barrier, and is also observed (`observing.py`).
Before all that, the process begins to run the job's kept code (`keeping.py`).

The fork server replays the recorded imports (see `agent/processes/preload.py`). Imports made by the user's modules are
recorded. Imports made by a library are not, because importing the library repeats them.
A module that the `preload` setting names is always recorded. The server must import it with the environment that it has
found here, to see which variables it sets.

This module imports only what a fresh interpreter has already loaded, so that the script sees no difference.
"""

import os
import site
import stat
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal as _signal
    from collections.abc import Sized
    from importlib.machinery import ModuleSpec
else:
    import _signal  # `signal` is not loaded yet

ALWAYS = ("numpy", "torch")
"""Recorded even when a library imports them, because the variables that they read at import affect results."""

CHECKOUTS = ("megatron",)
"""Libraries even if they are not installed. They take seconds to import, and usually run from a checkout."""

LIMIT = 10_000
"""The maximum number of recorded imports. A script may look up a missing module repeatedly."""

_SPELLINGS = (os.path.abspath, os.path.realpath)
"""An environment may be reached through a symbolic link, and its packages may be links too, as with Spack or uv."""

Changes = list[tuple[bytes, bytes | None]]
"""Environment variables with their new values. None means deleted."""


class ImportWatch:
    """The meta path finder that records imports."""

    def __init__(self) -> None:
        self.paths: list[str] = []
        """The entries that the script put ahead of the libraries in `sys.path`, at the latest import."""
        self._cuda: dict[str, bool] = {}
        """The fields of `Importing` that describe CUDA, at the latest import."""
        self.is_over = False
        self._named = os.environ.pop("PERDURE_NAMED_MODULES", "").split(",")
        """The modules of the `preload` setting, and the packages that they are in."""
        self._count = 0
        self._latest: tuple[str, dict[bytes, bytes]] | None = None
        """The module that was looked up last and the environment at that time, until that is reported."""
        self._environ: dict[bytes, bytes] = dict(os.environb)
        """The environment of the last report."""
        self._base = list(sys.path)
        self._cwd = os.getcwd()
        self._finders = [*sys.meta_path, self]
        self._cpus = os.sched_getaffinity(0)
        self._open: list[str] = []
        self._agent = int(os.environ.get("PERDURE_RANK_FD", -1))
        self._socket = self._identity()
        directories = [os.path.dirname(os.__file__), *site.getsitepackages(), site.USER_SITE or ""]
        # `.pth` files have added their entries to `sys.path` by now, whereas the script's directory comes later.
        entries = {*self._base, *os.environ.get("PYTHONPATH", "").split(os.pathsep)}
        directories += [place for entry in entries for place in installed_in(entry)]
        # perdure's adapters and loops are libraries in an editable install too.
        runtime = os.path.join(os.path.dirname(__file__), os.pardir)
        directories += [os.path.join(runtime, os.pardir, "integrations"), os.path.join(runtime, "training")]
        spellings = (spell(directory) for directory in directories if directory for spell in _SPELLINGS)
        self._directories = tuple(directory + os.sep for directory in spellings)

    def find_spec(self, fullname: str, path: object, target: object = None) -> None:
        """Record the import of `fullname`, and leave it to the other finders."""
        if self.is_over:
            return
        self._report_latest()
        if self._is_part_of_library(fullname) and fullname not in self._named:
            return
        cut = self._why_not_replayable()
        if cut:
            self._send("", self._environ, cut)
            self.is_over = True
            return
        self._count += 1
        self._cuda = {"on_other_gpu": _is_on_other_gpu(), "has_set_up_cuda": _has_set_up_cuda()}
        self._open.append(fullname)
        self._latest = fullname, dict(os.environb)

    def _is_part_of_library(self, fullname: str) -> bool:
        """Whether replaying the import of a library repeats that of `fullname`."""
        if self._in_library() and fullname not in ALWAYS:
            return True
        package = fullname.partition(".")[0]
        return _is_checkout(package) and any(name.partition(".")[0] == package for name in self._open)

    def finish(self) -> None:
        """End the recording."""
        if not self.is_over:
            self.is_over = True
            self._report_latest()
            self._send("", dict(os.environb))

    def _report_latest(self) -> None:
        """Report the module that was looked up last, if that was an import of a library or of a named module.

        This runs at the next lookup, when a module that is being imported is in `sys.modules`. A module that the script
        has only searched for, to see whether it is installed, is not there.
        """
        latest = self._latest
        self._latest = None
        if latest is None or latest[0] not in sys.modules:
            return
        if latest[0] in self._named or self.is_library(latest[0]):
            self._send(*latest)

    def _send(self, module: str, environ: dict[bytes, bytes], cut: str = "") -> None:
        """Send a report without blocking, so that a suspended agent does not stall the script."""
        changes: Changes = [(name, None) for name in self._environ if name not in environ]
        changes += [(name, value) for name, value in environ.items() if self._environ.get(name) != value]
        self._environ = environ
        if self._socket is None or self._identity() != self._socket:
            self.is_over = True
            return
        try:
            os.set_blocking(self._agent, False)
            os.write(self._agent, importing(module, changes, self.paths, cut, **self._cuda))
        except OSError:
            self.is_over = True

    def _identity(self) -> "tuple[int, int] | None":
        """Return the device and inode of the agent's socket, or None if the descriptor is not a socket.

        The script or a wrapper such as `sudo` may have closed it, and another file may have reused its number.
        """
        try:
            about = os.fstat(self._agent)
        except OSError:
            return None
        return (about.st_dev, about.st_ino) if stat.S_ISSOCK(about.st_mode) else None

    def _in_library(self) -> bool:
        """Whether an installed library is being imported now.

        The libraries that a checkout imports are recorded, so that they are preloaded even if the checkout cannot be.
        """
        while self._open:
            spec = getattr(sys.modules.get(self._open[-1]), "__spec__", None)
            if getattr(spec, "_initializing", False):
                break
            self._open.pop()
        return any(self._is_installed(name) for name in self._open)

    def is_library(self, name: str) -> bool:
        """Whether the loaded module `name` belongs to the standard library, an installed package or CHECKOUTS."""
        return _is_checkout(name.partition(".")[0]) or self._is_installed(name)

    def _is_installed(self, name: str) -> bool:
        return self.is_from_library(getattr(sys.modules.get(name), "__spec__", None))

    def is_from_library(self, spec: "ModuleSpec | None") -> bool:
        """Whether `spec` describes a module of the standard library or an installed package."""
        origin = getattr(spec, "origin", None) or next(
            iter(getattr(spec, "submodule_search_locations", None) or ()), ""
        )
        if origin in ("built-in", "frozen"):
            return True
        return any((spell(origin) + os.sep).startswith(self._directories) for spell in _SPELLINGS)

    def _why_not_replayable(self) -> str:
        """Return why the fork server could not replay an import made now, or an empty string if it could."""
        if self._count >= LIMIT:
            return f"the script looked up more than {LIMIT} modules"
        hooks = (_defining_module(finder) for finder in sys.meta_path if finder not in self._finders)
        # An editable install of perdure is not in a library directory, but its hooks do not change what is imported.
        for module in hooks:
            if not module.startswith("perdure.") and not self.is_library(module):
                return f"the script installed an import hook before an import, from the module {module}"
        if os.sched_getaffinity(0) != self._cpus:
            return "the script changed its CPU affinity before an import"
        if os.getcwd() != self._cwd:
            return "the script changed its working directory before an import"
        ahead = _added_ahead(sys.path, self._base)
        if ahead is None:
            return "the script removed an entry from sys.path before an import"
        self.paths = ahead
        return ""


def _is_checkout(package: str) -> bool:
    return package in CHECKOUTS and hasattr(sys.modules.get(package), "__path__")  # not a script with that name


def _is_on_other_gpu() -> bool:
    """Whether the script has made another GPU than the first its current device."""
    cuda = sys.modules.get("torch.cuda")
    if cuda is None or not getattr(cuda, "_initialized", False):
        return False
    try:
        return cuda.current_device() != 0
    except RuntimeError:
        return True


def _has_set_up_cuda() -> bool:
    cuda = sys.modules.get("torch.cuda")
    if getattr(cuda, "_initialized", False):
        return True
    # torch may be in the middle of its own import, or built without CUDA.
    backend = getattr(sys.modules.get("torch._C"), "_cuda_getAllocatorBackend", None)
    return backend is not None and backend() == "pluggable"


def _added_ahead(path: list[str], base: list[str]) -> list[str] | None:
    """Return the entries that `path` has ahead of the last one of `base`; None if `base` is not kept in order.

    An entry may be in both: with `PYTHONPATH=$PWD`, Python adds the script's directory a second time.
    """
    ahead: list[str] = []
    matched = 0
    for at, entry in enumerate(path):
        if matched == len(base):
            break
        if entry == base[matched]:
            matched += 1
        elif entry not in path[:at]:
            ahead.append(entry)
    return ahead if matched == len(base) else None


def installed_in(entry: str) -> list[str]:
    """Return the library directories and files in an entry of `sys.path`, such as one from a cluster's `module load`.

    A `pip install --target` directory may also hold the user's modules, so only its installed packages count.
    torch and numpy count even in their source trees.
    """
    if os.path.basename(os.path.normpath(entry)) in ("site-packages", "dist-packages"):
        return [entry]
    try:
        names = os.listdir(entry)
    except OSError:
        return []
    infos = [os.path.join(entry, name) for name in names if name.endswith(".dist-info")]
    libraries = [name for info in infos for name in _top_level_names(info)]
    libraries += [name for name in ALWAYS if name in names]
    return [os.path.join(entry, name) for name in libraries]


def _top_level_names(info: str) -> set[str]:
    """Return the files and directories that a distribution has installed. `info` is its `.dist-info` directory."""
    try:
        with open(os.path.join(info, "RECORD"), "rb") as record:
            names = {line.partition(b",")[0].partition(b"/")[0].strip() for line in record}
    except OSError:
        return {os.path.basename(info).partition("-")[0]}
    return {os.fsdecode(name) for name in names - {b"", b".", b".."}}


def importing(module: str, changes: Changes, paths: list[str], cut: str, **flags: bool) -> bytes:
    """Encode the `Importing` message as MessagePack by hand, because msgspec must not be imported here."""
    changed = _list([_list([_bytes(name), b"\xc0" if value is None else _bytes(value)]) for name, value in changes])
    values = {"type": _text("importing"), "module": _text(module), "changes": changed}
    values |= {"paths": _list([_text(path) for path in paths]), "cut": _text(cut)}
    values |= {name: b"\xc3" if value else b"\xc2" for name, value in flags.items()}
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


def _defining_module(finder: object) -> str:
    """Return the name of the module that defines `finder`, which may be a class or an instance."""
    return (finder if isinstance(finder, type) else type(finder)).__module__


def _run_shadowed_sitecustomize() -> None:
    """Remove this directory from sys.path and PYTHONPATH, and run the `sitecustomize` that this one shadowed."""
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
        module.__spec__ = spec
        module.__loader__ = spec.loader
        module.__file__ = spec.origin
        spec.loader.exec_module(module)


def _ignore_warning_signals() -> None:
    """Ignore SIGUSR1 and SIGUSR2, which schedulers send to every process as a warning and which kill by default."""
    for number in (_signal.SIGUSR1, _signal.SIGUSR2):
        if _signal.getsignal(number) == _signal.SIG_DFL:
            _signal.signal(number, _signal.SIG_IGN)


def _execute(name: str) -> None:
    path = os.path.join(os.path.dirname(__file__), name)
    with open(path, "rb") as file:
        exec(compile(file.read(), path, "exec"), {"__name__": "perdure.startup", "__file__": path})


if __name__ == "sitecustomize" and os.environ.get("PERDURE_RANK_FD"):
    _ignore_warning_signals()
    try:
        _run_shadowed_sitecustomize()
    finally:
        _execute("begin_keeping.py")
        _execute("observing.py")
        sys.meta_path.insert(0, ImportWatch())
