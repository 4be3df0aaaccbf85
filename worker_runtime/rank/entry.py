"""`perdure.resilient`: the loop around the training function.

One pass: Ready at the gate -> Enter -> the function -> back to the gate, or Returned -> Finish. All that belongs to one
round is in a `RoundRun`, which is dropped with the round.
"""

import functools
import os
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Any, Concatenate, NoReturn, ParamSpec, TypeVar, overload

import msgspec

from ...protocol.exit_codes import ExitCode
from ...protocol.messages.agent_rank import Enter, Finish, Leaving, Ready
from ...protocol.reports.checked_step import CheckedStep
from ...protocol.settings import Settings
from ..collectives.abort import Hook
from ..collectives.health import HealthChecks
from ..collectives.store import Port
from ..collectives.teardown import await_released
from ..shared import beat_page as beats
from ..shared.stderr import say
from ..shared.torchrun_variables import FIRST_PORT
from .checkpoints import Checkpoints
from .imports import take_notes
from .interrupt import FunctionCall
from .results import Results
from .round import Round, end_round
from .round_run import Hooks, RoundRun, Surroundings, is_unfit
from .supervision import NotSupervised, Supervision, refuse_thread, supervision, tell_early_exit
from .training_function import TrainingFunction

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")


@overload
def resilient(function: Callable[Concatenate[Round, P], T], /) -> Callable[P, T | None]: ...
@overload
def resilient(function: Callable[Concatenate[S, Round, P], T], /) -> Callable[Concatenate[S, P], T | None]: ...
@overload
def resilient(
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
    """Run `function(round, ...)` again in every round, until it has returned on all ranks.

    The call returns what the function returned, or None on a reserve that was never needed. If the function calls
    `sys.exit(0)` on all ranks, the job is complete too, and the call raises SystemExit on ranks and reserves.

    function: a callable, but no coroutine function or generator. Its parameter that is named `round` or annotated with
        `Round`, or else its first one, gets the `Round`; the arguments of the call are for the others.
    abort: called before the function is interrupted, in another thread and for at most 10 s each: to unblock it
    finalize: called in the main thread between the function's end and the next round; after an error the process exits
    health_check: called after `finalize`; after an error or False the process exits
    """
    if function is None:
        return functools.partial(resilient, abort=abort, finalize=finalize, health_check=health_check)
    hooks = Hooks(tuple(abort), tuple(finalize), HealthChecks(tuple(health_check)))
    given: Any = function
    if isinstance(given, staticmethod | classmethod):
        # @resilient stands above @staticmethod or @classmethod: decorate the function inside.
        kind: Any = type(given)  # pyright: ignore[reportUnknownVariableType, reportUnknownArgumentType]
        return kind(_resilient(given.__func__, hooks))  # pyright: ignore[reportUnknownArgumentType, reportUnknownMemberType]
    return _resilient(given, hooks)


def _resilient(function: Callable[..., Any], hooks: Hooks) -> Callable[..., Any]:
    trained = TrainingFunction(function)
    tell_early_exit()

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if threading.current_thread() is not threading.main_thread():
            refuse_thread()
        bound = trained.bind(args, kwargs)
        with _only_one(trained.name):
            supervised = _supervised()
            return _run_once(bound) if supervised is None else _SupervisedCall(supervised, hooks).serve(bound)

    return call


class _Running:
    name: str | None = None


@contextmanager
def _only_one(name: str) -> Generator[None]:
    """Refuse a resilient function inside of another one: a process has one seat."""
    if _Running.name is not None:
        raise RuntimeError(
            f"{name} was called inside of {_Running.name}: functions decorated with perdure.resilient do not nest; "
            f"call the undecorated one, or this one when the other has returned"
        )
    _Running.name = name
    pid = os.getpid()
    try:
        yield
    finally:
        if os.getpid() == pid:
            _Running.name = None


def _run_once(function: Callable[[Round], Any]) -> Any:
    round = _lone_round()
    try:
        return function(round)
    finally:
        end_round(round)


def _supervised() -> Supervision | None:
    try:
        return supervision()
    except NotSupervised as error:
        say(f"not supervised, runs once and is not restarted: {error}")
        return None


class _NoAbort:
    quick = True

    def run(self) -> None: ...

    def again(self) -> None: ...


def _lone_round() -> Round:
    """Round 0 without an agent; its beat page is private memory."""
    words = memoryview(bytearray(beats.PAGE_BYTES)).cast("q")
    rank, world_size = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
    return Round(
        FunctionCall(0, _NoAbort(), lambda: None),
        words,
        rank=rank,
        world_size=world_size,
        local_rank=int(os.environ.get("LOCAL_RANK", rank)),
        local_world_size=int(os.environ.get("LOCAL_WORLD_SIZE", world_size)),
        checkpoints=Checkpoints(lambda report: None, lambda level, text: say(text)),
        results=Results(_say_rejected, lambda level, text: say(text)),
    )


def _say_rejected(checked: CheckedStep) -> None:
    for each in checked.rejected:
        came = f"{each.value or 'accepted'}, then {each.again or 'accepted'}"
        say(f"step {checked.step} ran again: {each.check} was {came}")


class _SupervisedCall:
    """One call of a decorated function under an agent."""

    def __init__(self, supervised: Supervision, hooks: Hooks) -> None:
        self._exit_watch = supervised.exit_watch
        self._around = Surroundings(supervised, hooks)
        self._page = self._around.page
        self._link = self._around.link
        self._port: Port | None = None

    def serve(self, function: Callable[[Round], Any]) -> Any:
        link, around = self._link, self._around
        self._exit_watch.rest()
        with link.interrupter:
            around.torch.install()
            around.waits.install()
            around.stop_signal.take(Settings())
            link.open()
            imported = take_notes()
            if imported is not None:
                link.send(imported)
            try:
                return self._rounds(function)
            except KeyboardInterrupt:
                self._tell_ctrl_c()
                raise
            finally:
                if os.getpid() == around.pid:
                    self._close_port()
                    around.checkpoints.close()
                    link.close()
                    await_released()
                    self._exit_watch.resume()
                    around.stop_signal.give_back()
                around.loader_workers.unwatch()
                around.torch.remove()
                around.waits.remove()
                around.memories.unwatch()

    def _rounds(self, function: Callable[[Round], Any]) -> Any:
        ready = self._around.first_ready()
        if is_unfit(ready):
            self._leave_unfit(ready)
        order = self._at_gate(ready)
        while isinstance(order, RoundRun):
            round_run = order
            round_run.run(function, self._port)
            if os.getpid() != self._around.pid:
                return round_run.value
            following = self._returned(round_run) if round_run.returned else None
            if isinstance(following, Finish):
                self._around.checkpoints.finish()
                round_run.end()
                if following.code == 0 and round_run.exit is not None:
                    raise round_run.exit
                return round_run.value if following.code == 0 else _leave(following)
            round_run.exit_if_asked()
            ready = round_run.come_back()
            if is_unfit(ready):
                self._leave_unfit(ready)
            order = following or self._at_gate(ready)
        if order.exits:
            raise SystemExit(0)  # no rank runs the rest of the script, so a hot spare must not either
        return None if order.code == 0 else _leave(order)

    def _at_gate(self, ready: Ready) -> RoundRun | Finish:
        """Report that this process is at the gate, and wait for a seat or the end of the job."""
        self._close_port()
        self._port = Port(int(os.environ.pop(FIRST_PORT, 0)))
        self._link.send(msgspec.structs.replace(ready, port=self._port.number))
        while True:
            order = self._link.orders.get()
            if isinstance(order, RoundRun | Finish):
                return order
            # Else it is a late interrupt of a round that was left already, or a reserve's seat: wait on.

    def _returned(self, round_run: RoundRun) -> RoundRun | Finish | None:
        """The function has returned: wait for the other ranks. None if the round was ended by a fault meanwhile."""
        self._link.send(round_run.report_of_return())
        while True:
            order = self._link.orders.get()
            if isinstance(order, RoundRun | Finish):
                return order
            if isinstance(order, Enter) or order.round == round_run.enter.round:
                return None

    def _tell_ctrl_c(self) -> None:
        # If it came in the training function, `RoundRun` has told the agent.
        if os.getpid() == self._around.pid and self._page.read().dying != beats.EXITING:
            self._page.last_words(beats.EXITING, ExitCode.INTERRUPTED)
            self._link.send(Leaving(ExitCode.INTERRUPTED))

    def _close_port(self) -> None:
        if self._port is not None:
            self._port.close()
            self._port = None

    def _leave_unfit(self, ready: Ready) -> NoReturn:
        assert ready.fault is not None
        self._page.last_words(beats.EXITING, ExitCode.FAILED)
        self._link.send(ready)
        self._link.send(Leaving(ExitCode.FAILED, ready.fault))
        say(f"this process leaves: {ready.fault.message}")
        raise SystemExit(int(ExitCode.FAILED))


def _leave(order: Finish) -> NoReturn:
    if os.environ.get("PERDURE_SLOT", "").endswith("/0"):  # one rank of each agent says it
        reason = order.reason.partition("\n")[0].removesuffix(":")
        say(f"the job ends with code {order.code}: {reason}")
    raise SystemExit(order.code)
