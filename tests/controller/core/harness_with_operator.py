"""A core harness that also plays an operator, and the ranks' answers to the operator's requests."""

import msgspec

from perdure.controller.core.state.commands import Answer, KeepSettings
from perdure.controller.core.state.events import InventoryReceived, Opened, OperatorAsked
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.control.rank_orders import StepAnswer
from perdure.protocol.training import TrainingScan

from .harness import RANK
from .harness_with_saves import SavingHarness


class OperatedHarness(SavingHarness):
    """Two nodes with one rank each, and a training whose home has the record `stored`."""

    def __init__(self, stored=None, **knobs):
        super().__init__((1, 1), msgspec.structs.replace(RANK, **{"save": "/old", **knobs}))
        self.stored, self.requests = stored, []

    def report_inventory(self, agent, included_step=None):
        home = self.state.settings.save
        scan = TrainingScan(77, home, home or "", self.stored, included_step=included_step)
        self.do(InventoryReceived(agent, f"tcp://{agent}", tuple(self.inventory.get(agent, ())), training=scan))

    def ask(self, action, **fields):
        self.requests.append(OperatorRequest(f"request{len(self.requests)}", action, "ada", **fields))
        self.do(OperatorAsked(self.requests[-1]))

    def set(self, **values):
        self.ask(Action.SET, values=values)

    def reply(self, *steps, **fields):
        """Let the ranks from 0 on answer the open question, each with its step."""
        question = self.order("n0").orders.question
        for slot, step in zip(self.assigned, steps, strict=False):
            self.report(slot, answer=StepAnswer(question.number, step, **fields))

    def move(self, directory, step):
        """Change `save` from `step` on."""
        self.set(save=directory)
        self.reply(step - 1, step - 1, real_path=f"/real{directory}")
        self.reply(step - 1, step - 1)

    def fail_over(self, **knobs):
        settings = msgspec.structs.replace(self.settings, **knobs)
        self.do(Opened("job", 1, self.state.incarnation + 1, 2, settings, sources=dict.fromkeys(knobs, "--flag")))
        self.attach()

    def outcome(self, number=-1):
        """Return what a request's command prints if it resends now, with a mark for an error; None if it waits."""
        commands = self.do(OperatorAsked(self.requests[number]))
        answer = [each for each in commands if isinstance(each, Answer) and each.name == self.requests[number].name][-1]
        return (f"ERROR {answer.refusal}" if answer.refusal else answer.text) if answer.is_final else None

    @property
    def inherited(self):
        """The settings that the next attempt would get."""
        stored = [each.changed for each in self.commands if isinstance(each, KeepSettings)]
        return {name: each.value for name, each in stored[-1].items()} if stored else {}
