"""Carries `--framework` over when a program replaces itself with `os.exec*`, as launchers do to apply variables.

The adapter belongs to the process. The call of exec gets these additions, which the next program does not see:

- The rank's socket and heartbeat page stay open, and an explicit environment gets perdure's variables.
- perdure's `sitecustomize` (`worker_runtime/startup/wrapped/`) comes first on PYTHONPATH. It reaches the next
  interpreter through any shell or wrapper, removes itself, and calls `arrive`. That restarts the interpreter with the
  runner before its program. So the user's own `sitecustomize` runs once, and the trainer's children get nothing.
- An interpreter that ignores PYTHONPATH gets the runner at once, if the call names it.

A shell may also start Python as its child, which can be the trainer or any other tool. Megatron's adapter is added to
each such child, because it does nothing until `pretrain()`. The other adapters would run the tool as the job's
training, so a child only gets a warning when it trains.

If the adapter is lost in another way, such as `env -i`, the controller logs that.
"""

import ctypes
import functools
import itertools
import os
import posix
import re
import shlex
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from importlib import import_module
from typing import Any, NamedTuple, NoReturn

from ...protocol.frameworks import FRAMEWORKS, PYTHON, RUNNER, framework_of, split_python_command, way_in, with_runner
from ...protocol.patching.patches import PERMANENT, Call
from ...protocol.patching.startup import WRAPPED_STARTUP, needs_unset_pythonpath, with_sitecustomize

HANDOVER = "PERDURE_HANDOVER"
"""The variable that holds a `Handover` between a call of exec and the next program."""
_DESCRIPTORS = ("PERDURE_RANK_FD", "PERDURE_BEAT_FD")
_IGNORES_PYTHONPATH = re.compile(r"-[A-VYZa-z]*[IES].*")


class Handover(NamedTuple):
    """What a program passes to the program that replaces it.

    program: The checksum of its source.
    """

    framework: str
    pid: int
    program: int

    def __str__(self) -> str:
        return f"{self.framework}:{self.pid}:{self.program}"


class Exec(NamedTuple):
    """One call of `os.execv` or `os.execve`, to which the other `os.exec*` functions lead.

    environ: None for `os.execv`, which passes on the variables of the process.
    """

    path: Any
    words: list[str]
    environ: dict[str, str] | None


_EXECV = posix.execv
_EXECVE = posix.execve


def take_handover() -> Handover | None:
    """Return what the previous program has passed on, if anything, and remove it from the environment."""
    text = os.environ.pop(HANDOVER, "")
    if not text:
        return None
    framework, pid, program = text.split(":")
    return Handover(framework, int(pid), int(program))


def _perdure() -> Any:
    """Return the public API. Its names are imported on first use, which a shell's other tools should not pay for."""
    return import_module("...", __package__)


def is_rank() -> bool:
    try:
        _perdure().require()
    except _perdure().NotSupervised:
        return False
    return True


def is_in_round() -> bool:
    return _perdure().current_round() is not None


class ExecCarrier:
    """Intercepts this process's calls of exec. A forked child's calls, and those without a job, stay unchanged.

    Attributes:
        in_round: Handles a call from inside a resilient function, which would end perdure's runtime. It must raise.
    """

    def __init__(self, handover: Handover) -> None:
        self.handover = handover
        self.in_round: Callable[[Exec], NoReturn] = refuse_in_round
        self._first_round = os.environ.get("PERDURE_ROUND")

    def install(self) -> None:
        for module in (os, posix):
            PERMANENT.intercept(module, "execv", self._take_over)
            PERMANENT.intercept(module, "execve", self._take_over)

    def _take_over(self, call: Call) -> None:
        if os.getpid() != self.handover.pid:
            return
        environ = call.get(2, "env")
        if environ is not None:
            environ = decoded(environ)
        self.replace_process(Exec(call.get(0, "path"), list(map(os.fsdecode, call.get(1, "argv"))), environ))

    def replace_process(self, call: Exec) -> NoReturn:
        """Make the call. It raises OSError if it fails, as `os.execvp` expects for most entries of PATH."""
        if not isinstance(call.path, int):
            os.stat(call.path)
        if not is_rank():
            _execute(call)
        if is_in_round():
            self.in_round(call)
        if os.environ.get("PERDURE_ROUND") != self._first_round:
            warn(f"the training has ended, so `{shlex.join(call.words)}` runs without --framework")
            _execute(call)
        with ExitStack() as undo:
            for name in _DESCRIPTORS:
                descriptor = int(os.environ[name])
                undo.callback(os.set_inheritable, descriptor, os.get_inheritable(descriptor))
                os.set_inheritable(descriptor, True)
            _execute(carried(call, self.handover, process_variables()))


def decoded(environ: Mapping[Any, Any]) -> dict[str, str]:
    return {os.fsdecode(name): os.fsdecode(value) for name, value in environ.items()}


def process_variables() -> dict[str, str]:
    """Return the variables that `os.execv` passes on. `os.environ` lacks those of `os.putenv` and of native code."""
    table = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.CDLL(None), "environ")
    variables: dict[str, str] = {}
    for entry in itertools.takewhile(bool, (table[at] for at in itertools.count())):
        name, _, value = os.fsdecode(entry).partition("=")
        if name:
            variables.setdefault(name, value)
    return variables


def refuse_in_round(call: Exec) -> NoReturn:
    why = (
        f"the script calls os.exec for `{shlex.join(call.words)}` inside a round, which would end the rank's runtime: "
        "move that call above the import of the framework, or make that program the job's command"
    )
    from ...worker_runtime.training.job_requests import refuse_script  # see `_perdure`

    raise refuse_script(why)


def carried(call: Exec, handover: Handover, own: Mapping[str, str]) -> Exec:
    """Return `call` with what the next program needs for the adapter. own: the variables of this process."""
    environ = dict(own)
    if call.environ is not None:
        environ = {name: value for name, value in own.items() if name.startswith("PERDURE_")} | call.environ
    environ[HANDOVER] = str(handover)
    if not isinstance(call.path, int) and PYTHON.fullmatch(os.fsdecode(call.path)):
        interpreter, program = split_python_command(call.words)
        if program and any(map(_IGNORES_PYTHONPATH.fullmatch, interpreter[1:])):
            return Exec(call.path, with_runner(handover.framework, interpreter, program), environ)
    elif needs_unset_pythonpath(call.words, environ):
        return Exec(call.path, call.words, environ)
    return Exec(call.path, call.words, with_sitecustomize(environ, WRAPPED_STARTUP))


def _execute(call: Exec) -> NoReturn:
    if call.environ is None:
        _EXECV(call.path, call.words)
    _EXECVE(call.path, call.words, call.environ)


def arrive() -> None:
    """Attach the adapter in an interpreter that follows a call of exec. `sitecustomize` calls this."""
    handover = take_handover()
    if handover is None:
        return
    interpreter, program = split_python_command(sys.orig_argv)
    if os.getpid() != handover.pid:
        if not framework_of(program):
            _attach_to_child(handover.framework)
        return
    if program[:1] in ([], ["-"]):
        warn(f"{way_in(handover.framework)} cannot follow os.exec to Python without a script: name the script")
        return
    words = with_runner(handover.framework, [sys.executable, *interpreter[1:]], program)
    _execute(Exec(sys.executable, words, {**os.environ, HANDOVER: str(handover)}))


def _attach_to_child(framework: str) -> None:
    if FRAMEWORKS[framework].has_resilient_function:
        import_module(f"..{framework}", __package__).install_when_imported()
        return
    text = (
        f"{way_in(framework)} does not reach this process, which a shell has started as its child: write `exec` "
        f"before its command, or start it with `python -m {RUNNER} {framework} SCRIPT`"
    )
    before_trainer(framework, functools.cache(functools.partial(warn, text)))


def before_trainer(framework: str, action: Callable[[], object]) -> None:
    """Call `action` whenever the program creates a `Trainer` of the framework."""

    def watch(module: Any) -> None:
        if hasattr(module, "Trainer"):
            PERMANENT.before(module.Trainer, "__init__", action)

    for name in FRAMEWORKS[framework].modules:
        PERMANENT.when_imported(name, watch)


def warn(text: str) -> None:
    with suppress(OSError):
        os.write(2, os.fsencode(f"perdure: {text}\n"))
