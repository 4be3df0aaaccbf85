"""Carries out an orderly stop in one round: answers the agent, signals the trainer's handler, parks repeated calls.

The rules of the agreement are in `agreed_stop.py`.
"""

from collections.abc import Callable
from time import monotonic_ns

from ...protocol.messages.agent_rank import HoldSteps, Parked, Passed, StopAt
from ..shared.beat_page import BeatPage
from .checkpoints import Checkpoints
from .interrupt import FunctionCall
from .round import WAIT_LIMIT_S, Round
from .stop_signal import StopSignal

ORDINARY_SECTIONS = frozenset({"setup", "step", "checkpointing"})
"""Any other section declares long work between two steps."""


class StopOrders:
    """Carries out an orderly stop. `park` runs in the caller of `should_stop`, the rest in the runtime thread."""

    def __init__(
        self,
        call: FunctionCall,
        page: BeatPage,
        stop_signal: StopSignal,
        checkpoints: Checkpoints,
        send: Callable[[Passed | Parked], None],
    ) -> None:
        self._call = call
        self._page = page
        self._signal = stop_signal
        self._checkpoints = checkpoints
        self._send = send
        self._job_ends = False

    def obey(self, order: HoldSteps | StopAt) -> None:
        """Handle a stop message from the agent. Messages for another round are ignored."""
        call, stop = self._call, self._call.stop
        if order.round != call.index:
            return
        if isinstance(order, StopAt):
            stop.settle(order.step, order.repeats)
            return
        # The answer goes first: the controller must know of the handler before the handler can end this process.
        self._send(Passed(call.index, stop.hold(), stop.repeats, bool(self._signal.handled_by_trainer())))
        self._job_ends = not order.planned
        self.signal_trainer()

    def signal_trainer(self) -> None:
        """Send the stop signal once, as soon as the job is to end and the trainer has its own handler."""
        call = self._call
        if self._job_ends and call.inside and not call.stop.signalled and (number := self._signal.handled_by_trainer()):
            call.stop.signalled = True
            self._signal.forward(number)

    def park(self, round: Round, repeat: int, unusual: bool) -> None:
        """Wait in a repeated call of `should_stop` until the controller has lowered the stop step or releases the rank.

        Args:
            round: The current round.
            repeat: The number of the call among the repeated ones.
            unusual: Whether ordinary steps have fewer calls.

        Raises:
            RoundInterrupted: If the round ends meanwhile.
        """
        call, stop = self._call, self._call.stop
        assert stop.step is not None
        finished = stop.step - 1
        if not (unusual or self._is_in_long_work()) or not self._checkpoints.can_be_last(finished):
            return
        self._send(Parked(call.index, repeat))
        with round.pause(max=WAIT_LIMIT_S):  # the controller limits this wait, and the agent if there is no controller
            while stop.parks(finished, repeat) and call.wanted is None:
                stop.sleep()
            call.await_stop()

    def _is_in_long_work(self) -> bool:
        page = self._page.read()
        return page.pause_until_ns > monotonic_ns() or any(each.name not in ORDINARY_SECTIONS for each in page.sections)
