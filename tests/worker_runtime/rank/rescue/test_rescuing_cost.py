"""What a healthy step pays for rescues, and that a cheap record still refuses a changed state."""

from itertools import count
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

import perdure
from perdure.worker_runtime.own_loop import inferred_steps
from perdure.worker_runtime.rank.rescue import boundary_cost, updates, watching

from ....mentions import Mentions
from .rescuing_rank import Rank


@pytest.mark.parametrize(
    ("rescue", "cost_s", "step_s", "gives_up"),
    [("auto", 1 / 64, 1, True), ("auto", 1 / 64, 2, False), ("auto", 1 / 128, 0.01, False), ("on", 1, 1, False)],
)
def test_auto_gives_up_above_both_limits(monkeypatch, rescue, cost_s, step_s, gives_up):
    rank = Rank(rescue)
    monkeypatch.setattr(boundary_cost, "FREE_S", 0.01)
    monkeypatch.setattr(boundary_cost, "monotonic", lambda: rank.step * step_s)
    monkeypatch.setattr(updates, "thread_time", count(0, cost_s).__next__)
    records = rank.train(boundary_cost.JUDGED_STEPS).records
    assert (rank.train(3).records == records) == gives_up
    assert rank.causes == [Mentions("16 ms", "rescue = on")] * gives_up
    assert "results differ" not in str(rank.warnings)


def test_auto_only_warns_a_hand_written_loop(monkeypatch):
    monkeypatch.setattr(inferred_steps, "thread_time", count(0, 1000).__next__)
    rank = Rank("auto")
    for step in range(boundary_cost.JUDGED_STEPS + 3):
        rank.enter_block(step)
        inferred_steps.InferredSteps(rank.cycle).record()
        rank.updates.finish()
    assert rank.updates.can_save(step)
    assert rank.warnings == [Mentions("rescue = on", "round.update")]


def test_slow_first_steps_do_not_count():
    cost = boundary_cost.BoundaryCost()
    for cpu_s in [1000] * updates.EARLY_STEPS + [0] * boundary_cost.JUDGED_STEPS:
        cost.note(cpu_s)
    assert not cost.excessive_ms


def test_off_records_nothing_but_each_update_still_waits_for_a_checkpoints_copy():
    rank = Rank("off").train(2)
    assert (rank.records, rank.warnings, rank.checkpoints.before_update.call_count) == (0, [], 2)


def test_off_leaves_a_scripts_own_block_alone():
    rank = Rank("off")
    rank.enter_block(1)
    assert rank.updates.step.number == 1
    assert rank.warnings == [Mentions("rescue = off", "round.update")]


def test_a_large_array_is_not_copied_and_any_later_write_prevents_the_rescue():
    rows = np.zeros((50_000, 16))
    rank = Rank(replay={"rows": rows}).train(5, after=lambda rank: rows[rank.step].fill(1))
    assert len(rank.updates.step.recorded.snapshot.data) < 10_000
    assert rank.updates.find_obstacle() is None
    assert rank.updates.state_of(0)["replay"]["rows"] is rows
    rows[12_345, 1] = 1
    assert rank.updates.find_obstacle() == Mentions("replay.rows")


def test_a_write_to_an_array_in_a_layer_prevents_the_rescue():
    rank = Rank()
    rank.model.rows = np.zeros((50_000, 4))
    rank.entries = perdure.exact_state(**rank.entries)
    assert rank.train(5, after=lambda rank: rank.model.rows[rank.step].fill(1)).updates.find_obstacle() is None
    rank.model.rows[12_345, 1] = 1
    assert "'model.rows'" in rank.updates.find_obstacle()


def test_a_later_step_samples_few_tensors(monkeypatch):
    rank = Rank(layers=200).train(updates.EARLY_STEPS + 1)
    monkeypatch.setattr(watching, "samples_of", Mock(wraps=watching.samples_of))
    assert rank.train(1).updates.can_save(rank.step)
    assert sum(len(call.args[0]) for call in watching.samples_of.call_args_list) < 20


def swap_trained(rank):
    for parameter in rank.model.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data.clone()


HABITS = {
    "averages copied in": lambda rank: [parameter.data.fill_(1) for parameter in rank.model.parameters()],
    "averages of an adapter swapped in": swap_trained,
    "a critic clipped": lambda rank: [parameter.data.clamp_(0, 1e-9) for parameter in rank.model[10:20].parameters()],
    "a logit scale clipped": lambda rank: rank.model[7].scale.data.clamp_(max=0),
    "max_norm": lambda rank: nn.functional.embedding(torch.tensor([0]), rank.model[7].weight, max_norm=1e-9),
    "moments reset": lambda rank: [state["momentum_buffer"].data.zero_() for state in rank.optimizer.state.values()],
}


@pytest.mark.parametrize("habit", HABITS)
def test_a_common_write_prevents_the_rescue_even_if_it_begins_late(habit):
    rank = Rank(layers=50)
    rank.model[7].scale = nn.Parameter(torch.ones(()))
    rank.model.requires_grad_(False)[7].bias.requires_grad_()
    assert rank.train(updates.EARLY_STEPS + 2).updates.find_obstacle() is None
    HABITS[habit](rank)
    assert "before the next update" in rank.updates.find_obstacle()


def test_only_a_repeated_write_is_blamed_on_the_trainer():
    advice = "after the optimizer's step"
    rank = Rank().train(updates.EARLY_STEPS, before=HABITS["averages copied in"])
    assert rank.causes == [Mentions(advice)]

    rank = Rank().train(updates.EARLY_STEPS)
    rank.model[0].weight.data.zero_()  # as an aborted all-gather may do
    assert "'model.0.weight'" in rank.updates.find_obstacle()
    assert advice not in rank.updates.find_obstacle()


@pytest.mark.parametrize("healthy_steps", [1, 10])
def test_once_a_scan_has_seen_a_write_through_data_all_parameters_are_sampled(monkeypatch, healthy_steps):
    monkeypatch.setattr(updates, "SCAN_EVERY", 10)
    rank = Rank(layers=50).train(healthy_steps).train(1, before=lambda rank: rank.model[1].bias.data.add_(1))
    assert rank.train(4).updates.find_obstacle() is None
    rank.model[2].bias.data.add_(1)
    assert "before the next update" in rank.updates.find_obstacle()


def test_a_new_buffer_prevents_rescues_only_until_the_next_survey():
    rank = Rank().train(1)
    rank.model.register_buffer("late", torch.ones(1))
    assert "added" in rank.train(1).updates.find_obstacle()
    assert rank.train(updates.SURVEY_EVERY).updates.find_obstacle() is None
    assert rank.records == rank.step + 1
