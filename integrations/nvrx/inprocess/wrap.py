"""`Wrapper`: nvidia-resiliency-ext's decorator for in-process restart, as a call of `perdure.resilient`."""

import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from typing import Any

from ....protocol.control.script_requests import RESIZABLE
from ....worker_runtime import Round, resilient
from ....worker_runtime.training.job_requests import configure
from .hooks import Compose, FrozenState, Hook, NotSupported, settings_of

StateHook = Callable[[FrozenState], FrozenState | None]

TIMEOUTS = (
    "soft_timeout",
    "hard_timeout",
    "heartbeat_interval",
    "heartbeat_timeout",
    "barrier_timeout",
    "completion_timeout",
    "last_call_wait",
    "termination_grace_time",
    "monitor_thread_interval",
    "monitor_process_interval",
    "progress_watchdog_interval",
)
"""The arguments that are passed on to `perdure.configure`, which logs the three intervals as having no effect."""
REFUSED = {
    "store_factory": "perdure has its own controller",
    "monitor_process_logfile": "pass --monitor-process-logdir to the launcher",
    "monitor_process_pidfile": "there is no monitor process",
    "completion": "put that code after the call of the wrapped function",
    "terminate": "put that code into a `finally` block around the call of the wrapped function",
}
ROUNDS_WITHOUT_PROGRESS = 100
"""The original restarts without limit. perdure's limits apply after this many rounds without `ping` or `atomic`."""
NO_LIMIT_S = 30 * 86_400.0


class CallWrapper:
    """The wrapped function's handle on the current round. It goes to each parameter with this annotation."""

    def __init__(self, round: Round, progress: "_Progress") -> None:
        self._round = round
        self._progress = progress

    @property
    def iteration(self) -> int:
        """The number of the round, starting at 0."""
        return self._round.index

    def ping(self) -> None:
        """Report progress. After the first call, a rank that does not ping for `soft_timeout` is considered hung."""
        self._progress.last_round = self._round.index
        self._progress.ping(self._round)

    @contextmanager
    def atomic(self) -> Generator[None]:
        """Protect a `with` block, usually the writing of a checkpoint, from being interrupted."""
        with self._round.atomic():
            yield
            self._progress.last_round = self._round.index

    def disable_hang_protection(self) -> AbstractContextManager[None]:
        """Suspend hang detection in a `with` block."""
        return self._round.pause(max=NO_LIMIT_S)


class _Progress:
    """Turns calls without a step number into the increasing steps by which the controller recognizes progress."""

    def __init__(self) -> None:
        self.last_round = -1
        """The last round in which this process called `ping` or `atomic`."""
        self._step = 0

    def ping(self, round: Round) -> None:
        self._step = max(self._step, round.index) + 1
        round.ping(self._step)

    def end(self, round: Round) -> None:
        """Report that a failed round counts as progress. An earlier ping would have started `soft_timeout`."""
        allowed = ROUNDS_WITHOUT_PROGRESS if round.settings.num_in_job_restarts is None else 0
        if round.index - self.last_round <= allowed:
            self.ping(round)


class Wrapper:
    """Decorates a function so that it restarts in the same process after a fault on any rank.

    Args:
        initialize, abort, finalize, health_check: Hooks that receive and return a `FrozenState`.
        rank_assignment: Objects of `rank_assignment`, alone or in a `Compose`.
        enabled: If False, the function is left as it is.
        store_kwargs: Accepted and ignored, because perdure needs no store of its own.
        **timeouts: The original's timeouts and intervals, as `timedelta`. Those not given have perdure's defaults.

    Raises:
        NotSupported: For another argument of the original. The message names the alternative.

    Example:
        ```python
        @inprocess.Wrapper(soft_timeout=timedelta(seconds=30))
        def main(call_wrapper: inprocess.CallWrapper | None = None): ...
        ```
    """

    def __init__(
        self,
        *,
        initialize: StateHook | None = None,
        abort: StateHook | None = None,
        finalize: StateHook | None = None,
        health_check: StateHook | None = None,
        rank_assignment: Hook | None = None,
        enabled: bool = True,
        store_kwargs: object = None,
        **timeouts: Any,
    ) -> None:
        self.enabled = enabled
        self._hooks = [Compose(*filter(None, [each])) for each in (initialize, abort, finalize, health_check)]
        self._settings: dict[str, object] = {"granularity": "rank", "num_in_job_restarts": None}
        self._settings[RESIZABLE] = "inprocess.Wrapper"  # the original continues on the ranks that are left
        for hook in (*self._hooks, rank_assignment):
            self._settings.update(settings_of(hook))
        if not all(isinstance(each, Hook) for each in _flattened(rank_assignment)):
            raise NotSupported("rank_assignment must consist of classes of perdure.inprocess.rank_assignment")
        for name, value in timeouts.items():
            if name in REFUSED and value is not None:
                raise NotSupported(f"Wrapper({name}=...) is not supported: {REFUSED[name]}")
            if name not in REFUSED and (name not in TIMEOUTS or not isinstance(value, timedelta)):
                raise TypeError(f"Wrapper({name}={value!r}): expected a timedelta for one of {', '.join(TIMEOUTS)}")
        self._settings |= {name: value.total_seconds() for name, value in timeouts.items() if name in TIMEOUTS}
        if timeouts.keys() & {"heartbeat_timeout", "barrier_timeout"}:
            # The script has chosen these to fit the original's defaults, which are shorter than perdure's.
            self._settings = {"heartbeat_interval": 1.0, "heartbeat_timeout": 30.0, **self._settings}

    def __call__(self, function: Callable[..., Any]) -> Callable[..., Any]:
        if not self.enabled:
            return function

        @functools.wraps(function)
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            configure(self._settings)
            return _WrappedCall(function, *self._hooks).run(args, kwargs)

        return wrapped


def _flattened(hook: object) -> list[object]:
    if isinstance(hook, Compose):
        return [part for each in hook.instances for part in _flattened(each)]
    return [] if hook is None else [hook]


class _WrappedCall:
    """One call of a wrapped function, with all its rounds."""

    def __init__(
        self, function: Callable[..., Any], initialize: Hook, abort: Hook, finalize: Hook, check: Hook
    ) -> None:
        self._function = function
        self._initialize = initialize
        self._state = FrozenState(0, 1, 0, 1, 0)
        self._progress = _Progress()
        self._resilient = resilient(
            abort=[lambda: abort(self._state)],
            finalize=[lambda: finalize(self._state)],
            health_check=[lambda: check(self._state)],
        )

    def run(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        signature = inspect.signature(self._function)
        receivers = [name for name, each in signature.parameters.items() if "CallWrapper" in str(each.annotation)]
        bound = signature.bind_partial(*args, **kwargs)

        def call(round: Round, inputs: object) -> Any:
            """`inputs` is an argument so that perdure finds the variables of the script's function."""
            self._state = FrozenState(round.rank, round.world_size, round.rank, round.world_size, round.index)
            bound.arguments.update(dict.fromkeys(receivers, CallWrapper(round, self._progress)))
            try:
                self._initialize(self._state)
                return self._function(*bound.args, **bound.kwargs)
            except BaseException as error:
                self._progress.end(round)
                if isinstance(error, Exception):
                    self._state = dataclasses.replace(self._state, fn_exception=_without_traceback(error))
                raise

        return self._resilient(call)(functools.partial(self._function, *args, **kwargs))


def _without_traceback(error: Exception) -> Exception:
    """Return a copy of `error` that does not keep the failed round's frames, and so its model, alive."""
    with suppress(Exception):
        return copy.copy(error)
    return RuntimeError(str(error))
