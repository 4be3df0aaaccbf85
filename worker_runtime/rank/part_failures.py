"""Decides whether an error in an optional part of a rank is the part's own (`protocol/optional/switches.py`).

A part also meets the errors of a failed GPU or of a lost peer, and a signal handler or a debugger may raise one
anywhere. These keep their effect. CUDA words a wrong call like a failed GPU, so the device is asked which it is.
"""

import traceback
from collections.abc import Callable

from ...protocol.faults import Fault
from ...protocol.messages.agent_rank import Raised
from ...protocol.optional.parts import OptionalPart, PartFailure
from ...protocol.optional.switches import SWITCHES, Handler
from ..shared.threads import is_main_thread
from .failure import FaultFactory, is_device_failure, is_peer_error
from .interrupts.interrupt import FunctionCall, RoundInterrupted
from .interrupts.safe_points import codes_of_handlers


class ScriptHandler(Handler):
    """The handler in a process that runs the user's code."""

    def absorb(self, part: OptionalPart, error: Exception, *, is_shared: bool) -> bool:
        if _is_interruption(error):
            return False
        if _has_outside_cause(error):
            return not self._is_training  # elsewhere, the error would only break a thread or the cleanup
        return self._absorb_own(part, error, is_shared=is_shared)

    @property
    def _is_training(self) -> bool:
        """Whether an error from here reaches the user's code."""
        return is_main_thread()

    def _absorb_own(self, part: OptionalPart, error: Exception, *, is_shared: bool) -> bool:
        return super().absorb(part, error, is_shared=is_shared)


class RoundHandler(ScriptHandler):
    """The handler of one round.

    Attributes:
        fault: The fault with which a part has ended the round.
    """

    def __init__(
        self,
        rank: int,
        call: FunctionCall,
        faults: FaultFactory,
        send: Callable[[PartFailure | Raised], None],
        pinged_step: Callable[[], int],
    ) -> None:
        super().__init__(f"rank {rank}", send)
        self.fault: Fault | None = None
        self._call = call
        self._faults = faults
        self._send_fault = send
        self._pinged_step = pinged_step

    @property
    def _is_training(self) -> bool:
        return self._call.inside and is_main_thread()

    def _absorb_own(self, part: OptionalPart, error: Exception, *, is_shared: bool) -> bool:
        call = self._call
        if call.inside and call.wanted is not None:
            # The abort may have caused the error. If not, it recurs in the next round.
            return not is_shared
        self.report(part, error)
        if not is_shared or not self._is_training:
            return True
        SWITCHES[part].has_failed = True
        if self.fault is None:
            self.fault = self._faults.optional_part(part, call.index, self._pinged_step())
            self._send_fault(Raised(self.fault))
        call.unshield()
        # No `except Exception` of the script may train on, because the ranks' collectives no longer match.
        raise RoundInterrupted(self.fault.message) from None


def _is_interruption(error: Exception) -> bool:
    if type(error).__name__ == "BdbQuit":
        return True
    handlers = codes_of_handlers()
    return any(frame.f_code in handlers for frame, _ in traceback.walk_tb(error.__traceback__))


def _has_outside_cause(error: Exception) -> bool:
    return is_peer_error(error) or is_device_failure(error)
