"""Iterators over a `ResumableLoader` that the script creates itself, before the restore or after it."""

import pytest
import torch
from torch.utils.data import DataLoader

import perdure

from .runs import Run, build, update, weights


def wrapped():
    return perdure.ResumableLoader(DataLoader(torch.randn(14, 3), 2, shuffle=True))


def replaced_by_count(round):
    model, optimizer, _ = build()
    batches = iter(wrapper := wrapped())
    for step, _ in round.steps(7, model=model, optimizer=optimizer, batches=batches):
        if step % 3 == 0:
            batches = iter(wrapper)
        update(model, optimizer, next(batches))
    return weights(model)


def new_in_each_step(round):
    model, optimizer, _ = build()
    extra = wrapped()
    for _ in round.steps(4, model=model, optimizer=optimizer, extra=extra):
        update(model, optimizer, next(iter(extra)))
    return weights(model)


def started_by_the_first_step(round):
    model, optimizer, _ = build()
    extra = wrapped()
    batches = extra.cycle()
    for _ in round.steps(9, model=model, optimizer=optimizer, extra=extra):
        update(model, optimizer, next(batches))
    return weights(model)


def one_batch_ahead(round):
    model, optimizer, _ = build()
    batches = iter(wrapped())
    ahead = {"batch": next(batches)}
    for _ in round.steps(6, model=model, optimizer=optimizer, batches=batches, ahead=ahead):
        update(model, optimizer, ahead["batch"])
        ahead["batch"] = next(batches)
    return weights(model)


@pytest.mark.parametrize("train", [replaced_by_count, new_in_each_step, started_by_the_first_step, one_batch_ahead])
def test_a_resume_begins_an_epoch_where_the_saved_run_has(train):
    first = Run(train)
    for step in first.saved:
        assert Run(train, first.saved, step).result == first.result, step


def test_a_prefetcher_that_has_read_before_the_restore_is_refused():
    loader = perdure.ResumableLoader(range(9), prefetches=True)
    batches = iter(loader)
    next(batches)
    loader.load_state_dict(loader.state_dict())
    with pytest.raises(perdure.StateMismatch, match="from before the restore"):
        next(batches)
