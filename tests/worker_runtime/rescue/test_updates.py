"""Trainers that break a rule of `round.update` get no rescue."""

from unittest.mock import Mock

import pytest
import torch

from perdure.worker_runtime.rescue.updates import Updates


class Trainer:
    """One rank, with the hooks of its round."""

    rank, world_size, node, refusal = 0, 1, "n0", ""

    def __init__(self):
        self.call = Mock()
        self.model = torch.nn.Linear(2, 2)
        self.model.register_buffer("queue", torch.zeros(20_000))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.state = {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler, "tokens": 0}
        self.updates = Updates(self)

    def refuse(self, why):
        self.refusal = self.refusal or why

    def update(self, step):
        self.updates.enter(step, self.state)
        self.optimizer.step()
        self.updates.leave(failed=False)

    def due(self, step):
        self.updates.compare(step, None)

    def set_rate(self, rate):
        self.optimizer.param_groups[0]["lr"] = rate

    def offer(self):
        return self.updates.offer(0, has_raised=False)


MISTAKES = {
    "for step 4 after step 4": lambda t: (t.update(4), t.update(4)),
    "step 3 to round.update, and then step 4": lambda t: (t.update(3), t.due(4)),
    "changes 'scheduler' outside": lambda t: (t.update(4), t.due(4), t.scheduler.step()),
    "changed a learning rate": lambda t: (t.update(4), t.due(4), t.set_rate(0.1)),
    "changes the parameter 'bias' outside": lambda t: torch.nn.init.zeros_(t.model.bias),
    "changes the buffer 'queue'": lambda t: t.model.queue.add_(1),
    "changes 'tokens' between": lambda t: (t.update(4), t.state.update(tokens=1), t.due(4)),
}


@pytest.mark.parametrize("why", MISTAKES)
def test_a_mistake_is_found_by_the_time_of_the_fault(why):
    trainer = Trainer()
    for step in (1, 2):
        trainer.update(step)
        trainer.due(step)
    assert trainer.offer().refusal == ""
    MISTAKES[why](trainer)
    assert why in trainer.offer().refusal


def test_a_learning_rate_that_is_set_before_each_update_and_a_skipped_step_are_no_mistakes():
    trainer = Trainer()
    for step in (1, 2, 3):
        trainer.set_rate(step / 10)
        trainer.update(step)
        trainer.due(step)
    trainer.due(4)
    trainer.set_rate(0.5)
    offer = trainer.offer()
    assert (offer.step, offer.refusal) == (3, "")
    assert trainer.updates.state_of(0)["optimizer"].param_groups[0]["lr"] == 0.3
