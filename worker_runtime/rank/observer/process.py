"""Starts and stops the observation of an unmodified script's process.

`start` runs before the script (`startup/sitecustomize.py`, or a fork of the fork server). It imports no torch: the
patches are applied when the script has. The observer reads clocks and counters and never changes a value, and it does
without `Supervision`, whose timeouts and handlers a script has not asked for. A resilient function ends the
observation, because the runtime then owns the heartbeat page and the socket.
"""

import atexit
import functools
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from types import ModuleType
from typing import Any

import msgspec

from ....protocol.faults import Fault
from ....protocol.messages.agent_rank import Unwinding
from ....protocol.names import Slot
from ....protocol.optional.switches import reset_switches
from ....protocol.patching.patches import PERMANENT, Decorator, Patches
from ....protocol.reports.observation import OBSERVED, TrainingSpan
from ...collectives import hooks
from ...collectives.backends import C10D, backends
from ...collectives.compilations import report_compilations
from ...collectives.devices import report_gpu
from ...collectives.method_hooks import after_method, before_method
from ...collectives.waits import Waits
from ...cpython.frames import callers
from ...resume_check.setup_files import SETUP_FILES
from ...shared.beat_page import W_OBSERVED_PID, W_OBSERVED_ROUND, W_USES_NCCL, BeatPage
from ...shared.threads import is_main_thread
from ..failure import FaultFactory, chain, exit_status, report_secrets
from ..hub_uploads import keep_keys_from_hub
from ..link.debugger import report_debuggers
from ..link.exit_watch import at_exit
from ..part_failures import ScriptHandler
from .agent_socket import AgentSocket
from .optimizer_hooks import OptimizerHooks
from .restart_guard import RestartGuard
from .step_counter import SETUP_STEPS, StepCounter, steps_of

Function = Callable[..., Any]

BACKWARD = ("torch.autograd", "_engine_run_backward")
_NOT_COMPILED = ("agent_socket", "checkpoint_files", "process", "restart_guard", "resume_watch", "step_counter")


class ScriptObserver:
    """The observer of this process. Raises OSError or ValueError if the process has not inherited a rank's files."""

    current: "ScriptObserver | None" = None

    def __init__(self) -> None:
        environ = os.environ
        self._round = int(environ["PERDURE_ROUND"])
        self._faults = FaultFactory(Slot(environ["PERDURE_SLOT"]), int(environ["PERDURE_GENERATION"]))
        spans = msgspec.json.decode(environ[OBSERVED], type=tuple[TrainingSpan, ...])
        self._page = BeatPage.attach(int(environ["PERDURE_BEAT_FD"]))
        self._agent = AgentSocket(int(environ["PERDURE_RANK_FD"]))
        self._steps = StepCounter(self._page.words)
        self._guard = (
            RestartGuard(self._round, spans, self._page.words, self._steps, self._agent.send) if spans else None
        )
        self._patches = Patches()
        self._optimizers: OptimizerHooks | None = None
        self._loaded_steps = 0
        self._is_unwinding = False
        self._exit_cause: Fault | None = None
        """The exception in whose handler the script has called `sys.exit(1)`, as Hydra does."""
        self._pid = os.getpid()

    def install(self) -> None:
        reset_switches(ScriptHandler(os.environ["PERDURE_SLOT"], self._agent.send))
        if self._guard is not None:
            self._guard.install(self._patches)
        self._patches.when_imported("torch", self._try_torch)
        os.register_at_fork(after_in_child=self._after_fork)
        # Undoing this patch would also undo that of `record_exit_codes`, which may come later.
        PERMANENT.intercept(sys, "exit", lambda call: self._note_exit(call.get(0, "status")))
        at_exit(self._on_exit)
        report_debuggers()
        keep_keys_from_hub()

    def remove(self) -> None:
        self._agent.close()
        self._patches.close()
        self._page.words[W_OBSERVED_ROUND] = self._page.words[W_OBSERVED_PID] = 0
        if self._guard is not None:
            self._guard.is_active = False

    def _after_fork(self) -> None:
        """A forked child, such as a DataLoader worker, must not report for its parent."""
        self._page.detach_after_fork()
        self._agent.close_in_child()
        if self._guard is not None:
            self._guard.is_active = False

    def _try_torch(self, torch: ModuleType) -> None:
        # The script's import must succeed with an old torch, and with its own module of that name.
        with suppress(AttributeError, KeyError):
            if os.getpid() == self._pid:
                self._observe_torch(torch)

    def _observe_torch(self, torch: Any) -> None:
        optimizer = sys.modules["torch.optim.optimizer"]
        self._optimizers = optimizers = OptimizerHooks(self._on_step, torch.compiler.is_compiling)
        self._patches.callback(optimizer.register_optimizer_step_pre_hook(optimizers.before).remove)
        self._patches.callback(optimizer.register_optimizer_step_post_hook(optimizers.after).remove)
        report_compilations(self._page.words)
        waits = Waits(self._page)
        makers: dict[tuple[str, str], Decorator] = {
            **waits.makers,
            BACKWARD: lambda original: _flushing(torch, optimizers, waits.makers[BACKWARD](original)),
            hooks.HELPER: self._around_new_group,
            (C10D, "ProcessGroup.shutdown"): before_method(lambda group: self._report(sys.exception())),
            ("torch.optim.optimizer", "Optimizer.load_state_dict"): after_method(self._on_optimizer_loaded),
        }
        patched = hooks.TorchHooks(
            {hooks.COMPILER_RULES: _exclude_from_compile}, makers=makers, note_stage=self._page.note_stage
        )
        patched.install()
        self._patches.callback(patched.remove)
        self._page.words[W_OBSERVED_PID], self._page.words[W_OBSERVED_ROUND] = self._pid, self._round + 1
        self._agent.serve(optimizers.flush)
        atexit.register(lambda: os.getpid() == self._pid and self._agent.close())

    # ---- steps ------------------------------------------------------------------------------------------------

    def _on_step(self) -> None:
        self._steps.count()
        SETUP_FILES.is_in_setup = False
        self._note_recovered()
        if not self._steps.is_training:
            report_gpu(self._agent.send)
        if self._guard is not None and self._steps.taken == SETUP_STEPS + 1:
            self._guard.on_training()

    def _on_optimizer_loaded(self, optimizer: object) -> None:
        if not self._steps.is_training and (steps := steps_of(optimizer)) is not None:
            if steps > self._loaded_steps:
                self._loaded_steps = steps
                self._steps.resume_after(steps)
            if self._guard is not None:
                self._guard.resume.on_optimizer_loaded(steps)

    def _around_new_group(self, original: Function) -> Function:
        @functools.wraps(original)
        def helper(*args: Any, **kwargs: Any) -> Any:
            self._note_recovered()
            made = original(*args, **kwargs)
            if not self._page.words[W_USES_NCCL] and any(each.key[1] == "cuda" for each in backends()):
                self._page.words[W_USES_NCCL] = 1
            return made

        return helper

    # ---- exceptions -------------------------------------------------------------------------------------------

    def _note_exit(self, status: object) -> None:
        if not is_main_thread():
            return
        error = sys.exception()
        if exit_status(SystemExit(status)) != 1 or error is None:
            self._exit_cause = None
        elif isinstance(error, Exception):
            self._exit_cause = self._faults.exception(error, self._round, -1)

    def _on_exit(self) -> None:
        """Report which exception ends the script, or that none does, so that no logged traceback is taken for it."""
        if self._optimizers is not None:
            self._optimizers.flush()
        uncaught = getattr(sys, "last_exc", None)
        if uncaught is not None:
            self._is_unwinding = False  # an exception that was reported earlier may have been handled
            self._report(uncaught)
        elif self._exit_cause is not None or not self._is_unwinding:
            self._agent.send(Unwinding(self._exit_cause))

    def _report(self, error: BaseException | None) -> None:
        """Report the exception with which the script is leaving, before its peers lose their connections.

        The peers then fail and the round ends, often before this process has printed its traceback.
        """
        if error is None or self._is_unwinding:
            return
        if isinstance(error, SystemExit) and not exit_status(error):
            return
        report_gpu(self._agent.send)
        report_secrets(self._agent.send)
        if own := next((each for each in chain(error) if isinstance(each, Exception)), None):
            self._is_unwinding = self._agent.send(Unwinding(self._faults.exception(own, self._round, -1)))
        elif isinstance(error, SystemExit):
            fault = self._faults.exit(error, exit_status(error), self._round, -1)
            self._is_unwinding = self._agent.send(Unwinding(fault))

    def _note_recovered(self) -> None:
        """Withdraw a reported exception, which the script has evidently handled."""
        if self._is_unwinding:
            self._is_unwinding = False
            self._agent.send(Unwinding(None))


def _flushing(torch: Any, optimizers: OptimizerHooks, backward: Function) -> Function:
    """Return `backward`, which first counts a compiled optimizer's previous step."""
    # A compiled function may call `backward`. Importing the compiler is slow, so that waits until the script has.
    flush = functools.cache(lambda: torch.compiler.disable(optimizers.flush))

    @functools.wraps(backward)
    def call(*args: Any, **kwargs: Any) -> Any:
        if optimizers.compiled is not None:
            flush()()
        return backward(*args, **kwargs)

    return call


def _exclude_from_compile(rules: ModuleType) -> None:
    """Make `torch.compile` skip the wrappers, but not the optimizer hooks, where a skip would be a graph break."""
    if hasattr(rules, "add"):
        for name in (
            hooks.__name__.rpartition(".")[0],
            callers.__module__,
            reset_switches.__module__,
            SETUP_FILES.__module__,
            *(f"{__package__}.{name}" for name in _NOT_COMPILED),
        ):
            rules.add(name)


def start() -> None:
    """Observe this process, if the agent has started it for that. A process below a wrapper may lack the files."""
    if ScriptObserver.current is None and OBSERVED in os.environ:
        with suppress(KeyError, OSError, ValueError):
            ScriptObserver.current = ScriptObserver()
        if ScriptObserver.current is not None:
            ScriptObserver.current.install()


def stop() -> None:
    """End the observation, and prevent a later start."""
    os.environ.pop(OBSERVED, None)
    observer = ScriptObserver.current
    ScriptObserver.current = None
    if observer is not None:
        observer.remove()
