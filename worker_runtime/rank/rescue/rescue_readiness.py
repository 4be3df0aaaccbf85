"""Reports which step this rank could save if a stop interrupted it now (`stops/stop_rescue.py`).

A report must still be true when the interrupt arrives. So a rank that has been asked waits for the interrupt before its
next update. The vote spreads the question, so that all ranks wait before the same update. They wait only once and
briefly, because another rank may be unable to save that step.
"""

from collections.abc import Callable
from time import monotonic, sleep

from ....protocol.messages.agent_rank import Enter
from ....protocol.optional.switches import RESCUES
from ....protocol.reports.rescue import Rescuable, answer_time_s
from ..interrupts.interrupt import FunctionCall

POLL_S = 0.01


class RescueReadiness:
    """One rank's answers in one round.

    Attributes:
        is_asked: Whether the controller has asked any rank, as far as this one knows. Both threads may set it.
    """

    def __init__(
        self, enter: Enter, call: FunctionCall, rescuable_step: Callable[[], int], send: Callable[[Rescuable], None]
    ) -> None:
        """rescuable_step: returns the step that this rank could save now, or -1. It must work in any thread."""
        self.is_asked = False
        self._call = call
        self._rescuable_step = rescuable_step
        self._send = send
        self._wait_s = answer_time_s(enter.settings.lead_s)
        self._has_waited = False
        self._reported: int | None = None

    @RESCUES.tolerant()
    def report(self) -> None:
        """Send the answer if it has changed. The runtime thread calls this periodically."""
        if not self.is_asked or self._call.wanted is not None:
            return
        step = self._rescuable_step()
        if step != self._reported:
            self._reported = step
            self._send(Rescuable(self._call.index, step))

    def must_wait(self, *, is_any_rank_asked: bool) -> bool:
        """After the vote, return whether the update has to wait for an interrupt."""
        if is_any_rank_asked:
            self.is_asked = True
        return self.is_asked and not self._has_waited and self._rescuable_step() >= 0

    def await_interrupt(self) -> None:
        """Wait in the main thread until an interrupt is requested, or the controller has had its time."""
        self._has_waited = True
        until = monotonic() + self._wait_s
        while self._call.wanted is None and monotonic() < until:
            sleep(POLL_S)
