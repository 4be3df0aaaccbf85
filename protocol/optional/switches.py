"""Keeps an unforeseen error in an optional part from ending the job. Each process has one `Switch` for each part.

Every entry into a part's code passes one of three guards:

    guard       for code that                                    after an error       is skipped
    local       changes no training state, and runs no           continues in place   once the part has failed here
                collective
    tolerant    is the same, but is needed without the part,     continues in place   never
                such as a cleanup
    shared      the other ranks count on, such as a collective   ends the round       once the part is off on all ranks

A part with both kinds of code leaves in two phases. A rank whose local code has failed still enters the part's next
collective, and votes there to end it. If that is impossible, the job restarts without the part.

Deliberate errors and interrupts pass every guard. The process's `Handler` decides about all others.
"""

import warnings
from collections.abc import Callable, Collection
from functools import wraps
from typing import ClassVar

from ..errors import is_deliberate
from .parts import PARTS, OptionalPart, PartFailure


class Handler:
    """Takes the errors of a process that has no round to end. Ranks use `worker_runtime/rank/part_failures.py`."""

    def __init__(self, where: str, send: Callable[[PartFailure], object], *, reads_source: bool = True) -> None:
        """where, reads_source: see `PartFailure`."""
        self._reads_source = reads_source
        self._where = where
        self._send = send
        self._reported: set[OptionalPart] = set()

    def absorb(self, part: OptionalPart, error: Exception, *, is_shared: bool) -> bool:
        """Report `error` if it is the part's own. Return whether the caller continues without the part."""
        if is_shared:
            return False
        self.report(part, error)
        return True

    def report(self, part: OptionalPart, error: Exception) -> None:
        if part not in self._reported:
            self._send(PartFailure.of(part, self._where, error, reads_source=self._reads_source))
            self._reported.add(part)


def _warn(failure: PartFailure) -> None:
    text = f"perdure continues without {PARTS[failure.part].name}; please report this bug:\n{failure.detail}"
    warnings.warn(text, RuntimeWarning, stacklevel=2)


class Switch:
    """The state of one part in this process. A `with` statement on it is a `tolerant` guard.

    Attributes:
        has_failed: The part has failed in this process, or is off.
        is_off: All ranks have left the part at the same place.
    """

    handler: ClassVar[Handler] = Handler("this process", _warn)
    entered: ClassVar[OptionalPart | None] = None
    """The part whose shared code the main thread is running, for the diagnosis of a hang."""

    def __init__(self, part: OptionalPart) -> None:
        self.part = part
        self.has_failed = False
        self.is_off = False

    def turn_off(self) -> None:
        """Skip the shared code too. Call this on all ranks, after the same collective."""
        self.has_failed = True
        self.is_off = True

    def absorb(self, error: BaseException | None, *, is_shared: bool = False) -> bool:
        """Take an error of the part's code. Return False if the caller must raise it. This may end the round."""
        if not isinstance(error, Exception) or is_deliberate(error):
            return False
        if not self.handler.absorb(self.part, error, is_shared=is_shared):
            return False
        self.has_failed = True
        return True

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return error is not None and self.absorb(error)

    def local[D, **P, R](self, default: D = None) -> Callable[[Callable[P, R]], Callable[P, R | D]]:
        """Return a decorator; see the table above. default: the result of a call that is skipped or fails."""
        return self._in_place(default, may_skip=True)

    def tolerant[D, **P, R](self, default: D = None) -> Callable[[Callable[P, R]], Callable[P, R | D]]:
        """Return a decorator; see the table above. default: the result of a call that fails."""
        return self._in_place(default, may_skip=False)

    def _in_place[D, **P, R](self, default: D, *, may_skip: bool) -> Callable[[Callable[P, R]], Callable[P, R | D]]:
        def decorate(function: Callable[P, R]) -> Callable[P, R | D]:
            @wraps(function)
            def guarded(*args: P.args, **kwargs: P.kwargs) -> R | D:
                if may_skip and self.has_failed:
                    return default
                try:
                    return function(*args, **kwargs)
                except Exception as error:
                    if not self.absorb(error):
                        raise
                return default

            return guarded

        return decorate

    def shared[D, **P, R](self, default: D = None) -> Callable[[Callable[P, R]], Callable[P, R | D]]:
        """Return a decorator for the main thread. default: the result of a call that is skipped, or follows a round."""

        def decorate(function: Callable[P, R]) -> Callable[P, R | D]:
            @wraps(function)
            def guarded(*args: P.args, **kwargs: P.kwargs) -> R | D:
                if self.is_off:
                    return default
                outer = Switch.entered
                try:
                    Switch.entered = self.part
                    return function(*args, **kwargs)
                except Exception as error:
                    if not self.absorb(error, is_shared=True):
                        raise
                finally:
                    Switch.entered = outer
                return default

            return guarded

        return decorate


SWITCHES = {part: Switch(part) for part in OptionalPart}

RESCUES = SWITCHES[OptionalPart.RESCUES]
STORE_VOTES = SWITCHES[OptionalPart.STORE_VOTES]
STANDBYS = SWITCHES[OptionalPart.STANDBYS]
PRECAUTIONS = SWITCHES[OptionalPart.PRECAUTIONS]
STATE_SEARCH = SWITCHES[OptionalPart.STATE_SEARCH]
COMPILED_CODE = SWITCHES[OptionalPart.COMPILED_CODE]
RESUME_CHECK = SWITCHES[OptionalPart.RESUME_CHECK]
STRAGGLER_TIMING = SWITCHES[OptionalPart.STRAGGLER_TIMING]
RESTART_TIMING = SWITCHES[OptionalPart.RESTART_TIMING]
RISK_REPORT = SWITCHES[OptionalPart.RISK_REPORT]
FORK_SERVER = SWITCHES[OptionalPart.FORK_SERVER]
WARM_UP = SWITCHES[OptionalPart.WARM_UP]
KEPT_PLAN = SWITCHES[OptionalPart.KEPT_PLAN]
SAMPLE_ORDER = SWITCHES[OptionalPart.SAMPLE_ORDER]


def reset_switches(handler: Handler, off: Collection[OptionalPart] = ()) -> None:
    """Begin a rank's round, or another process's attempt. off: the parts that the controller has switched off."""
    Switch.handler = handler
    Switch.entered = None
    for part, switch in SWITCHES.items():
        switch.is_off = part in off
        switch.has_failed = switch.is_off
