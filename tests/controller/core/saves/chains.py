"""The elements of a job array that continue one training."""

from msgspec.structs import replace

from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import InventoryReceived
from perdure.protocol.arguments import arguments_of
from perdure.protocol.training import TrainingRecord, TrainingScan

from ..harness_with_operator import OperatedHarness

KILLED = TrainingRecord(77, "/old", element="80_1%1")
FINISHED = replace(KILLED, has_ended=True)


class Element(OperatedHarness):
    def __init__(self, element, stored, arguments="--lr 1", **knobs):
        super().__init__(stored, **knobs)
        self.element = element
        self.arguments = arguments_of(["./train", *arguments.split()])

    def hello(self, agent, /, **changes):
        return super().hello(agent, arguments=self.arguments, **changes)

    def complete(self, exit_step=0):
        self.returns(*self.assigned, exit_step=exit_step)
        for slot in self.states:
            self.gone(slot, 0)
        return self

    @property
    def record(self):
        return self.orders("n0").training

    @property
    def warnings(self):
        lines = [command for command in self.commands if isinstance(command, Log)]
        return [line.text for line in lines if (line.event, line.level) == ("training", "warning")]

    def report_inventory(self, agent, included_step=None):
        scan = TrainingScan(77, "/old", "/old", self.stored, element=self.element)
        if self.settings.save is None:
            scan = TrainingScan(77, on_node=tuple(filter(None, [self.stored])), element=self.element)
        self.do(InventoryReceived(agent, f"tcp://{agent}", tuple(self.inventory.get(agent, ())), training=scan))
