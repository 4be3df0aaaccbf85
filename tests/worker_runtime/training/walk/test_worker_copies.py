"""Resumed workers load the batches that the saved run's workers would have loaded from their copy of the dataset."""

from contextlib import closing

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

import perdure
from perdure import checkpoint_io
from perdure.checkpoint_io.restore.restore import StateMismatch
from perdure.worker_runtime.training.walk import worker_copies

from ....checkpoint_io.restore.sample_targets import saved  # noqa: F401
from .fixtures import log, strict  # noqa: F401
from .trainers import Shift

# ruff: noqa: F811

pytestmark = pytest.mark.slow

EPOCH = 5


class Rows(Dataset):
    def __init__(self):
        self.scale, self.shift, self.steps = 1, Shift(0), [Shift(0)]
        self.order, self.rows, self.labels = np.arange(EPOCH), torch.zeros(EPOCH), [0] * 300

    def __len__(self):
        return EPOCH

    def __getitem__(self, index):
        parts = self.scale, self.shift(0), len(self.steps), getattr(self, "new", 0), self.order[index]
        return torch.tensor([*parts, self.rows[index], self.labels[1]])


def change(rows, step):
    if step in (1, EPOCH + 1):
        rows.scale += 1
        rows.shift = Shift(step)
        rows.steps.append(Shift(step))
        rows.new = step
        rows.order += 1
        rows.rows += 1
        rows.labels[1] += 1
    if step == EPOCH + 2:
        rows.shift.by += 1  # an object that training has created


def run(save, stops, change, **options):
    loaded, path = [], None
    for first, last in zip([0, *stops], [*stops, 2 * EPOCH + 1], strict=True):
        with closing(perdure.ResumableLoader(DataLoader(Rows(), num_workers=1, **options))) as loader:
            state = perdure.exact_state(loader=loader)
            if path is not None:
                checkpoint_io.load(path, state)
            for step, batch in zip(range(first + 1, last + 1), loader.cycle(), strict=False):
                loaded.append(batch.tolist())
                change(loader.dataset, step)
            path = save(state)
    return loaded


@pytest.mark.parametrize("persistent_workers", [False, True])
def test_a_change_reaches_the_workers_when_it_would_have(saved, log, persistent_workers):
    calm = run(saved, [], change, persistent_workers=persistent_workers)
    assert run(saved, [2, 2, 3, EPOCH + 3], change, persistent_workers=persistent_workers) == calm
    assert log() == ""


def test_a_copy_that_is_too_large_is_refused_unless_the_epoch_is_over(saved, log, strict, monkeypatch):
    monkeypatch.setattr(worker_copies, "KEPT_BYTES", 0)
    run(saved, [EPOCH], change)
    with pytest.raises(StateMismatch, match=r"dataset\.order has changed since the workers.*end of an epoch"):
        run(saved, [2], change)
