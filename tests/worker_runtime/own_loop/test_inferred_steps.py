"""A rescue holds the state of the step boundary, or is refused, also at the first step that does something unusual."""

from unittest.mock import Mock

import pytest
import torch
from torch import nn

import perdure
from perdure.protocol.checkpoints import SaveId
from perdure.worker_runtime.rank.rescue.step_state import StepState
from perdure.worker_runtime.rank.rescue.updates import SEARCH_PERIOD, SEARCHES

from .trainer import Fault, Trainer


def fail(trainer):
    raise Fault


REFUSED = [
    ("start3", lambda t: setattr(t, "step", 2), "for step 2 after step 2"),
    ("after3", lambda t: setattr(t, "step", 4), "step 3 to round.update, and then step 4"),
    ("after3", fail, "step"),
    ("end3", fail, "step"),
    ("start4", lambda t: t.scheduler.step(), "has stepped 'scheduler'"),
    ("start4", lambda t: nn.init.zeros_(t.layer.bias), "changes 'model.13.bias'"),
    ("start4", lambda t: t.layer.bias.data.add_(1), "changes 'model.13.bias'"),
    ("start4", lambda t: setattr(t.layer.bias, "data", torch.ones(2)), "changes 'model.13.bias'"),
    ("start4", lambda t: setattr(t.layer, "bias", nn.Parameter(torch.ones(2))), "has replaced or added"),
    ("start4", lambda t: t.layer.register_buffer("new", torch.ones(2)), "has replaced or added"),
    ("start4", lambda t: t.optimizer.state.clear(), "the tensors of an optimizer"),
    ("start4", lambda t: t.optimizer.add_param_group({"params": torch.ones(1)}), "the tensors of an optimizer"),
    ("start4", lambda t: t.model.queue.data[1].add_(1), "changes the buffer 'queue'"),
    ("start3", lambda t: setattr(t, "is_skipped", True), "gradients that no optimizer has used"),
    ("end3", Trainer.backward, "gradients that no optimizer has used"),
    ("start2", lambda t: t.layer.requires_grad_(False), "requires_grad"),
    ("end3", lambda t: t.model.eval(), "training mode"),
    ("end3", lambda t: (t.steps.note_call(3, copies=True), t.set_rate(1.0)), "changes 'optimizer.0.lr' after its save"),
]


@pytest.mark.parametrize(("place", "action", "why"), REFUSED)
def test_a_state_that_may_not_be_that_of_the_boundary_is_refused(place, action, why):
    assert why in Trainer().offer(**{place: action}).refusal


def test_a_step_counter_that_advances_after_the_checkpoint_is_refused():
    offer = Trainer().offer(start1=lambda t: t.state.update(step=1), end1=lambda t: t.state.update(step=2))
    assert "advances 'step' after" in offer.refusal


def test_a_scheduler_that_steps_after_the_checkpoint_is_no_step_counter():
    trainer = Trainer()
    trainer.state = perdure.exact_state(**trainer.state)
    offer = trainer.offer(after1=lambda t: t.scheduler.step(), end1=lambda t: t.scheduler.step())
    assert offer.refusal == ""


@pytest.mark.parametrize(
    "actions",
    [
        {"end3": lambda t: t.model.eval(), "start4": lambda t: t.model.train()},
        {"start4": lambda t: t.model.eval()},
        {"after3": lambda t: (t.backward(), t.state.update(pending=[each.grad for each in t.model.parameters()]))},
        {"start2": lambda t: t.layer.requires_grad_(False), "end2": lambda t: t.cycle.before_copy()},
        {"end3": lambda t: t.optimizer.zero_grad(set_to_none=False)},
        {"start3": lambda t: nn.init.zeros_(t.layer.bias), "after3": lambda t: t.layer.bias.data.add_(1)},
        {"end3": lambda t: t.steps.note_call(4, copies=False)},
    ],
)
def test_harmless_habits_lose_no_step(actions):
    offer = Trainer().offer(**actions)
    assert (offer.step, offer.refusal) == (3, "")


def test_the_code_after_the_block_is_included_and_that_of_the_next_step_is_undone():
    trainer = Trainer()
    offer = trainer.offer(
        after3=lambda t: (t.scheduler.step(), t.state.update(tokens=1)),
        start4=lambda t: (t.set_rate(0.5), t.state.update(tokens=2)),
    )
    state = trainer.updates.state_of(0)
    assert (offer.step, offer.refusal, state["tokens"]) == (3, "", 1)
    assert (state["optimizer"].param_groups[0]["lr"], state["model"][-1].num_batches_tracked) == (0.005, 3)
    trainer.warn.assert_not_called()
    assert not any(call.args[1] for call in trainer.risk.note_gap.call_args_list)


@pytest.mark.parametrize("name", ["model", "optimizer"])
def test_state_dict_hooks_run_at_the_boundary(name):
    trainer = Trainer()
    trainer.state[name].register_state_dict_post_hook(lambda owner, state, *_: state.update(at=trainer.step))
    assert trainer.offer().refusal == ""
    assert trainer.updates.state_of(0)[name].state_dict()["at"] == 3


class Saver(Trainer):
    """Records the tokens of each copy."""

    def __init__(self):
        super().__init__()
        self.copies = []

    def save(self):
        self.saving = self.steps.defer(SaveId(self.step, 0, 0), self.state, lambda s: self.copies.append(s["tokens"]))

    def count(self):
        self.state["tokens"] = 100


@pytest.mark.parametrize(
    ("rest", "copies"), [(Saver.count, [100]), (fail, []), (lambda t: (t.saving.wait(0), t.count()), [0])]
)
def test_a_save_copies_at_the_boundary_unless_it_is_waited_for(rest, copies):
    trainer = Saver()
    trainer.offer(after1=Saver.save, end1=rest)
    assert (trainer.copies, trainer.saving.step, trainer.saving.done) == (copies, 1, True)


def test_a_save_before_a_break_copies_before_the_code_after_the_loop():
    def loop(actions):
        for trainer.step in (1, 2):
            with trainer.update(trainer.step):
                pass
            trainer.save()
            if trainer.step == 1:
                break
        trainer.count()

    trainer = Saver()
    trainer.loop = loop
    trainer.offer()
    assert trainer.copies == [0]


def test_a_save_of_weights_that_are_swapped_in_is_not_deferred():
    trainer = Saver()
    trainer.offer(after1=lambda t: ([each.data.fill_(0.5) for each in t.model.parameters()], t.save()))
    assert trainer.saving is None


def test_a_save_is_not_deferred_past_what_may_be_the_step_counter():
    trainer = Saver()
    trainer.offer(start1=lambda t: t.state.update(step=1), after1=Saver.save)
    assert trainer.saving is None


@pytest.mark.parametrize(
    ("fault", "is_due_inside", "is_rescued"), [(4, False, True), (5, False, False), (5, True, True)]
)
def test_a_trainer_that_saves_only_after_epochs_is_not_rescued_inside_one(fault, is_due_inside, is_rescued):
    def loop(actions):
        for epoch in ((1, 2, 3), (4, 5, 6)):
            for step in epoch:
                if step == fault:
                    raise Fault
                with trainer.update(step):
                    pass
                if is_due_inside:
                    trainer.steps.note_call(step, copies=False)
            trainer.steps.note_call(step, copies=True)

    trainer = Trainer()
    trainer.loop = loop
    assert (trainer.offer().refusal == "") == is_rescued


def test_replicas_that_were_given_up_are_searched_for_again_later():
    trainer, exchange = Trainer(), Mock(obstacle=None)
    trainer.world_size, trainer.master_addr, trainer.secret, trainer.updates._exchange = 2, "", "", exchange
    for step in range(SEARCH_PERIOD + 1):
        exchange.is_outdated = step < 5
        trainer.updates.enter(step, StepState({}))
        trainer.updates.record_boundary()
        trainer.updates.leave_boundary()
    assert (exchange.find_replicas.call_count, exchange.forget_replicas.call_count) == (SEARCHES + 1, 1)


@pytest.mark.parametrize("is_same", [True, False])
def test_a_save_of_another_model_is_not_replaced_by_the_result_of_the_state_function(is_same):
    def save(t):
        model = t.layer if is_same else t.model[0]
        t.saving = t.steps.defer(SaveId(1, 0, 0), {"model": model.state_dict()}, Mock())

    trainer = Trainer()
    trainer.state = lambda: {"model": trainer.layer.state_dict()}
    trainer.offer(after1=save)
    assert (trainer.saving is not None) == is_same
