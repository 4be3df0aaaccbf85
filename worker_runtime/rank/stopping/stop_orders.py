"""Carries out an orderly stop in one round: answers the agent, and signals the trainer's own handler.

The agreement's rules are in `interrupts/agreed_stop.py`, and the waits of the trainer's thread in `stop_waits.py`.
"""

from collections.abc import Callable
from queue import Empty, SimpleQueue

from msgspec.structs import replace

from ....protocol.host.background import start_thread
from ....protocol.messages.agent_rank import AwaitsSave, HoldSteps, Passed, SaveReply, StopAt, TrainOn
from ..checkpoints import Checkpoints
from ..interrupts.interrupt import FunctionCall
from .stop_signal import StopSignal


class StopOrders:
    """Carries out an orderly stop. `obey` and `signal_trainer` run in the runtime thread."""

    def __init__(
        self,
        call: FunctionCall,
        stop_signal: StopSignal,
        checkpoints: Checkpoints,
        send: Callable[[Passed | AwaitsSave], None],
    ) -> None:
        self._call = call
        self._signal = stop_signal
        self._checkpoints = checkpoints
        self._send = send
        self._job_ends = False
        self._replies: SimpleQueue[SaveReply] = SimpleQueue()

    def obey(self, order: HoldSteps | StopAt | TrainOn | SaveReply) -> None:
        """Handle a stop message from the agent. Messages for another round are ignored."""
        if order.round != self._call.index:
            return
        stop = self._call.stop
        match order:
            case HoldSteps():
                self._hold(order)
            case StopAt():
                stop.settle(order.step, order.repeats, tentative=order.tentative, own_handlers=order.own_handlers)
            case TrainOn():
                stop.call_off(order.called_off)
            case SaveReply():
                self._replies.put(order)

    def _hold(self, order: HoldSteps) -> None:
        stop = self._call.stop
        last_passed = stop.hold()
        answer = Passed(
            round=order.round,
            step=last_passed,
            repeats=stop.repeats,
            own_handler=bool(self._signal.handled_by_trainer()),
            called_off=stop.called_off,
        )
        if order.tentative:
            start_thread("perdure-hold", self._answer_checked, answer, order)
            return
        # The answer goes first: the controller must know of the handler before the handler can end this process.
        self._send(answer)
        self._job_ends = not order.planned
        self.signal_trainer()

    def _answer_checked(self, answer: Passed, order: HoldSteps) -> None:
        """Send `answer` with the reasons why a restart would fail. The checks may block."""
        unwritable, uncompilable = self._checkpoints.check_restart(order.needed_bytes)
        ignores_stop = not self._call.stop.is_checked
        self._send(replace(answer, unwritable=unwritable, uncompilable=uncompilable, ignores_stop=ignores_stop))

    def must_repeat(self, step: int, limit_s: float) -> bool:
        """Ask the controller whether all ranks write `step` again. Return False without an answer within `limit_s`."""
        self._send(AwaitsSave(self._call.index, step, again=True))
        while True:
            try:
                reply = self._replies.get(timeout=limit_s)
            except Empty:
                return False
            if reply.step == step:
                return reply.again

    def signal_trainer(self) -> None:
        """Send the stop signal once, as soon as the job is to end and the trainer has its own handler."""
        call = self._call
        if not self._job_ends or not call.inside or call.stop.signalled:
            return
        number = self._signal.handled_by_trainer()
        if number:
            call.stop.signalled = True
            self._signal.forward(number)
