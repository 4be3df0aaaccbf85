"""The generations that TRL's online trainers keep for later steps."""

import pickle
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.huggingface import generations as huggingface_generations
from perdure.integrations.huggingface.generations import (
    generations_of,
    is_buffering,
    restore_generations,
    skip_shuffles,
)

BATCHES = [{"ids": torch.full((2,), number), "num_images": [number]} for number in range(3)]


def trainer(step, count=0, batches=None, **changes):
    """A generation serves 6 micro-batches, and a step has 4."""
    args = {"steps_per_generation": 3, "num_iterations": 2, "gradient_accumulation_steps": 4, "world_size": 2}
    args |= {"ignore_data_skip": False, "device": torch.device("cpu:0"), **changes}
    state = SimpleNamespace(global_step=step)
    data = {"shuffle_dataset": True}
    return SimpleNamespace(args=SimpleNamespace(**args), state=state, _step=count, _buffered_inputs=batches, **data)


@pytest.fixture
def logged(monkeypatch):
    lines = []
    monkeypatch.setattr(huggingface_generations, "log_once", lambda text, level: lines.append(text))
    return lines


def test_the_steps_between_generations():
    assert [step for step in range(10) if not is_buffering(trainer(0).args, step)] == [0, 3, 6, 9]


@pytest.mark.parametrize(("step", "count", "expected"), [(2, 8, BATCHES), (3, 12, []), (5, 18, []), (6, 22, BATCHES)])
def test_the_count_and_the_generations_in_use_are_restored(logged, step, count, expected):
    """Step 5 ends an epoch with two micro-batches."""
    resumed = trainer(step)
    restore_generations(resumed, generations_of(trainer(step, count, BATCHES)))
    torch.testing.assert_close(resumed._buffered_inputs, expected)
    assert (resumed._step, logged) == (count, [])


@pytest.mark.parametrize(
    ("changes", "text"), [({"world_size": 3}, "world_size from 2 to 3"), ({"ignore_data_skip": True}, None)]
)
def test_generations_that_do_not_fit_are_dropped(logged, changes, text):
    resumed = trainer(2, **changes)
    restore_generations(resumed, generations_of(trainer(2, 8, BATCHES)))
    assert resumed._buffered_inputs is None
    assert [text in line for line in logged] == [True] * bool(text)


def test_a_checkpoint_without_generations_or_of_a_later_format(logged):
    restore_generations(trainer(3), None)
    assert not logged
    restore_generations(trainer(2), None)
    assert "not exact: the checkpoint of step 2 lacks" in logged[0]
    with pytest.raises(ValueError, match="format 2, not 1"):
        restore_generations(trainer(2), {"format": 2})


class Shuffling(list):
    """Like TRL's sampler, this draws each epoch's order from one generator."""

    def __init__(self):
        super().__init__(range(10))
        self.generator = torch.Generator().manual_seed(0)

    def __iter__(self):
        yield from torch.randperm(len(self), generator=self.generator).tolist()


@pytest.mark.parametrize(("step", "epoch"), [(2, 0), (3, 1), (7, 2)])
def test_trls_own_resume_gets_the_order_of_its_epoch(step, epoch):
    """An epoch has 3 steps."""
    undisturbed = Shuffling()
    orders = [list(iter(undisturbed)) for _ in range(3)]
    loader = torch.utils.data.DataLoader(range(10), sampler=Shuffling())
    skip_shuffles(trainer(step), loader)
    assert [batch.item() for batch in loader] == orders[epoch]


def test_format_1_is_restored():
    resumed = trainer(2)
    restore_generations(resumed, pickle.loads((Path(__file__).parents[1] / "stored/generations-1.pickle").read_bytes()))
    torch.testing.assert_close(resumed._buffered_inputs, BATCHES)
    assert resumed._step == 8
