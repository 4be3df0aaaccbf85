"""A hand-written loop whose steps are inferred."""

import inspect
from contextlib import closing, contextmanager, suppress
from unittest.mock import Mock

import torch
from torch import nn

from perdure.worker_runtime.own_loop.boundary import enclosing_loops
from perdure.worker_runtime.own_loop.inferred_steps import InferredSteps
from perdure.worker_runtime.rank.rescue.step_state import StepState
from perdure.worker_runtime.rank.rescue.updates import Updates
from perdure.worker_runtime.rank.step_cycle import StepCycle
from perdure.worker_runtime.resume_check.check import RoundCheck


class Fault(Exception):
    pass


class Trainer:
    """One rank, with the hooks of its round."""

    rank, world_size, node, lasting_obstacle = 0, 1, "n0", None

    def __init__(self):
        self.call, self.warn = Mock(), Mock()
        self.model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(20)), nn.BatchNorm1d(2))
        self.model.register_buffer("queue", torch.zeros(20_000))
        self.layer = self.model[13]
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.state = {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler, "tokens": 0}
        self.risk = Mock()
        self.note_shield = Mock()
        self.readiness = Mock(is_asked=False, **{"must_wait.return_value": False})
        self.updates = Updates(self)
        self.cycle = StepCycle(Mock(), RoundCheck(), self)
        self.steps = InferredSteps(self.cycle)
        self.is_skipped = False

    def refuse(self, why):
        self.lasting_obstacle = self.lasting_obstacle or why

    @contextmanager
    def update(self, step):
        self.cycle.enter_block(step, StepState(self.state))
        yield
        self.steps.after_update(enclosing_loops(inspect.currentframe(), Trainer.offer.__code__))

    def backward(self):
        self.model(torch.randn(4, 2)).sum().backward()

    def set_rate(self, rate):
        self.optimizer.param_groups[0]["lr"] = rate

    def loop(self, actions):
        for step in range(1, 5):
            self.step = step
            actions.get(f"start{step}", id)(self)
            self.optimizer.zero_grad()
            self.backward()
            if step == 4:
                raise Fault
            with self.update(self.step):
                self.is_skipped or self.optimizer.step()
            actions.get(f"after{step}", id)(self)
            self.steps.note_call(self.step, copies=False)
            actions.get(f"end{step}", id)(self)

    def offer(self, **actions):
        """Train until a fault after the backward pass of step 4, with actions at places such as `start2`."""
        with closing(self.updates), closing(self.steps), suppress(Fault):
            self.loop(actions)
        return self.updates.offer(0, has_raised=False)
