"""A rank's side of an operator's request: it answers the controller, and applies the order at the agreed step.

`protocol/control/rank_orders.py` describes the agreement. As in `agreed_stop.py`, it needs no lock:

    main thread      (1) reached = step    (2) held? yes: wait; then apply the orders for this step
    runtime thread   (3) held = True       (4) answer with `reached`; later, queue the order and clear `held`

A rank that passes (2) without waiting has its step included in the answer, so the order names a later one.
"""

from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from time import sleep
from typing import Any, cast

from msgspec.structs import replace

from ....protocol.checkpoints import Resume
from ....protocol.config.changeable import AT_ONE_STEP
from ....protocol.config.knobs import Value
from ....protocol.control.rank_orders import RankOrders, RollbackOrder, SpeedReport, StepAnswer, StepOrder, StepQuestion
from ....protocol.host.background import start_thread
from ....protocol.settings import SAVE, Settings
from ..interrupts.interrupt import FunctionCall
from .new_directory import check_directory
from .rollback_check import problem_of

PAUSE_S = 86_400.0
"""A rank's wait for an order is no hang. The controller limits it, and the agent does if there is no controller."""
POLL_S = 0.02
REPORTS_KEPT = 16
"""The most reports of speeds that wait for the trainer's thread."""


class StepOrders:
    """One rank's orders in one round. `obey` runs in the runtime thread, and the other methods in the trainer's.

    Args:
        pinged: Returns the last step that the rank has pinged.
        verify_share: Verifies the rank's part of a checkpoint, while that is wanted, and returns what is wrong with it.
        rollback_base: `RollbackOrder.base` at the start of the round.
    """

    def __init__(
        self,
        call: FunctionCall,
        settings: Settings,
        rank: int = 0,
        send: Callable[[StepAnswer], None] = lambda answer: None,
        pinged: Callable[[], int] = lambda: -1,
        verify_share: Callable[[Resume, Callable[[], bool]], str] = lambda checkpoint, is_wanted: "",
        *,
        rollback_base: int | None = None,
    ) -> None:
        self.settings = settings
        """The job's settings, with the changes that have taken effect on this rank."""
        self.stop = call.stop
        self.rollback_base = rollback_base
        self.rollback = RollbackOrder()
        """The controller's latest order, which the runtime thread replaces."""
        self.verify_frameworks: Callable[[int], str | None] | None = None
        """Set by an adapter: verifies the rank's part of the framework's own checkpoint of a step, in any thread."""
        self._call = call
        self._rank = rank
        self._send = send
        self._pinged = pinged
        self._verify_share = verify_share
        self._at_start = settings
        self._at_once: Mapping[str, Value] = {}
        self._at_step: Mapping[str, Value] = {}
        """The changed settings. The runtime thread replaces the former, and the trainer's thread the latter."""
        self._directories: tuple[tuple[int, str], ...] = ()
        """Each new `save`, with the first step that goes there."""
        self._orders: deque[StepOrder] = deque()
        self._last_order = 0
        self._last_question = 0
        self._question: StepQuestion | None = None
        self._is_held = False
        self._asks_due = False
        """Whether the trainer has asked if a checkpoint is due, so that it would notice a request."""
        self._reached = -1
        self._passed = -1
        self._requested = -1
        """The step of which an operator has asked for a checkpoint."""
        self._keeps_requested = False
        self._speed_reports: deque[SpeedReport] = deque(maxlen=REPORTS_KEPT)
        self._last_report = 0

    # ---- the trainer's thread ---------------------------------------------------------------------------------

    def reach(self, step: int, pause: Callable[..., AbstractContextManager[None]], *, asks_due: bool = False) -> None:
        """Apply the orders for `step`, after waiting for an agreement that is in progress.

        Raises:
            RoundInterrupted: If the round ends meanwhile.
        """
        if asks_due:
            self._asks_due = True
        if step <= self._passed:
            return
        self._reached = step
        if self._is_held:
            with pause(max=PAUSE_S):
                while self._is_held and self._call.wanted is None:
                    self.stop.sleep()
                self._call.raise_if_interrupted()
        while self._orders and self._orders[0].step <= step:
            order = self._orders.popleft()
            if order.saves:
                self._requested = step
                self._keeps_requested = order.keeps
            self._at_step = {**self._at_step, **order.values}
            self._update_settings()
        self._passed = step

    def is_requested(self, step: int) -> bool:
        """Whether an operator has asked for a checkpoint of `step`, which the rank has reached."""
        return step >= 0 and step == self._requested

    def is_kept(self, step: int) -> bool:
        """Whether the requested checkpoint of `step` must be exempt from retention."""
        return self.is_requested(step) and self._keeps_requested

    def postpone(self, step: int) -> None:
        """Move a requested checkpoint of `step` to the next step."""
        if self.is_requested(step):
            self._requested = -1
            self._orders.appendleft(StepOrder(0, step + 1, saves=True, keeps=self._keeps_requested))

    def directory_of(self, step: int) -> str | None:
        """Return the durable directory for the checkpoint of `step`, even if the rank has not reached that step."""
        for first_step, directory in reversed(self._directories):
            if first_step <= step:
                return directory
        return self._at_start.save

    def take_speed_reports(self) -> list[SpeedReport]:
        """Return the reports that have arrived since the last call, oldest first."""
        return [self._speed_reports.popleft() for _ in range(len(self._speed_reports))]

    def _update_settings(self) -> None:
        while True:
            at_once = self._at_once
            at_step = self._at_step
            changes = cast("dict[str, Any]", {**at_once, **at_step})
            self.settings = replace(self._at_start, **changes)
            if at_once == self._at_once and at_step == self._at_step:  # the other thread may have changed one
                return

    # ---- the runtime thread -----------------------------------------------------------------------------------

    def obey(self, orders: RankOrders) -> None:
        """Handle a message from the agent. Messages for another round are ignored."""
        if orders.round != self._call.index:
            return
        self._at_once = {name: value for name, value in orders.values.items() if name not in AT_ONE_STEP}
        self._update_settings()
        self.rollback = orders.rollback
        if orders.speeds is not None and orders.speeds.number > self._last_report:
            self._last_report = orders.speeds.number
            self._speed_reports.append(orders.speeds)
        order = orders.order
        question = orders.question
        if order is not None and order.number > self._last_order:
            self._last_order = order.number
            if SAVE in order.values:
                self._directories += ((order.step, str(order.values[SAVE])),)
            self._orders.append(order)
        self._question = question
        self._is_held = question is not None and question.holds_ranks
        self.stop.wake()
        if question is not None and question.number > self._last_question:
            self._last_question = question.number
            self._answer(question)

    def _answer(self, question: StepQuestion) -> None:
        has_steps = self.stop.passed >= 0 or self._reached >= 0
        answer = StepAnswer(question.number, self._reached, ignores_due=has_steps and not self._asks_due)
        if question.holds_ranks:
            self._send(answer)
        elif question.directory and not has_steps and self._pinged() < 0:  # the setup may write files that must move
            self._send(replace(answer, objection="the training has not begun yet; try again"))
        else:
            start_thread("perdure-check", self._check, question, answer)

    def _check(self, question: StepQuestion, answer: StepAnswer) -> None:
        """Answer a question that takes time, while the trainer goes on."""
        is_open = partial(self._is_open, question)
        if question.after_step is not None:
            while is_open() and max(self._reached, self.stop.passed, self._pinged()) <= question.after_step:
                sleep(POLL_S)
        elif question.verifies is not None and question.is_frameworks:
            answer = replace(answer, objection=self._verify_frameworks(question.verifies.step, is_open))
        elif question.verifies is not None:
            answer = replace(answer, objection=self._verify_share(question.verifies, is_open))
        else:
            objection, real_path = check_directory(question, self.settings.save, is_first_rank=self._rank == 0)
            answer = replace(answer, objection=objection, real_path=real_path)
        if is_open():
            self._send(answer)

    def _verify_frameworks(self, step: int, is_open: Callable[[], bool]) -> str:
        while is_open():
            if self.verify_frameworks is not None:
                return problem_of(partial(self.verify_frameworks, step))
            sleep(POLL_S)  # the adapter has not begun the round yet
        return ""

    def _is_open(self, question: StepQuestion) -> bool:
        """Whether the controller still waits for this rank's answer. Once false, it stays false."""
        return self._question == question and not self._call.closed
