"""The fork server process, and the code that turns one of its forks into a rank.

The server imports the ranks' libraries once, with the environment that the ranks had at each import, and forks a rank
for each request, until the agent closes the socket. `fork_server.py` describes the protocol.

A forked rank must behave like a freshly started interpreter, although it never calls exec. So:

- `_become` installs the rank's streams, working directory and environment, and reseeds the random generators, which
  would otherwise be identical in all forks. It also rewrites what /proc shows as the command line and environment.
- `_execute` does what `python script.py` or `python -m module` does: it sets up `__main__`, `sys.argv` and
  `sys.path[0]`, and reports an uncaught exception without the server's frames.
- Only the calling thread survives a fork, and open descriptors are shared between all forks. `Imports` therefore
  rejects a library whose import starts a thread or process, initialises CUDA, or opens a socket or a file for writing
  other than appending. An import cannot be undone, so the agent then starts another server without the library.
- Even `torch.cuda.is_available()` leaves all later forks without CUDA. After every import, including those of
  torch's own modules, the server therefore asks the driver whether it is initialized. A trial fork then reads torch's
  own flag, which also covers other accelerators. `gpu_queries.py` answers such queries for the other libraries,
  and `_initialize_cuda` then leaves a fork as those queries would have left a fresh process.
- `_shadowing` refuses a request if one of the user's files has the name of a preloaded module, because a fresh
  interpreter would import the user's file.

The agent imports this module for its constants, so it imports no heavy library.
"""

import atexit
import builtins
import ctypes
import fcntl
import gc
import importlib
import importlib.machinery
import io
import json
import os
import runpy
import shutil
import signal
import socket
import stat
import sys
import time
import types
import warnings
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from ...shared.late_imports import is_late
from ...startup.kept_files import BEGIN_KEEPING, KEPT_CODE, names_of_script
from ...startup.observing import watch_pretrain
from .driver_calls import is_driver_initialized
from .gpu_queries import INITIALISES_CUDA, GpuQueries, Initialization
from .preloaded_files import PreloadedFiles

BOOT = (
    "import sys; sys.path[:1] = [p for p in sys.path[:1] if p]; "
    "from perdure.worker_runtime.agent.processes.fork_child import main; main()"
)
"""The server's `-c` program. It removes the working directory from sys.path, where user files could shadow libraries.
"""
LIMIT = 1 << 20
"""The maximum size of a request in bytes. A request holds a command and an environment."""
MARK_NAME = "PERDURE_MARK"
MARK_ROOM = 240
"""Bytes reserved in the server's initial environment for a rank's marks; see `_show_marks`."""
TITLE_ROOM = 600
"""Bytes reserved in the server's initial arguments for a rank's command line; see `_show_title`."""
SHAREABLE_FILES = frozenset({"/dev/null", "/dev/urandom", "/dev/random", "/dev/zero"})
"""Files that forks may share."""
FORK_SAFE_THREADS = frozenset({"jemalloc_bg_thd"})
"""The names of threads that may run during a fork.

pyarrow, and therefore pandas and datasets, starts jemalloc's background thread on import. jemalloc's fork handlers hold
all its locks across a fork and switch the thread off in the child, whose own threads then release unused memory.
"""
THREAD_NAME_S = 0.2
"""How long a new thread may take to set its name."""
MODULE_SUFFIXES = tuple(importlib.machinery.all_suffixes())
COMPILER = "torch._inductor.compile_fx"
"""The module that `torch.compile` imports when it wraps a function."""
COMPILER_HASHES = (("torch._inductor.codecache", "torch_key"), ("torch._inductor.runtime.triton_compat", "triton_key"))
"""The cached functions with which a process's first compilation reads and hashes all files of torch and Triton."""
RANK_NAMES = ("PERDURE_SLOT", "PERDURE_GENERATION")


class PythonTarget(NamedTuple):
    """The module or script that a Python command runs."""

    name: str
    is_module: bool
    unbuffered: bool
    arguments: tuple[str, ...]


def target_of(command: Sequence[str], cwd: str) -> PythonTarget | None:
    """Parse `python [-u] script.py ...` or `python [-u] -m module ...` for this interpreter, or return None."""
    if not command or not _is_this_interpreter(command[0]):
        return None
    rest = list(command[1:])
    unbuffered = False
    while rest[:1] == ["-u"]:
        unbuffered = True
        del rest[0]
    if rest[:1] == ["-m"] and len(rest) > 1:
        return PythonTarget(rest[1], is_module=True, unbuffered=unbuffered, arguments=tuple(rest[2:]))
    if not rest or rest[0].startswith("-") or not rest[0].endswith(".py"):
        return None
    if os.path.isdir(os.path.join(cwd, rest[0])):  # whereas a missing script may have been kept
        return None
    return PythonTarget(rest[0], is_module=False, unbuffered=unbuffered, arguments=tuple(rest[1:]))


def _is_this_interpreter(program: str) -> bool:
    """Whether `program` is this binary in this directory. Virtual environments differ only in the directory."""
    path = shutil.which(program)
    if path is None or not os.path.basename(path).startswith("python"):
        return False
    mine = sys.executable
    same_directory = os.path.realpath(os.path.dirname(path)) == os.path.realpath(os.path.dirname(mine))
    return same_directory and os.path.realpath(path) == os.path.realpath(mine)


# ---- the server -----------------------------------------------------------------------------------------------


class Request(NamedTuple):
    """A request to fork a rank."""

    id: int
    command: list[str]
    env: dict[str, str]
    cwd: str
    descriptors: list[int]
    """In order: the rank's socket, its heartbeat page, stderr, stdout (unless inherited) and the start pipe."""


def main() -> None:
    """Run the fork server. In a forked process, go on to run the rank."""
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # schedulers send these to every process of the job
    sock = socket.socket(fileno=int(sys.argv[1]))
    runpy.run_path(BEGIN_KEEPING)
    imports = Imports()
    request = _serve(sock, imports)
    if request is not None:
        sock.close()
        target = _become(request, imports.made)
        atexit.register(_unfreeze_for_nanobind, os.getpid())
        if "PERDURE_OBSERVED" in os.environ:
            importlib.import_module("perdure.worker_runtime.rank.observer.process").start()
        _initialize_cuda(imports.initializations.values())
        _execute(target)


@contextmanager
def _infrequent_gc() -> Generator[None]:
    """Make garbage collection rare. During imports it finds almost nothing but takes a tenth of the time."""
    usual = gc.get_threshold()
    rare = (1_000_000, *usual[1:])
    gc.set_threshold(*rare)
    try:
        yield
    finally:
        if gc.get_threshold() == rare:  # keep a threshold that a module set, as a fresh process would
            gc.set_threshold(*usual)


@contextmanager
def _discard_stdout() -> Generator[None]:
    """Discard what libraries print to stdout on import, because the first rank processes already printed it."""
    kept = os.dup(1)
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, 1)
    os.close(nowhere)
    try:
        yield
    finally:
        sys.stdout.flush()
        os.dup2(kept, 1)
        os.close(kept)


class Imports:
    """Preloads modules in the fork server, and checks that the process is still safe to fork."""

    def __init__(self) -> None:
        self.made: dict[str, str | None] = {}
        """Environment variables that the imports set (None if deleted). Forked ranks get the same changes."""
        self.paths: list[str] = []
        """All entries that the script has put ahead of the libraries in `sys.path`."""
        self.files = PreloadedFiles()
        self.initializations: dict[str, Initialization] = {}
        """What the script's imports initialize in a fresh process, in that order."""
        self._gpus = GpuQueries()
        self._error = ""
        """What the latest import has raised."""

    def run(self, step: dict[str, Any]) -> dict[str, str | bool]:
        """Import one module. Return its error, and why this process must not fork ranks any more; both may be empty."""
        # A library may copy the arguments when it is imported, as torchtitan does.
        sys.argv = step["argv"] or sys.argv
        self.paths = step["paths"]
        self._error = ""
        for name, value in step["environ"].items():
            _set(name, value)
        with _discard_stdout(), _infrequent_gc():
            self._gpus.has_answered = False
            rejection = self._import_base(step["module"]) if step["base"] else self._import_checked(step)
            if not rejection:
                _prepare_compiler()
            # Exclude the new objects from future collections, which would write to their pages and so make every fork
            # copy them. A collection before that would free almost nothing.
            gc.freeze()
        return {
            "rejection": rejection,
            "error": self._error,
            "has_queried_gpus": self._gpus.has_answered,
            "is_editable": bool(self.files) and not os.environ.get(KEPT_CODE),
        }

    def _import(self, module: str) -> None:
        before = dict(os.environ)
        try:
            importlib.import_module(module)
        except (Exception, SystemExit) as error:
            self._error = f"{type(error).__name__}: {error}"
        for name, _ in before.items() ^ os.environ.items():
            self.made[name] = os.environ.get(name)

    def _import_base(self, module: str) -> str:
        """Import a base module, which may start threads. Return why it cannot be preloaded, or an empty string."""
        self._import(module)
        return INITIALISES_CUDA if _forks_lose_gpu() else ""

    def _import_checked(self, step: dict[str, Any]) -> str:
        """Import the step's module, and return why it cannot be preloaded, or an empty string."""
        module = step["module"]
        if module in sys.modules:
            return ""
        threads = _threads()
        held = _unsafe_resources()
        # A fork gets the imports' variables before its script runs, so the script's own values would replace them.
        of_script = dict(step["environ"].items() - self.made.items())
        ahead = step.get("ahead", self.paths)
        sys.path[:0] = ahead
        with self.files.recording(), self._gpus.answering(is_allowed=not step.get("has_own_gpus")):
            self._import(module)
        for path in ahead:  # entries that the library has added stay, as in a fresh process
            with suppress(ValueError):
                sys.path.remove(path)
        if not step.get("leaves_cuda"):
            for kind, initialization in self._gpus.skipped.items():
                self.initializations.setdefault(kind, initialization)
        more = [description for name, description in _unsafe_resources().items() if name not in held]
        if self._gpus.refusal is not None:
            self._error = self._error or self._gpus.refusal  # the library has caught the error
            return self._gpus.refusal
        if self._error:
            return f"could not be imported ({self._error})"
        if _forks_lose_gpu():
            return INITIALISES_CUDA
        if changed := [name for name, value in of_script.items() if os.environ.get(name) != value]:
            return f"changes {changed[0]}, which the script has set before, when it is imported"
        if more:
            return f"keeps {more[0]} after it is imported"
        if _threads().keys() - threads.keys() and (names := _unsafe_threads()):
            return f"starts a thread ({names[0]}) when it is imported"
        return ""


def _prepare_compiler() -> None:
    """If a library uses `torch.compile`, compute what each first compilation would, as far as that changes no state."""
    if COMPILER not in sys.modules:
        return
    for module, function in COMPILER_HASHES:
        with suppress(Exception):  # Triton may be missing, and another torch may have other names
            getattr(sys.modules[module], function)()


def _forks_lose_gpu() -> bool:
    """Return whether the driver or torch would refuse to use the accelerator in a fork of this process."""
    if is_driver_initialized():
        return True
    torch: Any = sys.modules.get("torch")
    # This names the accelerator that torch was built for, without calling its driver.
    device = torch.accelerator.current_accelerator() if hasattr(torch, "accelerator") else None
    if device is None:
        return False
    is_in_bad_fork = getattr(getattr(torch, device.type, None), "_is_in_bad_fork", None)
    if is_in_bad_fork is None:
        return torch.cuda.is_initialized()
    read, write = os.pipe()  # not the exit code, which is lost if a library ignores SIGCHLD
    pid = _fork()
    if pid == 0:
        try:
            os.write(write, b"n" if is_in_bad_fork() else b"y")
        finally:
            os._exit(0)
    os.close(write)
    answer = os.read(read, 1)
    os.close(read)
    with suppress(ChildProcessError):
        os.waitpid(pid, 0)
    return answer != b"y"


def _set(name: str, value: str | None) -> None:
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value


def _threads() -> dict[int, str]:
    """Return the name of each thread except the main thread, by thread id."""
    found: dict[int, str] = {}
    for thread in map(int, os.listdir("/proc/self/task")):
        with suppress(OSError), open(f"/proc/self/task/{thread}/comm", errors="replace") as file:  # it may have exited
            found[thread] = file.read().strip()
    del found[os.getpid()]
    return found


def _unsafe_threads() -> list[str]:
    """Return the names of the threads that make a fork unsafe.

    This forks once, because libraries such as OpenBLAS safely stop their threads for a fork.
    """
    pid = _fork()
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    until = time.monotonic() + THREAD_NAME_S
    while (
        names := [name for name in _threads().values() if name not in FORK_SAFE_THREADS]
    ) and time.monotonic() < until:
        time.sleep(0.005)
    return names


def _fork() -> int:
    """Fork without Python's warning about threads, which a user's filter could turn into an error."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return os.fork()


def _unsafe_resources() -> dict[str, str]:
    """Return the child processes and open files that forks must not share, each with its description.

    The descriptions have no pid or inode, so that the console can merge the lines of all nodes.
    A file may be open for reading, or for appending as a log is: each write then goes to its end, from any process.
    """
    found: dict[str, str] = {}
    for fd in os.listdir("/proc/self/fd"):
        try:
            info = os.fstat(int(fd))
            flags = fcntl.fcntl(int(fd), fcntl.F_GETFL)
            name = os.readlink(f"/proc/self/fd/{fd}")
        except OSError:
            continue  # the descriptor that `listdir` used
        has_safe_mode = flags & os.O_ACCMODE == os.O_RDONLY or flags & os.O_APPEND
        is_safe_file = stat.S_ISREG(info.st_mode) and has_safe_mode
        if not is_safe_file and not stat.S_ISDIR(info.st_mode) and name not in SHAREABLE_FILES:
            found[name] = f"{name} open" if name.startswith("/") else f"an open {name.partition(':')[0]}"
    pid = os.getpid()
    with open(f"/proc/self/task/{pid}/children") as file:
        found |= dict.fromkeys(file.read().split(), "a child process")
    return found


def _reply(sock: socket.socket, message: dict[str, Any]) -> None:
    with suppress(OSError):  # the agent is gone, which the next read shows
        sock.send(json.dumps(message).encode())


def _serve(sock: socket.socket, imports: Imports) -> Request | None:
    """Import and fork on request. Return the request in each fork, and None in the server once the agent is gone."""
    while True:
        try:
            data, descriptors, _, _ = socket.recv_fds(sock, LIMIT, 5)
        except OSError:
            return None
        if not data:
            return None
        fields = json.loads(data)
        if "module" in fields:
            _reply(sock, {"id": fields["id"], **imports.run(fields)})
            continue
        if "successor" in fields:
            pid, error = _fork_twice()
            if pid == 0 and not error:
                sock.close()
                return _hold(descriptors[0], fields["successor"], imports)
            os.close(descriptors[0])
            _reply(sock, {"id": fields["id"], "pid": pid, "error": error})
            continue
        if "find_edit" in fields:
            _reply(sock, {"id": fields["id"], "edited": imports.files.first_edited()})
            continue
        request = Request(**fields, descriptors=descriptors)
        pid = 0
        error = _shadowing(request, imports.paths)
        if not error:
            pid, error = _fork_twice()
            if pid == 0 and not error:
                return request
        for descriptor in descriptors:
            os.close(descriptor)
        _reply(sock, {"id": request.id, "pid": pid, "error": error})


def _hold(descriptor: int, slot: str, imports: Imports) -> Request:
    """Wait as the successor of `slot` for a request on the socket `descriptor`; see `successors.py`."""
    with suppress(Exception), socket.socket(fileno=descriptor) as sock:
        sock.settimeout(None)  # a library may have set a default timeout
        _show_title([f"perdure: successor of {slot}"])
        importlib.import_module("perdure.worker_runtime.rank.preloading.successor").start_ahead()
        data, descriptors, _, _ = socket.recv_fds(sock, LIMIT, 5)
        if data:
            request = Request(**json.loads(data), descriptors=descriptors)
            if not _shadowing(request, imports.paths):
                _reply(sock, {"id": request.id, "pid": os.getpid(), "error": ""})
                return request
    # Skip the libraries' exit handlers, which may delete what the server still uses. The agent turns to the server.
    os._exit(0)


def _shadowing(request: Request, paths: list[str]) -> str:
    """Return why a fresh interpreter would not import the preloaded modules, or an empty string if it would."""
    target = target_of(request.command, request.cwd)
    if target is None:
        return "the command is not a Python script or module of this interpreter"
    directories = [os.path.join(request.cwd, path) for path in paths]
    for directory in dict.fromkeys([_first_path(target, request.cwd), *directories]):
        if name := _shadowed(directory):
            return f"{os.path.join(directory, name)} shadows the library {name!r}"
    return ""


def _shadowed(directory: str) -> str:
    """Return the name of a preloaded module that a file or package in `directory` shadows, or an empty string."""
    try:
        with os.scandir(directory) as entries:
            names = {e.name.partition(".")[0] for e in entries if e.name.endswith(MODULE_SUFFIXES) or _is_package(e)}
    except OSError:
        return ""  # `directory` does not exist, or is a zip file
    for name in names & sys.modules.keys():
        origin = getattr(sys.modules[name], "__file__", None)
        if origin and not os.path.realpath(origin).startswith(os.path.realpath(directory) + os.sep):
            return name
    return ""


def _is_package(entry: "os.DirEntry[str]") -> bool:
    return os.path.isfile(os.path.join(entry.path, "__init__.py"))


def _fork_twice() -> tuple[int, str]:
    """Fork through an intermediate process that exits, so that the agent (a subreaper) adopts the new process.

    Returns `(0, "")` in the new process. In the server, returns `(pid, "")` or `(0, error)`.
    """
    read, write = os.pipe()
    try:
        middle = _fork()
    except OSError as error:
        os.close(read)
        os.close(write)
        return 0, f"fork: {error.strerror}"
    if middle == 0:
        _fork_and_exit(write)
        os.close(read)
        os.close(write)
        return 0, ""
    os.close(write)
    text = os.read(read, 32)
    os.close(read)
    os.waitpid(middle, 0)
    return (int(text), "") if text else (0, "fork: out of processes or memory")


def _fork_and_exit(write: int) -> None:
    """In the intermediate process: fork, send the new pid to `write`, and exit. Only the new process returns."""
    try:
        os.setsid()  # leave the server's process group, which is killed when the server exits
        pid = os.fork()
        if pid == 0:
            return
        os.write(write, str(pid).encode())
    except BaseException:
        os._exit(1)
    os._exit(0)


# ---- the rank -------------------------------------------------------------------------------------------------


def _become(request: Request, made: dict[str, str | None]) -> PythonTarget:
    """Set up this fork as the rank and return what it should run. Exit if the agent does not confirm the start.

    `made` holds the environment changes that the preloaded imports made.
    """
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the server ignores it
    rank_socket, beat_page, error_write, *output, go = request.descriptors
    if os.read(go, 1) != b"g":
        os._exit(0)
    os.close(go)
    os.setsid()
    os.dup2(error_write, 2)
    os.close(error_write)
    for descriptor in output:
        os.dup2(descriptor, 1)
        os.close(descriptor)
    for descriptor in (rank_socket, beat_page):
        os.set_inheritable(descriptor, True)
    os.chdir(request.cwd)
    os.environ.clear()
    os.environ.update(request.env)
    for name, value in made.items():
        _set(name, value)
    os.environ["PERDURE_RANK_FD"] = str(rank_socket)
    os.environ["PERDURE_BEAT_FD"] = str(beat_page)
    _show_marks(request.env)
    _show_title(request.command)
    _seed()
    target = target_of(request.command, request.cwd)
    assert target is not None
    if target.unbuffered:
        _unbuffer()
    return target


def _unfreeze_for_nanobind(rank: int) -> None:
    """Let the rank's exit free the preloaded objects, if a library that is built with nanobind would report them.

    Such a library, like Triton from version 3.9 on, prints a list of "leaked" objects after the interpreter's last
    collection. Otherwise the objects stay frozen, which makes the exit faster. rank: the pid, which excludes its forks.
    """
    if os.getpid() == rank and any(kind.__module__ == "nanobind" for kind in type.__subclasses__(type)):
        gc.unfreeze()


def _initialize_cuda(initializations: Iterable[Initialization]) -> None:
    """Make the calls that the server has skipped, each with the variables that its library has seen.

    So PYTORCH_CUDA_ALLOC_CONF counts if the script sets it before that import, and not if it sets it afterwards.
    """
    for call, environ in initializations:
        differing = {name for name, _ in os.environ.items() ^ environ.items() if not is_late(name)}
        own = {name: os.environ.get(name) for name in differing}
        for name in differing:
            _set(name, environ.get(name))
        with suppress(Exception):  # the script's first use of the GPU raises it again
            call()
        for name, value in own.items():
            _set(name, value)


def _seed() -> None:
    """Reseed the global generators of numpy and torch. Python reseeds `random` after a fork by itself."""
    numpy_random = sys.modules.get("numpy.random")
    torch = sys.modules.get("torch")
    if numpy_random is not None:
        numpy_random.seed()
    if torch is not None:
        torch.default_generator.seed()  # not `torch.seed`: in a fresh process, device seeds are a constant


def _unbuffer() -> None:
    """Make the output streams unbuffered, as `python -u` does."""
    for name, descriptor in (("stdout", 1), ("stderr", 2)):
        old = getattr(sys, name)
        raw = io.FileIO(descriptor, "wb", closefd=False)
        new = io.TextIOWrapper(raw, old.encoding, old.errors, write_through=True)  # pyright: ignore[reportArgumentType]
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _initial_memory() -> tuple[int, int, int]:
    """Return the start and end address of the initial arguments and the start of the environment (proc_pid_stat(5))."""
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    return int(fields[45]), int(fields[46]), int(fields[47])


def _show_marks(env: dict[str, str]) -> None:
    """Make /proc/PID/environ show the rank's slot and generation, which identify its process tree (see `tree.py`).

    The kernel shows the memory that held the environment at exec, and `setenv` does not change that memory. The server
    is therefore started with a placeholder variable of MARK_ROOM bytes, which this function overwrites.
    """
    with open("/proc/self/environ", "rb") as file:
        offset = (b"\0" + file.read()).find(b"\0" + MARK_NAME.encode() + b"=")
    marks = b"".join(f"{name}={env[name]}".encode() + b"\0" for name in RANK_NAMES if name in env)
    room = len(MARK_NAME) + 1 + MARK_ROOM
    if offset >= 0 and len(marks) <= room:
        ctypes.memmove(_initial_memory()[2] + offset, marks.ljust(room, b"\0"), room)


def _show_title(command: list[str]) -> None:
    """Make `ps` show the rank's command instead of the server's."""
    start, end, _ = _initial_memory()
    room = end - start
    title = " ".join(command).encode("utf-8", "surrogateescape")[: room - 2]
    # If the last byte is not zero, the kernel assumes `setproctitle` and shows the text up to the first zero.
    ctypes.memmove(start, title.ljust(room - 1, b"\0") + b".", room)


def _first_path(target: PythonTarget, cwd: str) -> str:
    """Return `sys.path[0]` of a fresh interpreter that runs `target`."""
    if target.is_module:
        return os.path.realpath(cwd)
    return os.path.dirname(os.path.realpath(os.path.join(cwd, target.name)))


def _execute(target: PythonTarget) -> None:
    """Run the rank's program as `__main__`."""
    setup_files = sys.modules.get("perdure.worker_runtime.resume_check.setup_files")
    if setup_files is not None and "PERDURE_RANK_FD" in os.environ:
        setup_files.SETUP_FILES.watch()  # as `import perdure` does in a fresh interpreter
    main_module = types.ModuleType("__main__")
    main_module.__dict__["__builtins__"] = builtins
    sys.modules["__main__"] = main_module
    sys.argv = ["-m" if target.is_module else target.name, *target.arguments]
    watch_pretrain()
    if not os.environ.get("PYTHONSAFEPATH"):
        sys.path.insert(0, _first_path(target, os.getcwd()))
    try:
        if target.is_module:
            runpy._run_module_as_main(target.name)  # pyright: ignore[reportPrivateUsage, reportUnknownMemberType, reportAttributeAccessIssue]
        else:
            _run_script(os.path.abspath(target.name), main_module)
    except (SystemExit, KeyboardInterrupt):
        raise
    except BaseException as error:
        _report(error)
        raise SystemExit(1) from None


def _run_script(path: str, main_module: types.ModuleType) -> None:
    main_module.__dict__.update(names_of_script(path))
    with io.open_code(path) as file:  # this gives the kept version
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, main_module.__dict__)


def _report(error: BaseException) -> None:
    """Report an uncaught exception as the interpreter does, without the frames of this file."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    error.__traceback__ = trace
    sys.last_exc = error
    sys.last_type = type(error)
    sys.last_value = error
    sys.last_traceback = trace
    sys.excepthook(type(error), error, trace)
