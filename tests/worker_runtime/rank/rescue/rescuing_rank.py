"""One rank that marks its updates."""

from unittest.mock import MagicMock, Mock

import torch
from torch import nn

from perdure.protocol.config.knobs import parse
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.reports.risk import RiskReport
from perdure.protocol.reports.standby import StandbyOutlook
from perdure.protocol.settings import KNOBS, Settings
from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall, NoAbort
from perdure.worker_runtime.rank.rescue.rescuing import RescueServices, Rescuing
from perdure.worker_runtime.rank.rescue.step_state import StateInParts, StepState
from perdure.worker_runtime.rank.step_cycle import StepCycle
from perdure.worker_runtime.resume_check.check import RoundCheck


class Rank:
    """One rank, and the state function of its integration."""

    def __init__(self, rescue="on", layers=1, **entries):
        self.model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(layers)))
        self.optimizer = torch.optim.SGD(self.model.parameters(), momentum=0.9)
        self.entries = {"model": self.model, "optimizer": self.optimizer, **entries}
        self.step = 0
        self.records = 0
        self.warnings = []
        self.sent = []
        self.checkpoints = MagicMock()
        self.checkpoints.standby_outlook.return_value = StandbyOutlook()
        self.checkpoints.automatic_intervals.return_value = {}
        self.checkpoints.are_intervals_provisional.return_value = False
        settings = Settings(rescue=parse(KNOBS["rescue"], rescue))
        enter = Enter(0, 0, 1, 0, 1, "", 0, "job", settings=settings, resume=Mock())
        services = RescueServices(self.sent.append, Mock(), self.warnings.append, self.checkpoints, MagicMock())
        self.rescuing = Rescuing(enter, FunctionCall(0, NoAbort(), Mock()), services, Mock(), Mock(), lambda: None)
        self.check = RoundCheck()
        self.cycle = StepCycle(self.checkpoints, self.check, self.rescuing)

    def __call__(self):
        self.records += 1
        return self.entries

    def assemble(self, entries):
        return entries

    def train(self, steps, before=id, after=id):
        for _ in range(steps):
            self.step += 1
            before(self)
            for parameter in self.model.parameters():
                parameter.grad = torch.ones_like(parameter)
            self.cycle.begin_update(self.step, StateInParts(self))
            self.optimizer.step()
            after(self)
            self.cycle.end_update(self.step)
        return self

    def enter_block(self, step):
        """Begin an update as a hand-written loop does."""
        state = StepState(self.entries)
        self.cycle.expect_update(step, state)
        self.cycle.enter_block(step, state)

    @property
    def reports(self):
        return [message for message in self.sent if isinstance(message, RiskReport)]

    @property
    def causes(self):
        return list(self.reports[-1].gaps.values())

    @property
    def updates(self):
        return self.rescuing.updates
