"""The waits of the trainer's thread in `should_stop`, for the controller's decision about an agreed stop.

The controller limits each wait, and the agent does if there is no controller. `agreed_stop.py` has the rules.
"""

from collections.abc import Callable
from time import monotonic_ns

from ....checkpoint_io.drop_in_reports import await_drop_ins
from ....protocol.messages.agent_rank import AwaitsSave, Parked
from ...shared.beat_page import BeatPage
from ..checkpoints import Checkpoints
from ..interrupts.interrupt import FunctionCall
from ..round import WAIT_LIMIT_S, Round
from ..script_calls import ScriptCalls

ORDINARY_SECTIONS = frozenset({"setup", "step", "checkpointing"})
"""Any other section declares long work between two steps."""


class RoundStopWaits:
    """Implements `StopWaits` for one round."""

    def __init__(
        self,
        round: Round,
        call: FunctionCall,
        page: BeatPage,
        checkpoints: Checkpoints,
        calls: ScriptCalls,
        send: Callable[[Parked | AwaitsSave], None],
    ) -> None:
        self._round = round
        self._call = call
        self._page = page
        self._checkpoints = checkpoints
        self._calls = calls
        self._send = send

    def report_arrival(self, step: int) -> None:
        """Report that the trainer stops after `step`, so that the controller allows the time for its checkpoint."""
        self._send(AwaitsSave(self._call.index, step))

    def confirm(self, step: int) -> bool:
        """Wait until the controller has confirmed a tentative stop or called it off. Return whether it takes place.

        Raises:
            RoundInterrupted: If the round ends meanwhile.
        """
        if self._calls.boundary is not None:
            self._calls.boundary.copy_deferred()
        call = self._call
        stop = call.stop
        saved_step = self._checkpoints.saved_step
        called_off = stop.called_off
        stop.passed = step  # a further stop must agree on a later step
        with self._round.pause(max=WAIT_LIMIT_S):
            settings = self._round.settings
            await_drop_ins(settings.save_timeout, is_total=settings.save_is_total)
            if saved_step < (stop.step or step):
                saved_step = 0  # the rank has not saved the stop step
            self._send(AwaitsSave(call.index, saved_step))
            while stop.tentative and stop.called_off == called_off and call.wanted is None:
                stop.sleep()
            call.await_stop()
        return stop.called_off == called_off

    def park(self, repeat: int, *, is_unusual: bool) -> None:
        """Wait in a repeated call of `should_stop` until the controller has lowered the stop step or releases the rank.

        Args:
            repeat: The number of the call among the repeated ones.
            is_unusual: Whether ordinary steps have fewer calls.

        Raises:
            RoundInterrupted: If the round ends meanwhile.
        """
        call = self._call
        stop = call.stop
        assert stop.step is not None
        finished = stop.step - 1
        if not (is_unusual or self._is_in_long_work()):
            return
        if self._calls.boundary is not None:
            can_park = self._calls.boundary.prepare_to_park()
            if not can_park:
                return
        if not self._checkpoints.can_be_last(finished):
            return
        self._send(Parked(call.index, repeat))
        with self._round.pause(max=WAIT_LIMIT_S):
            while stop.parks(finished, repeat) and call.wanted is None:
                stop.sleep()
            call.await_stop()

    def _is_in_long_work(self) -> bool:
        """Whether the trainer is in a pause, or in a section that an ordinary step does not have."""
        page = self._page.read()
        if page.pause_until_ns > monotonic_ns():
            return True
        return any(section.name not in ORDINARY_SECTIONS for section in page.sections)
