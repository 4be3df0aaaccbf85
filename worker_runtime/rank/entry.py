"""`perdure.resilient`: the restart loop around the training function.

The process sends `Ready`, waits at the restart barrier for `Enter`, and calls the function. After a fault it goes back
to the barrier. Otherwise it sends `Returned` and waits for `Finish`. All per-round state is in a `RoundRun`.
"""

import functools
import os
import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Any, Concatenate, NamedTuple, NoReturn, overload

from msgspec.structs import replace

from ...protocol.exit_codes import ExitCode
from ...protocol.faults import FaultKind
from ...protocol.messages.agent_rank import Enter, Finish, Leaving, Ready
from ...protocol.names import LISTEN_ADDRESS
from ...protocol.patching.patches import PERMANENT
from ...protocol.reports.checked_step import CheckedStep
from ...protocol.reports.reuse import Reuse
from ...protocol.reports.spares import SpareMode
from ...protocol.settings import Settings
from ..collectives.store import Port
from ..collectives.teardown import await_released
from ..collectives.timed_calls import Hook
from ..identity import install_patches, same_run
from ..results.validation import Results
from ..shared import beat_page as beats
from ..shared.slurm_variables import with_slurm
from ..shared.stderr import print_line
from ..shared.threads import is_main_thread
from ..shared.torchrun_variables import FIRST_PORT, size_variables, spare_variables
from .checkpoints import Checkpoints
from .interrupts.interrupt import FunctionCall, NoAbort
from .link.supervision import NotSupervised, Supervision, refuse_thread, report_early_exit, supervision
from .observer import process as observer
from .preloading.imports import end_recording
from .preloading.preparation import Preparation
from .process_hooks import set_current_round
from .reuse.compiled_code import CODE_COPYING
from .reuse.initial_random import InitialRandom
from .reuse.leftover_groups import LeftoverGroups
from .round import Round, RoundFunction, end_round, scope_of
from .round_run import Hooks, RankRuntime, RoundRun
from .training_function import TrainingFunction


class Caller(NamedTuple):
    """What the script around a resilient function assumes. See `Ready` for the fields."""

    spare_mode: SpareMode = SpareMode.RETURNS_NONE
    has_read_rank: bool = False


class SpareDismissed(BaseException):
    """Ends a process that has waited in a function until the end of the job.

    It is no SystemExit, because scripts catch that to continue after Megatron's own `sys.exit`.
    """


@overload
def resilient[**P, T](function: Callable[Concatenate[Round, P], T], /) -> Callable[P, T | None]: ...
@overload
def resilient[S, **P, T](
    function: Callable[Concatenate[S, Round, P], T], /
) -> Callable[Concatenate[S, P], T | None]: ...
@overload
def resilient[**P, T](
    *, abort: Sequence[Hook] = ..., finalize: Sequence[Hook] = ..., health_check: Sequence[Hook] = ...
) -> Callable[[Callable[Concatenate[Round, P], T]], Callable[P, T | None]]: ...
def resilient(
    function: Callable[..., Any] | None = None,
    /,
    *,
    abort: Sequence[Hook] = (),
    finalize: Sequence[Hook] = (),
    health_check: Sequence[Hook] = (),
) -> Any:
    """Decorate a training function so that it restarts in the same process after a fault on any rank.

    Each call is a *round*. After a fault, perdure raises `RoundInterrupted` in the function on every rank, destroys
    the process groups and calls the function again, until it has returned on all ranks. The rank and world size may
    change between rounds, so create process groups, models and data loaders inside the function. Each round starts
    with the same global random number generators, and with the first values of the arguments and globals that the
    function has overwritten before it began to train. Caches, counters and flags keep their values.

    Call the decorated function from the main thread, without the `round` argument. Outside of `perdure run` it prints a
    notice and runs once; use `require` to make that an error.

    Args:
        function: The training function or method. It receives the `Round` in the parameter that is named `round` or
            annotated with `Round`, or else in its first parameter.
        abort: Hooks that unblock the function when a round fails, for example by closing a connection. They run in
            another thread before the interrupt, and each is given 10 s. Errors are logged.
        finalize: Hooks that clean up after a failed round. They run in the main thread, after the process groups are
            destroyed. If one raises an exception, the process exits.
        health_check: Hooks that run after `finalize`, in another thread, and are given 60 s each. If one raises an
            exception, times out or returns False, the process exits.

    Returns:
        The decorated function. It returns the result of `function`, or None on a hot spare that was never needed.

    Raises:
        TypeError: If `function` is a class, coroutine function or generator, has no parameter for the `Round`, or is
            called with arguments that do not match its signature.
        RuntimeError: If the decorated function is called outside the main thread or inside another resilient function.
        SystemExit: From the decorated function, with the job's exit code, if the job ends without completing. If
            `function` calls `sys.exit(0)` on all ranks, the job completes and ranks and hot spares exit with code 0.

    Example:
        ```python
        @perdure.resilient
        def train(round, steps):
            torch.distributed.init_process_group()
            model, optimizer, loader = build()
            for step, batch in round.steps(steps, model=model, optimizer=optimizer, loader=loader):
                train_step(model, optimizer, batch)


        train(steps=10_000)
        ```
    """
    if function is None:
        return functools.partial(resilient, abort=abort, finalize=finalize, health_check=health_check)
    hooks = Hooks(tuple(abort), tuple(finalize), tuple(health_check))
    given: Any = function
    if isinstance(given, staticmethod | classmethod):
        # @resilient was applied on top of @staticmethod or @classmethod, so decorate the underlying function.
        kind: Any = type(given)  # pyright: ignore[reportUnknownVariableType, reportUnknownArgumentType]
        return kind(_resilient(given.__func__, hooks, Caller()))  # pyright: ignore[reportUnknownArgumentType, reportUnknownMemberType]
    return _resilient(given, hooks, Caller())


def restartable[T](function: Callable[..., T]) -> Callable[..., T | None]:
    """Like `resilient`, for code that was not written to run twice in a process: each round gets new processes."""
    return _resilient(function, Hooks((), (), (), reuses_process=False), Caller())


def run_in_rounds(function: RoundFunction, caller: Caller, *, finalize: Sequence[Hook], reuses_process: bool) -> None:
    """Run a framework's training function for a script that was not written for perdure."""
    _resilient(function, Hooks((), tuple(finalize), (), reuses_process), caller)()


def _resilient(function: Callable[..., Any], hooks: Hooks, caller: Caller) -> Callable[..., Any]:
    training_function = TrainingFunction(function)
    report_early_exit()

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if not is_main_thread():
            refuse_thread()
        bound = training_function.bind(args, kwargs)
        with _refuse_nesting(training_function.name):
            supervised = _supervised()
            if supervised is None:
                return _run_once(bound)
            return _SupervisedCall(supervised, hooks, caller, training_function.inputs(args, kwargs)).serve(bound)

    return call


class _Running:
    """The resilient function that is running in this process, if any."""

    name: str | None = None


@contextmanager
def _refuse_nesting(name: str) -> Generator[None]:
    """Refuse nested resilient functions, because a process has only one rank assignment."""
    if _Running.name is not None:
        raise RuntimeError(
            f"{name} was called inside of {_Running.name}: functions decorated with perdure.resilient do not nest; "
            f"remove the inner decorator, or call the functions one after the other"
        )
    _Running.name = name
    pid = os.getpid()
    try:
        yield
    finally:
        if os.getpid() == pid:
            _Running.name = None


def _run_once(function: RoundFunction) -> Any:
    """Run the function in a process that `perdure run` has not started."""
    round = unsupervised_round()
    set_current_round(round)
    try:
        with scope_of(round):
            return function(round)
    finally:
        end_round(round)


def _supervised() -> Supervision | None:
    try:
        return supervision()
    except NotSupervised as error:
        print_line(f"not supervised, so the training function runs once and is not restarted: {error}")
        return None


def unsupervised_round() -> Round:
    """Return round 0 for a process without an agent. Its heartbeat page is private memory."""
    words = memoryview(bytearray(beats.PAGE_BYTES)).cast("q")
    rank = int(os.environ.get("RANK", 0))
    world_size = int(os.environ.get("WORLD_SIZE", 1))
    return Round(
        FunctionCall(0, NoAbort(), lambda: None),
        words,
        rank=rank,
        world_size=world_size,
        local_rank=int(os.environ.get("LOCAL_RANK", rank)),
        local_world_size=int(os.environ.get("LOCAL_WORLD_SIZE", world_size)),
        checkpoints=Checkpoints(lambda report: None, _print_note),
        results=Results(_print_rejected, _print_note),
    )


def _print_note(level: str, text: str) -> None:
    if level != "debug":
        print_line(text)


def _print_rejected(checked: CheckedStep) -> None:
    for value in checked.rejected:
        outcomes = f"{value.value or 'accepted'}, then {value.again or 'accepted'}"
        print_line(f"step {checked.step} ran again: {value.check} was {outcomes}")


def _dismiss(reason: str) -> NoReturn:
    """End the process without a traceback, through the script's `finally` blocks and exit handlers."""

    def report(original: Callable[..., None], kind: type[BaseException], *more: Any) -> None:
        if kind is not SpareDismissed:
            original(kind, *more)

    PERMANENT.wrap(sys, "excepthook", report)
    raise SpareDismissed(f"this process has no rank, and the job is over: {reason}")


class _SupervisedCall:
    """One call of a decorated function under an agent."""

    def __init__(self, supervised: Supervision, hooks: Hooks, caller: Caller, inputs: functools.partial[Any]) -> None:
        observer.stop()
        self._caller = caller
        self._exit_watch = supervised.exit_watch
        self._runtime = RankRuntime(supervised, hooks, inputs)
        if LeftoverGroups.belong_to_script:
            self._runtime.is_single_use = True
        supervised.calls += 1
        self._page = self._runtime.page
        self._link = self._runtime.link
        self._port: Port | None = None
        self._preparation = Preparation(supervised.socket_fd)
        if not self._runtime.is_single_use:
            self._preparation.add(self._runtime.setup.prepare)
        self._random = InitialRandom(self._link.warn_once)
        self._kept: dict[str, Any] = {}
        """The `kept` of each round's `FunctionScope`."""

    @property
    def _is_forked_child(self) -> bool:
        """Whether the training function has forked this process, which is then no rank."""
        return os.getpid() != self._runtime.pid

    def serve(self, function: RoundFunction) -> Any:
        """Run rounds until the job ends or goes on to the next resilient function, and return the function's result."""
        self._exit_watch.rest()
        with self._link.interrupter:
            self._open()
            try:
                return self._run_rounds(function)
            except KeyboardInterrupt:
                self._report_ctrl_c()
                raise
            finally:
                self._close()

    def _open(self) -> None:
        """Install the hooks into torch and the signal handler, and connect to the agent."""
        runtime = self._runtime
        runtime.torch.install()
        runtime.waits.install()
        install_patches()
        runtime.caches.install()
        runtime.stop_signal.take(Settings())
        self._link.open()
        # A later import may depend on what the script has done before it, such as a patch of another library.
        end_recording()

    def _close(self) -> None:
        runtime = self._runtime
        if not self._is_forked_child:
            self._close_port()
            self._preparation.close()
            runtime.checkpoints.close()
            self._link.close()
            await_released()
            self._exit_watch.resume()
            runtime.stop_signal.restore_handler()
        runtime.first_uses.remove()
        runtime.loader_workers.unwatch()
        runtime.caches.unwatch()
        runtime.torch.remove()
        runtime.waits.remove()
        runtime.leaks.unwatch()
        runtime.setup.close()

    def _run_rounds(self, function: RoundFunction) -> Any:
        first_ready = replace(self._runtime.first_ready(), has_read_rank=self._caller.has_read_rank)
        order = self._wait_at_barrier(first_ready)
        while isinstance(order, RoundRun):
            round_run = order
            round_run.run(functools.partial(self._call, function, round_run.enter), self._port)
            if self._is_forked_child:
                return round_run.value
            next_order = None
            if round_run.returned:
                next_order = self._wait_after_return(round_run)
            if isinstance(next_order, Finish):
                return self._finish(round_run, next_order)
            round_run.exit_if_asked()
            ready = round_run.clean_up(rescues=next_order is None)
            self._exit_if_unfit(ready)
            if ready.reuse is Reuse.SPENT:
                self._random.hand_over()
            if next_order is None:
                order = self._wait_at_barrier(ready)
            else:  # a planned round follows without the barrier
                order = next_order
        if order.spare_rank is not None:
            nodes = order.world[1] if order.world else order.spare_rank
            os.environ.update(with_slurm(spare_variables(order.spare_rank, nodes), os.environ))
        if order.dismisses and self._caller.spare_mode is SpareMode.WAITS:
            _dismiss(order.reason)
        if order.exits or order.code != 0:
            raise SystemExit(order.code)  # no rank runs the rest of the script, so a hot spare must not either
        if order.world is not None:  # the script may derive the next function's configuration from these
            os.environ.update(with_slurm(size_variables(*order.world), os.environ))
        return None

    def _finish(self, round_run: RoundRun, order: Finish) -> Any:
        """End the last round, in which the function has returned on this rank, and pass its outcome on."""
        self._runtime.checkpoints.finish()
        round_run.end()
        if order.code != 0:
            raise SystemExit(order.code)
        if round_run.exit is not None:
            raise round_run.exit
        return round_run.value

    def _call(self, function: RoundFunction, enter: Enter, round: Round) -> Any:
        """Call the function with the training's run identity and its first random number generators."""
        setup = self._runtime.setup
        with scope_of(round) as scope:
            scope.enter_context(same_run(enter, self._link.warn_once))
            scope.enter_context(CODE_COPYING.during(enter, self._link.warn_once, self._link.note))
            scope.callback(self._random.end)
            self._random.begin(enter)
            scope.kept = self._kept
            scope.keep_random = self._keep_random
            scope.on_loop = setup.on_loop
            scope.on_early_ping = setup.on_early_ping
            value = function(round)
            if not self._is_forked_child:
                setup.on_return()
            return value

    def _keep_random(self) -> None:
        self._runtime.setup.note_seed()
        self._random.keep()

    def _wait_at_barrier(self, ready: Ready) -> RoundRun | Finish:
        """Report that this process is at the restart barrier, and wait for a rank assignment or the end of the job."""
        self._close_port()
        ready = replace(ready, spare_mode=self._caller.spare_mode)
        first_port = int(os.environ.pop(FIRST_PORT, 0))
        if LeftoverGroups.belong_to_script:
            self._link.send(replace(ready, port=int(os.environ["MASTER_PORT"]), has_own_group=True))
        else:
            self._port = Port(first_port, os.environ.get(LISTEN_ADDRESS, ""))
            self._link.send(replace(ready, port=self._port.number))
        while True:
            order = self._preparation.await_order(self._link.orders)
            if isinstance(order, RoundRun | Finish):
                self._preparation.end()
                return order
            # Ignore a late interrupt for a finished round, and an assignment as hot spare.

    def _wait_after_return(self, round_run: RoundRun) -> RoundRun | Finish | None:
        """Report the function's return and wait for the other ranks. Returns None if a fault ends the round first."""
        self._link.send(round_run.report_of_return())
        while True:
            order = self._link.orders.get()
            if isinstance(order, RoundRun | Finish):
                return order
            if isinstance(order, Enter) or order.round == round_run.enter.round:
                return None

    def _report_ctrl_c(self) -> None:
        # `RoundRun` has already reported a Ctrl-C that arrived inside the training function.
        if not self._is_forked_child and self._page.read().dying != beats.EXITING:
            self._page.record_ending(beats.EXITING, ExitCode.INTERRUPTED)
            self._link.send(Leaving(ExitCode.INTERRUPTED))

    def _close_port(self) -> None:
        if self._port is not None:
            self._port.close()
            self._port = None

    def _exit_if_unfit(self, ready: Ready) -> None:
        """Report the fault and exit, if this process has failed its cleanup or its health checks."""
        if ready.fault is None or ready.fault.kind is not FaultKind.HEALTH_CHECK:
            return
        self._page.record_ending(beats.EXITING, ExitCode.FAILED)
        self._link.send(ready)
        self._link.send(Leaving(ExitCode.FAILED, ready.fault))
        raise SystemExit(int(ExitCode.FAILED))
