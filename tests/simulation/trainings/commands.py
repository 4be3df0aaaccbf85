"""An operator who sends `checkpoint`, `set` and `rollback`, and the ranks' side of those commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from perdure.controller.core.state.commands import Answer
from perdure.controller.core.state.events import OperatorAsked
from perdure.protocol.checkpoints import SaveId
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.control.rank_orders import RankOrders, StepAnswer, StepOrder, StepQuestion

if TYPE_CHECKING:
    from .attempt import Attempt
    from .trainer import Trainer


class Operator:
    """The commands of one attempt.

    unanswered: the requests without a final answer, by name.
    known_damage: the checkpoints that were damaged before a rollback asked for them.
    """

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self.unanswered: dict[str, OperatorRequest] = {}
        self.known_damage: set[SaveId] = set()

    def send(self, action: Action, **fields: object) -> None:
        controller = self._attempt.controller
        if controller.up and controller.finished is None:
            request = OperatorRequest(f"command{self._attempt.clock.steps}", action, "ada", **fields)
            self.unanswered[request.name] = request
            controller.decide(OperatorAsked(request))

    def take(self, answer: Answer) -> OperatorRequest | None:
        """Return the request that `answer` concludes, if any."""
        if not answer.is_final:
            return None
        return self.unanswered.pop(answer.name, None)


class StepOrders:
    """One rank's orders in one round, as in `worker_runtime/rank/commands/step_orders.py`."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._truth = trainer.truth
        self._question: StepQuestion | None = None
        self._orders: dict[int, StepOrder] = {}
        self._reached = -1
        self.settings = trainer.order.settings

    @property
    def is_held(self) -> bool:
        return self._question is not None and self._question.holds_ranks

    def obey(self, orders: RankOrders) -> None:
        if orders.order is not None and orders.order.step > self._reached:
            self._orders[orders.order.number] = orders.order
        is_new = orders.question != self._question
        self._question = orders.question
        if is_new and orders.question is not None:
            self._answer(orders.question)

    def reach(self, step: int) -> bool:
        """Apply the orders for `step`, and return whether an operator has asked for its checkpoint."""
        self._reached = step
        self._answer_if_trained()
        due = [order for order in self._orders.values() if order.step <= step]
        for order in due:
            del self._orders[order.number]
            self.settings = replace(self.settings, **order.values)
        return any(order.saves for order in due)

    def _answer(self, question: StepQuestion) -> None:
        trainer = self._trainer
        answer = StepAnswer(question.number, self._reached)
        if question.after_step is not None:
            self._answer_if_trained()
            return
        if question.verifies is None:
            trainer.say(answer)
            return
        if trainer.training.disks.checkpoints[question.verifies.save].is_damaged:
            answer = replace(answer, objection="a flipped bit")
        trainer.clock.after(trainer.clock.chance.choice((0.01, 0.1, 1.0)), lambda: self._say_later(answer))

    def _answer_if_trained(self) -> None:
        question = self._question
        if question is not None and question.after_step is not None and self._reached > question.after_step:
            self._trainer.say(StepAnswer(question.number))

    def _say_later(self, answer: StepAnswer) -> None:
        if self._trainer.alive and self._trainer.truth is self._truth:
            self._trainer.say(answer)
