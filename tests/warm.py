"""Starts Python programs that have torch imported already: to import it took half of the time of all tests.

`WarmPopen` is a `subprocess.Popen` whose process is not made by exec, but forked from a *template* process, as perdure
itself does with every rank that replaces another. It is a true child, with its own environment, arguments, descriptors
and exit. `WarmAgent` starts a real agent by exec, whose ranks and fork server are made in that way.

That is for tests of what a trainer does, not of how it is started or what it imports when. With `--cold` all is
started by exec.
"""

import atexit
import ctypes
import fcntl
import functools
import gc
import importlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import types
import warnings
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Any

from perdure.worker_runtime.agent.processes import fork_child

IMPORTS = (
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.tensor.parallel",
    "torch._dynamo",
    "perdure.checkpoint_io.api.checkpointer",
    "perdure.worker_runtime.rank.entry",
)
READ_AT_IMPORT = ("TORCH_", "PYTORCH_")
"""A program whose variables of these kinds differ from the template's is started by exec."""
QUIET = ["-W", "ignore"]
"""The only option of the interpreter that is understood."""
COLD = "TESTS_START_COLD"
ROOM = 100_000
"""Bytes of the template's arguments and of its environment, where /proc is to show those of a program."""
DEADLINE_S = 300.0
SET_SUBREAPER, GET_SUBREAPER = 36, 37
Popen = subprocess.Popen

_first_environ = dict(os.environ)
"""Before any test has changed it."""
_asking = threading.Lock()
_ending = ExitStack()


# ---- for tests ------------------------------------------------------------------------------------------------


class WarmPopen(Popen):
    """For `python SCRIPT ...` and `python -c SOURCE ...`; whatever else it is given is started as usual."""

    is_agent = False

    def _execute_child(self, command: Sequence[Any], *more: Any) -> None:
        _, before_exec, _, kept, cwd, given, _, _, _, *pipes, _, _, _, _, _, own_session, _ = more
        command, env = [*map(str, command)], dict(os.environ if given is None else given)
        if (
            COLD in os.environ
            or before_exec
            or _at_import(env) != _at_import(_first_environ)
            or not self.suits(command)
        ):
            return super()._execute_child(command, *more)
        streams = enumerate((pipes[0], pipes[3], pipes[5]))
        descriptors = {number: number if fd == -1 else fd for number, fd in streams} | {fd: fd for fd in kept}
        request = {"command": command, "env": env, "cwd": str(cwd or os.getcwd()), "own_session": own_session}
        request |= {"numbers": [*descriptors], "is_agent": self.is_agent}
        with _asking:
            self.pid = _ask(self.template(), request, [*descriptors.values()])
        self._child_created = True
        return self._close_pipe_fds(*pipes)

    def suits(self, command: list[str]) -> bool:
        program = command[3 if command[1:3] == QUIET else 1] if command[0] == sys.executable else ""
        return program == "-c" or program.endswith(".py")

    def template(self) -> socket.socket:
        return _start_template()


class WarmAgent(WarmPopen):
    """For `perdure run ...`."""

    is_agent = True

    def suits(self, command: list[str]) -> bool:
        return os.path.basename(command[0]) == "perdure" and command[1] == "run"


def run_warm(command: Sequence[Any], *, input: bytes | None = None, **options: Any) -> subprocess.CompletedProcess[Any]:
    """As `subprocess.run`; by default the output is captured as text."""
    usual = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with (WarmAgent if command[1] == "run" else WarmPopen)(command, **usual | options) as process:
        try:
            said = process.communicate(input, DEADLINE_S)
        finally:
            process.kill()
    return subprocess.CompletedProcess(command, process.returncode, *said)


@atexit.register
def end_template() -> None:
    """For tests whose process must have no other children. It is started again when it is needed."""
    _ending.close()


def _at_import(env: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in env.items() if name.startswith(READ_AT_IMPORT)}


@functools.cache
def _start_template() -> socket.socket:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-P", __file__, "template", str(theirs.fileno()), " " * ROOM]
        env = {**_first_environ, "OMP_NUM_THREADS": "1", "ROOM": " " * ROOM}
        process = Popen(command, env=env, pass_fds=[theirs.fileno()], stdin=subprocess.DEVNULL, start_new_session=True)
    _ending.callback(_start_template.cache_clear)
    _ending.callback(process.wait, DEADLINE_S)
    return _ending.enter_context(ours)  # it ends when this is closed


def _ask(template: socket.socket, request: dict[str, Any], descriptors: list[int]) -> int:
    """The pid of the new process. It is an orphan at first, and this one adopts it."""
    prctl, was = ctypes.CDLL(None).prctl, ctypes.c_int()
    prctl(GET_SUBREAPER, ctypes.byref(was))
    prctl(SET_SUBREAPER, 1, 0, 0, 0)
    try:
        template.settimeout(DEADLINE_S)
        socket.send_fds(template, [json.dumps(request).encode()], descriptors)
        return int(template.recv(32))
    except BaseException:
        end_template()  # else the next request might get the answer to this one
        raise
    finally:
        prctl(SET_SUBREAPER, was.value, 0, 0, 0)


# ---- in the template, and in what comes from it ---------------------------------------------------------------


def _serve(asked: socket.socket) -> list[str]:
    """Fork for each request, until nobody can ask any more. Returns in the new process only, with its command."""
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
    """What exec and the start of an interpreter would do. said: gets the pid, when /proc shows what it should"""
    command, env = request["command"], request["env"]
    if request["is_agent"]:  # only a descendant's orphans can be adopted: so it gets a template of its own
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if not os.fork():
            for descriptor in (ours.detach(), said, *descriptors):
                os.close(descriptor)
            return _serve(theirs)
        ours.set_inheritable(True)
        command = [sys.executable, "-P", __file__, "agent", str(ours.fileno()), *command]
    if request["own_session"]:
        os.setsid()
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(env)
    ctypes.CDLL(None).clearenv()  # nothing may point into what is overwritten now
    os.environ.update(env)
    _show(command, env)
    os.write(said, str(os.getpid()).encode())
    os.close(said)
    _renumber(descriptors, request["numbers"])
    if request["is_agent"]:
        os.execv(sys.executable, command)
    return command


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
    sys.stdin = sys.__stdin__ = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = sys.__stdout__ = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = sys.__stderr__ = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    sys.path[:0] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.orig_argv, tempfile.tempdir = command, None
    warnings._processoptions(filter(None, os.environ.get("PYTHONWARNINGS", "").split(",")))
    if command[1:3] == QUIET:
        warnings.simplefilter("ignore")
        command = [command[0], *command[3:]]
    fork_child._seed()
    sys.modules.pop("sitecustomize", None)
    with suppress(ModuleNotFoundError):
        importlib.import_module("sitecustomize")
    if command[1] != "-c":
        fork_child._execute(fork_child.PythonTarget(command[1], False, False, tuple(command[2:])))
        return
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    sys.argv = ["-c", *command[3:]]
    sys.path.insert(0, "")
    exec(compile(command[2], "<string>", "exec"), main.__dict__)


def _be_template(asked: socket.socket) -> None:
    gc.disable()  # torch is a million objects, none of them garbage
    for name in IMPORTS:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    _run(_serve(asked))


def _be_agent(template: socket.socket) -> None:
    class OfAgent(WarmPopen):
        def suits(self, command: list[str]) -> bool:
            return super().suits(command) and (command[1] != "-c" or command[2] == fork_child.BOOT)

        def template(self) -> socket.socket:
            return template

    template.set_inheritable(False)
    subprocess.Popen = OfAgent
    del sys.argv[:3]
    sys.exit(importlib.import_module("perdure.bin.main").main())


if __name__ == "__main__":
    {"template": _be_template, "agent": _be_agent}[sys.argv[1]](socket.socket(fileno=int(sys.argv[2])))
