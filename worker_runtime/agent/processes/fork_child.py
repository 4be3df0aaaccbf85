"""The fork server's process, and what a fork of it does to become a rank.

The server imports what ranks import, in the environment that they had, then answers requests until the agent is gone.
A rank must not notice the server: environment, arguments, directory, streams, `__main__` and the first entry of
`sys.path` are those of a fresh interpreter, and so is the end by an uncaught exception. A library that starts threads
or processes or opens sockets while it is imported is not imported here, since a fork has no threads.

The agent imports this file for its constants, so it uses only the standard library.
"""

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
import types
import warnings
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

BOOT = (
    "import sys; sys.path[:1] = [p for p in sys.path[:1] if p]; "
    "from perdure.worker_runtime.agent.processes.fork_child import main; main()"
)
"""The server's program. The current directory leaves sys.path, since a trainer's files there would shadow libraries."""
LIMIT = 1 << 20
"""Bytes of the largest request: a command and an environment."""
MARK_NAME = "PERDURE_MARK"
MARK_ROOM = 240
"""Bytes kept free in the server's initial environment for a rank's marks (see `_show_marks`)."""
TITLE_ROOM = 600
"""Bytes kept free in the server's initial arguments for a rank's command line."""
HARMLESS = frozenset({"/dev/null", "/dev/urandom", "/dev/random", "/dev/zero"})
"""Files that forks may share."""
MODULE_ENDS = tuple(importlib.machinery.all_suffixes())
RANK_NAMES = ("PERDURE_SLOT", "PERDURE_GENERATION")


class PythonTarget(NamedTuple):
    """What a Python command runs: a module, or a script with its path."""

    name: str
    is_module: bool
    unbuffered: bool
    arguments: tuple[str, ...]


def target_of(command: Sequence[str], cwd: str) -> PythonTarget | None:
    """What `command` runs, if it is this interpreter with a script or module and no option but -u; else None."""
    if not command or not _is_this_interpreter(command[0]):
        return None
    rest = list(command[1:])
    unbuffered = False
    while rest[:1] == ["-u"]:
        unbuffered = True
        del rest[0]
    if rest[:1] == ["-m"] and len(rest) > 1:
        return PythonTarget(rest[1], True, unbuffered, tuple(rest[2:]))
    if not rest or rest[0].startswith("-") or not rest[0].endswith(".py"):
        return None
    if not os.path.isfile(os.path.join(cwd, rest[0])):
        return None
    return PythonTarget(rest[0], False, unbuffered, tuple(rest[1:]))


def _is_this_interpreter(program: str) -> bool:
    """Whether `program` is the same binary in the same folder: virtual environments differ only in their folder."""
    path = shutil.which(program)
    if path is None or not os.path.basename(path).startswith("python"):
        return False
    mine = sys.executable
    same_folder = os.path.realpath(os.path.dirname(path)) == os.path.realpath(os.path.dirname(mine))
    return same_folder and os.path.realpath(path) == os.path.realpath(mine)


# ---- the server -----------------------------------------------------------------------------------------------


class Request(NamedTuple):
    """A rank to be made."""

    id: int
    command: list[str]
    env: dict[str, str]
    cwd: str
    descriptors: list[int]
    """Rank socket, beat page, stderr, stdout if it has one of its own, and the pipe from which it reads its start."""


def main() -> None:
    """Run the server; in a fork of it, the rank."""
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # schedulers send them to every process of the job
    sock = socket.socket(fileno=int(sys.argv[1]))
    preload = json.loads(sock.recv(LIMIT))
    with _silent(), _few_collections():
        imports = Imports(preload["paths"])
        imports.run(preload["steps"])
    # Later collections leave out what is imported: they would write to its pages, and each fork would copy them.
    gc.collect()
    gc.freeze()
    _reply(sock, {"missing": imports.missing, "failed": imports.failed, "why": imports.why})
    if imports.failed:
        return
    request = _serve(sock, preload["paths"])
    if request is not None:
        sock.close()
        target = _become(request, imports.made)
        _execute(target)


@contextmanager
def _few_collections() -> Generator[None]:
    """Collect garbage seldom: during imports there is hardly any, and the search takes a tenth of their time."""
    usual = gc.get_threshold()
    rare = (1_000_000, *usual[1:])
    gc.set_threshold(*rare)
    try:
        yield
    finally:
        if gc.get_threshold() == rare:  # else a module has set it, as it would in a rank
            gc.set_threshold(*usual)


@contextmanager
def _silent() -> Generator[None]:
    """Drop what libraries print to stdout while they are imported: the first processes have printed it."""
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
    """Imports the server's modules."""

    def __init__(self, paths: list[str]) -> None:
        """paths: put before the libraries in sys.path"""
        self.missing: dict[str, str] = {}
        """Modules that could not be imported, with the error."""
        self.failed = self.why = ""
        """A module that must not be imported here, and the reason."""
        self.made: dict[str, str | None] = {}
        """Variables that the libraries have set in the environment, None if deleted: a rank gets them, too."""
        self._paths = paths

    def run(self, steps: list[dict[str, Any]]) -> None:
        for step in steps:
            for name, value in step["environ"].items():
                _set(name, value)
            if step["base"]:
                self._import(step["module"])
            else:
                self._import_more(step["module"])
            if self.failed:
                return

    def _import(self, module: str) -> None:
        before = dict(os.environ)
        try:
            importlib.import_module(module)
        except (Exception, SystemExit) as error:
            self.missing[module] = f"{type(error).__name__}: {error}"
        for name in before.keys() | os.environ.keys():
            if os.environ.get(name) != before.get(name):
                self.made[name] = os.environ.get(name)

    def _import_more(self, module: str) -> None:
        threads, held = _threads(), _held()
        former = sys.path[:]
        sys.path[:0] = self._paths
        self._import(module)
        sys.path[:] = former
        more = [what for what in _held() if what not in held]
        torch = sys.modules.get("torch")
        if module in self.missing:
            self.why = f"could not be imported ({self.missing.pop(module)})"
        elif torch is not None and torch.cuda.is_initialized():
            self.why = "initialises CUDA when it is imported"
        elif more:
            self.why = f"keeps {more[0]} open after it is imported"
        elif _threads() > threads and _threads_after_fork() > 1:
            self.why = "starts a thread when it is imported"
        self.failed = module if self.why else ""


def _set(name: str, value: str | None) -> None:
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value


def _threads() -> int:
    return len(os.listdir("/proc/self/task"))


def _threads_after_fork() -> int:
    """The number of threads after a fork: some libraries (OpenBLAS) end theirs for it, and those do no harm."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        pid = os.fork()
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    return _threads()


def _held() -> list[str]:
    """Children and open files that forks must not share, in words: all but files that are only read."""
    found: list[str] = []
    for fd in os.listdir("/proc/self/fd"):
        try:
            info = os.fstat(int(fd))
            flags = fcntl.fcntl(int(fd), fcntl.F_GETFL)
            name = os.readlink(f"/proc/self/fd/{fd}")
        except OSError:
            continue  # the descriptor of this very listing
        read_only = stat.S_ISREG(info.st_mode) and flags & os.O_ACCMODE == os.O_RDONLY
        if not read_only and not stat.S_ISDIR(info.st_mode) and name not in HARMLESS:
            found.append(name)
    pid = os.getpid()
    with open(f"/proc/self/task/{pid}/children") as file:
        found += [f"process {child}" for child in file.read().split()]
    return found


def _reply(sock: socket.socket, message: dict[str, Any]) -> None:
    sock.send(json.dumps(message).encode())


def _serve(sock: socket.socket, paths: list[str]) -> Request | None:
    """Answer requests until the agent is gone; then return None. In the new process, return its request."""
    while True:
        try:
            data, descriptors, _, _ = socket.recv_fds(sock, LIMIT, 5)
        except OSError:
            return None
        if not data:
            return None
        request = Request(**json.loads(data), descriptors=descriptors)
        pid, error = 0, _shadowing(request, paths)
        if not error:
            pid, error = _fork_twice()
            if pid == 0 and not error:
                return request
        for descriptor in descriptors:
            os.close(descriptor)
        with suppress(OSError):
            _reply(sock, {"id": request.id, "pid": pid, "error": error})


def _shadowing(request: Request, paths: list[str]) -> str:
    """Why a fresh interpreter would import other modules than those imported here; empty if it would not."""
    target = target_of(request.command, request.cwd)
    if target is None:
        return "the command is not a Python script or module of this interpreter"
    folders = [os.path.join(request.cwd, path) for path in paths]
    for folder in dict.fromkeys([_first_path(target, request.cwd), *folders]):
        if name := _shadowed(folder):
            return f"{os.path.join(folder, name)} shadows the library {name!r}"
    return ""


def _shadowed(folder: str) -> str:
    """The name of an imported library that has a namesake in `folder`; empty if there is none."""
    try:
        with os.scandir(folder) as entries:
            names = {e.name.partition(".")[0] for e in entries if e.name.endswith(MODULE_ENDS) or _is_package(e)}
    except OSError:
        return ""  # `folder` does not exist, or is a zip file
    for name in names & sys.modules.keys():
        origin = getattr(sys.modules[name], "__file__", None)
        if origin and not os.path.realpath(origin).startswith(os.path.realpath(folder) + os.sep):
            return name
    return ""


def _is_package(entry: "os.DirEntry[str]") -> bool:
    return os.path.isfile(os.path.join(entry.path, "__init__.py"))


def _fork_twice() -> tuple[int, str]:
    """Make a process whose parent is gone, so that it becomes a child of the agent.

    Returns (0, "") in the new process; here its pid and "", or 0 and an error.
    """
    read, write = os.pipe()
    try:
        middle = os.fork()
    except OSError as error:
        os.close(read)
        os.close(write)
        return 0, f"fork: {error.strerror}"
    if middle == 0:
        _fork_and_leave(write)
        os.close(read)
        os.close(write)
        return 0, ""
    os.close(write)
    text = os.read(read, 32)
    os.close(read)
    os.waitpid(middle, 0)
    return (int(text), "") if text else (0, "fork: out of processes or memory")


def _fork_and_leave(write: int) -> None:
    """In the process between: fork, write the new pid to `write`, and exit. Returns in the new process only."""
    try:
        os.setsid()  # the server's group is killed when the server ends
        pid = os.fork()
        if pid == 0:
            return
        os.write(write, str(pid).encode())
    except BaseException:
        os._exit(1)
    os._exit(0)


# ---- the rank -------------------------------------------------------------------------------------------------


def _become(request: Request, made: dict[str, str | None]) -> PythonTarget:
    """Turn this process into the rank. Returns what it is to run. Exits if the agent does not allow the start.

    made: see `Imports`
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


def _seed() -> None:
    """Seed the global generators of numpy and torch, as a fresh process does: else all forks would draw the same.
    Python seeds its own after each fork."""
    numpy_random, torch = sys.modules.get("numpy.random"), sys.modules.get("torch")
    if numpy_random is not None:
        numpy_random.seed()
    if torch is not None:
        torch.default_generator.seed()  # not `torch.seed`: the generators of devices begin with a constant


def _unbuffer() -> None:
    """Make the output streams unbuffered, as `python -u` does."""
    for name, descriptor in (("stdout", 1), ("stderr", 2)):
        old = getattr(sys, name)
        raw = io.FileIO(descriptor, "wb", closefd=False)
        new = io.TextIOWrapper(raw, old.encoding, old.errors, write_through=True)  # pyright: ignore[reportArgumentType]
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _initial_memory() -> tuple[int, int, int]:
    """Addresses of this process's initial arguments (start, end) and environment (start); see proc_pid_stat(5)."""
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    return int(fields[45]), int(fields[46]), int(fields[47])


def _show_marks(env: dict[str, str]) -> None:
    """Make /proc/PID/environ show the rank's slot and generation, by which its tree is found.

    The kernel shows the memory that held the environment at exec, which `setenv` does not change. The server was
    started with a variable of MARK_ROOM bytes there, which nothing uses any more: the marks replace it.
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
    # A last byte that is not zero tells the kernel that this is a title: it then shows the text up to the first zero.
    ctypes.memmove(start, title.ljust(room - 1, b"\0") + b".", room)


def _first_path(target: PythonTarget, cwd: str) -> str:
    """The first entry of sys.path in a fresh interpreter that runs `target`."""
    if target.is_module:
        return os.path.realpath(cwd)
    return os.path.dirname(os.path.realpath(os.path.join(cwd, target.name)))


def _execute(target: PythonTarget) -> None:
    """Run the rank's program as `__main__`."""
    main_module = types.ModuleType("__main__")
    main_module.__dict__["__builtins__"] = builtins
    sys.modules["__main__"] = main_module
    sys.argv = ["-m" if target.is_module else target.name, *target.arguments]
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
    loader = importlib.machinery.SourceFileLoader("__main__", path)
    main_module.__dict__.update(__file__=path, __loader__=loader, __cached__=None)
    with open(path, "rb") as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, main_module.__dict__)


def _report(error: BaseException) -> None:
    """Report an uncaught exception as the interpreter does, without the frames of this file."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    error.__traceback__ = trace
    sys.last_type, sys.last_value, sys.last_traceback = type(error), error, trace
    sys.excepthook(type(error), error, trace)
