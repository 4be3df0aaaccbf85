"""Starts Python programs with their modules already imported, because imports dominated the suite's run time.

`WarmPopen` is a `subprocess.Popen` that forks from a *template* process instead of calling exec, like perdure's fork
server. The result is a real child with its own environment, arguments, file descriptors and exit status. An agent
started this way starts its ranks, controller, checkpoint daemon and fork server in the same way, and a self-test its
agents. `LightPopen` uses a template without torch.

Do not use these to test how a program starts or what it imports. With `--cold`, everything is started by exec.
"""

import atexit
import ctypes
import fcntl
import functools
import gc
import importlib
import inspect
import io
import itertools
import json
import os
import runpy
import socket
import subprocess
import sys
import tempfile
import threading
import types
import warnings
import weakref
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from perdure.protocol.host.children import ignore_signals
from perdure.worker_runtime.agent.processes import fork_child, reaper

LIGHT = (
    "perdure.cli.main",
    "perdure.cli.launch.controller_command",
    "perdure.cli.launch.run_command",
    "perdure.checkpoint_io.daemon.process",
    "perdure.controller.service",
    "perdure.worker_runtime.rank.entry",
)
WITH_TORCH = (
    *LIGHT,
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.tensor.parallel",
    "torch._dynamo",
    "perdure.checkpoint_io.api.checkpointer",
    "perdure.worker_runtime.rank.rescue.updates",
    "perdure.worker_runtime.own_loop.own_loop",
    "perdure.worker_runtime.rehearsal.probe",
    "perdure.cli.rehearse.rehearse_command",
    "perdure.worker_runtime.training.loop.epochs",
)
IMPORTED_BY_TORCH_LATER = ("torch.profiler._cupti_monitor", "torch.utils.serialization.config")
"""What the first update and the first save import. Not every version has these."""
READ_AT_IMPORT = ("TORCH_", "PYTORCH_")
"""Prefixes of variables that torch reads at import. If they differ from the template's, exec is used."""
READ_BY_LOADER = ("LD_PRELOAD", "LD_LIBRARY_PATH")
READ_LATER = ("TORCH_NCCL_", "TORCH_FR_")
"""Prefixes of variables that torch reads only when it creates a process group."""
READ_BY_ALLOCATOR = {("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")}
"""The self-test gives its agents this setting, which torch reads only when it initialises CUDA."""
SET_BY_LIGHTNING = {("PYTORCH_NVML_BASED_CUDA_CHECK", "1")}
"""A test that imports Lightning leaves this in pytest's environment. torch reads it at each query for GPUs."""
QUIET_BENCHMARK = {("TORCH_CPP_LOG_LEVEL", "fatal")}
"""The benchmarks give their jobs this setting. Without its effect, torch only prints more."""
OPTIONS = ("-P", "-u", "-W", "ignore")
"""The supported interpreter options."""
CHECKOUT = Path(__file__).resolve().parents[1]
COLD = "TESTS_START_COLD"
"""With this variable, programs start by exec. With the value `steady`, they still apply tests/steady.py."""
UNSTEADY = "TESTS_UNSTEADY"
"""With this variable, templates do not apply tests/steady.py."""
WITHOUT_TRITON = "TESTS_WITHOUT_TRITON"
"""A template for CPUs hides Triton, which would report its objects as leaked at each exit that skips their teardown."""
ROOM = 100_000
"""Bytes reserved in the template's arguments and environment, to be overwritten so that /proc shows the program's."""
DEADLINE_S = 300.0
SET_SUBREAPER, GET_SUBREAPER = 36, 37
Popen = subprocess.Popen

_first_environ = dict(os.environ)
"""The environment before any test has changed it."""
_asking = threading.Lock()
_ending = ExitStack()


# ---- for tests ------------------------------------------------------------------------------------------------


class TemplateProcess(Popen):
    """A template, which outlives the test that first needs it."""


class WarmPopen(Popen):
    """Forks `perdure ...` and `python` (script, -c or -m) from a template. Other commands start normally."""

    imports: tuple[str, ...] = WITH_TORCH
    """The template's modules. An absolute path among them is put on `sys.path` instead."""
    python: str = sys.executable

    def _execute_child(self, command: Sequence[Any], *more: Any) -> None:
        _, before_exec, _, kept, cwd, given, _, _, _, *pipes, _, _, _, _, _, own_session, group = more
        command, env = [*map(str, command)], dict(os.environ if given is None else given)
        if os.path.basename(command[0]) == "perdure":
            command.insert(0, self.python)
        cwd = str(cwd or os.getcwd())
        if getattr(before_exec, "func", None) is ignore_signals:
            before_exec = None  # a fork keeps the template's signal handlers instead
        if before_exec or not _is_understood(command, self.python, cwd) or not self.suits(env):
            return super()._execute_child(command, *more)
        if COLD in os.environ:
            if os.environ[COLD] == "steady":
                env["TESTS_STEADY"] = "1"  # see tests/checkout_modules.py
            return super()._execute_child(command, *more[:5], env, *more[6:])
        streams = enumerate((pipes[0], pipes[3], pipes[5]))
        descriptors = {number: number if fd == -1 else fd for number, fd in streams} | {fd: fd for fd in kept}
        request = {"command": command, "env": env, "cwd": cwd, "own_session": own_session}
        request |= {"numbers": [*descriptors], "is_parent": _is_parent(command), "own_group": group == 0}
        with _asking, open("/proc/thread-self/ns/net") as network:
            self.pid = _ask(self.template(env), request, [*descriptors.values(), network.fileno()])
        self._child_created = True
        return self._close_pipe_fds(*pipes)

    def suits(self, env: Mapping[str, str]) -> bool:
        """Return whether the template was started with the same values of the variables that torch reads at import."""
        if self.imports is not WITH_TORCH:
            return True
        differences = _at_import(env).items() ^ _at_import(_first_environ).items()
        return differences <= READ_BY_ALLOCATOR | SET_BY_LIGHTNING | QUIET_BENCHMARK

    def template(self, env: Mapping[str, str]) -> socket.socket:
        return _start_template(self.imports, self.python)


class PreloadingPopen(WarmPopen):
    """Has one template for each combination of preloaded libraries, module paths and variables read at import."""

    def suits(self, env: Mapping[str, str]) -> bool:
        return True

    def template(self, env: Mapping[str, str]) -> socket.socket:
        variables = _at_import(env) | {name: env[name] for name in READ_BY_LOADER if name in env}
        variables["PYTHONPATH"] = _shared_paths(env)
        return _start_template(self.imports, self.python, tuple(sorted(variables.items())))


class LightPopen(WarmPopen):
    imports = LIGHT


def run_warm(
    command: Sequence[Any],
    *,
    input: bytes | None = None,
    torch: bool = True,
    popen: type[WarmPopen] | None = None,
    **options: Any,
) -> subprocess.CompletedProcess[Any]:
    """Run a command like `subprocess.run`, capturing its output as text by default."""
    usual = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    popen = popen or (WarmPopen if torch else LightPopen)
    with popen(command, **usual | options) as process:
        try:
            said = process.communicate(input, DEADLINE_S)
        finally:
            process.kill()
    return subprocess.CompletedProcess(command, process.returncode, *said)


@atexit.register
def end_templates() -> None:
    """Stop the templates, for tests that tolerate no other child processes. They restart on demand."""
    _ending.close()


def _at_import(env: Mapping[str, str]) -> dict[str, str]:
    return {name: env[name] for name in env if name.startswith(READ_AT_IMPORT) and not name.startswith(READ_LATER)}


def _shared_paths(env: Mapping[str, str]) -> str:
    """Return PYTHONPATH without the directories of a single test, each of which would need a template of its own."""
    inherited = [*_first_environ.get("PYTHONPATH", "").split(os.pathsep), _first_environ.get("MEGATRON_LM")]
    paths = filter(None, env.get("PYTHONPATH", "").split(os.pathsep))
    shared = (path for path in paths if path in inherited or Path(path).is_relative_to(CHECKOUT))
    return os.pathsep.join(dict.fromkeys(shared))


def _program_of(command: list[str]) -> list[str]:
    return [*itertools.dropwhile(OPTIONS.__contains__, command[1:])]


def _is_understood(command: list[str], python: str, cwd: str) -> bool:
    if command[0] != python:
        return False
    first = _program_of(command)[0]
    return first in ("-c", "-m") or os.path.isfile(os.path.join(cwd, first))


def _is_parent(command: list[str]) -> bool:
    """Return whether `command` is an agent or starts agents, so that its child processes also get a warm start."""
    program, *words = itertools.dropwhile("-m".__eq__, _program_of(command))
    if Path(program).parent == CHECKOUT / "benchmarks":
        return "--as-rank" not in words
    is_perdure = os.path.basename(program) in ("perdure", "perdure.cli.main")
    return is_perdure and words[:1] in (["run"], ["selftest"], ["rehearse"])


@functools.cache
def _start_template(
    imports: tuple[str, ...], python: str, variables: tuple[tuple[str, str], ...] = ()
) -> socket.socket:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        command = [python, "-P", __file__, str(theirs.fileno()), *imports, " " * ROOM]
        env = {**_first_environ, **dict(variables), "OMP_NUM_THREADS": "1", "ROOM": " " * ROOM}
        if python == sys.executable and "TESTS_CUDA_PYTHON" not in env:
            env[WITHOUT_TRITON] = "1"
        process = TemplateProcess(
            command, env=env, pass_fds=[theirs.fileno()], stdin=subprocess.DEVNULL, start_new_session=True
        )
    if python == sys.executable and imports != LIGHT:
        _keep_gloo_from_spinning(process.pid)
    _ending.callback(_start_template.cache_clear)
    _ending.callback(process.wait, DEADLINE_S)
    return _ending.enter_context(ours)  # the template exits when this socket closes


def _keep_gloo_from_spinning(pid: int) -> None:
    """Let no thread of this process or of its descendants preempt another one when it wakes up.

    gloo's event loop spins while a sender holds the lock of a connection. With more ranks than cores, it often preempts
    that very sender, and then spins for a whole time slice.
    """
    with suppress(OSError):  # some sandboxes have no such policy
        os.sched_setscheduler(pid, os.SCHED_BATCH, os.sched_param(0))


def _ask(template: socket.socket, request: dict[str, Any], descriptors: list[int]) -> int:
    """Request a process from the template and return its pid. The caller adopts it as a subreaper."""
    prctl, was = ctypes.CDLL(None).prctl, ctypes.c_int()
    prctl(GET_SUBREAPER, ctypes.byref(was))
    prctl(SET_SUBREAPER, 1, 0, 0, 0)
    try:
        template.settimeout(DEADLINE_S)
        socket.send_fds(template, [json.dumps(request).encode()], descriptors)
        return int(template.recv(32))
    except BaseException:
        end_templates()  # otherwise the next request could receive this reply
        raise
    finally:
        prctl(SET_SUBREAPER, was.value, 0, 0, 0)


# ---- code that runs in the template and its children ------------------------------------------------------------


def _serve(asked: socket.socket) -> list[str]:
    """Fork for each request until the socket closes. Return only in the new process, with its command."""
    while True:
        data, descriptors, _, _ = socket.recv_fds(asked, fork_child.LIMIT, 32)
        if not data:
            os._exit(0)
        heard, said = os.pipe()
        adopted, adopt = os.pipe()
        if not (middle := os.fork()):
            if os.fork():
                os._exit(0)
            asked.close()
            os.close(heard)
            os.close(adopt)
            os.read(adopted, 1)
            os.close(adopted)
            return _become(json.loads(data), descriptors, said)
        os.waitpid(middle, 0)
        for descriptor in (adopt, adopted, said, *descriptors):
            os.close(descriptor)
        asked.send(os.read(heard, 32))
        os.close(heard)


def _become(request: dict[str, Any], descriptors: list[int], said: int) -> list[str]:
    """Emulate exec and return the command. Write the pid to `said` once /proc shows the new program."""
    command, env = request["command"], request["env"]
    _join_network(descriptors.pop())
    if request["is_parent"]:  # it needs its own template, because it can adopt only descendants
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if not (template := os.fork()):
            for descriptor in (ours.detach(), said, *descriptors):
                os.close(descriptor)
            return _serve(theirs)
        theirs.close()
        reaper.register_child(template)  # keeps the agent from treating it as a rank's orphan

        class OfParent(WarmPopen):
            imports = WITH_TORCH if "torch" in sys.modules else LIGHT

            def template(self, env: Mapping[str, str]) -> socket.socket:
                return ours

        subprocess.Popen = OfParent
    if request["own_session"]:
        os.setsid()
    if request["own_group"]:
        os.setpgid(0, 0)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(env)
    ctypes.CDLL(None).clearenv()  # no pointer may remain into the area that _show overwrites
    os.environ.update(env)
    _show(command, env)
    os.write(said, str(os.getpid()).encode())
    os.close(said)
    _renumber(descriptors, request["numbers"])
    return command


def _join_network(namespace: int) -> None:
    """Enter the caller's network namespace, as a real child would have inherited it."""
    if not os.path.samestat(os.fstat(namespace), os.stat("/proc/self/ns/net")):
        assert ctypes.CDLL(None).setns(namespace, 0) == 0, "cannot enter the caller's network namespace"
    os.close(namespace)


def _renumber(descriptors: list[int], numbers: list[int]) -> None:
    aside = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(numbers) + 1) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for descriptor, number in zip(aside, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)


def _show(command: list[str], env: dict[str, str]) -> None:
    with open("/proc/self/stat", "rb") as file:
        bounds = [*map(int, file.read().rpartition(b")")[2].split()[45:49])]
    for (start, end), words in ((bounds[:2], command), (bounds[2:], map("=".join, env.items()))):
        ctypes.memmove(start, os.fsencode("\0".join(words)).ljust(end - start, b"\0"), end - start)


def _run(command: list[str]) -> None:
    first, *rest = _program_of(command)
    options = command[1 : -1 - len(rest)]
    sys.stdin = sys.__stdin__ = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = sys.__stdout__ = open(1, "w", closefd=False)  # noqa: SIM115
    if "-u" in options:
        sys.stdout = sys.__stdout__ = io.TextIOWrapper(io.FileIO(1, "w", closefd=False), write_through=True)
    sys.stderr = sys.__stderr__ = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    sys.path[:0] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.orig_argv, tempfile.tempdir = command, None
    warnings._processoptions(filter(None, os.environ.get("PYTHONWARNINGS", "").split(",")))
    if "ignore" in options:
        warnings.simplefilter("ignore")
    fork_child._seed()
    sys.modules.pop("sitecustomize", None)
    with suppress(ModuleNotFoundError):
        importlib.import_module("sitecustomize")
    if first not in ("-c", "-m"):
        fork_child._execute(fork_child.PythonTarget(first, False, False, tuple(rest)))
        return
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    sys.argv = [first, *rest[1:]]
    if "-P" not in options:
        sys.path.insert(0, "" if first == "-c" else os.getcwd())
    if first == "-c":
        exec(compile(rest[0], "<string>", "exec"), main.__dict__)
    else:
        sys.modules.pop(rest[0], None)
        runpy._run_module_as_main(rest[0])


def _prepare_first_uses() -> None:
    """Do once what most ranks would otherwise do for themselves."""
    inspect.signature(os.execv)  # the first signature of a C function compiles the tokenizer's patterns
    if "torch" not in sys.modules:
        return
    for name in IMPORTED_BY_TORCH_LATER:
        with suppress(ImportError):
            importlib.import_module(name)


def _keep_at_exit() -> None:
    """Keep the imported modules alive at interpreter exit, because tearing down torch costs 0.3 s."""
    kept = [dict(vars(module)) for module in [*sys.modules.values()] if type(module) is types.ModuleType]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(kept))
    for finalizer in [*weakref.finalize._registry]:  # torch would unregister each of its operators
        finalizer.atexit = False
    libc = ctypes.CDLL(None)
    libc.on_exit(libc._exit, None)  # runs before the destructors of the libraries loaded so far


if __name__ == "__main__":
    gc.disable()  # torch is a million objects, none of them garbage
    if WITHOUT_TRITON in os.environ:
        sys.modules["triton"] = None
    for name in sys.argv[2:-1]:
        sys.path.insert(0, name) if os.path.isabs(name) else importlib.import_module(name)
    if UNSTEADY not in os.environ:
        runpy.run_path(str(Path(__file__).with_name("steady.py")), run_name="__main__")
    _prepare_first_uses()
    _keep_at_exit()
    gc.freeze()
    gc.enable()
    _run(_serve(socket.socket(fileno=int(sys.argv[1]))))
