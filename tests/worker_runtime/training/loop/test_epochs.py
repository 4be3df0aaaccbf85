"""`round.epochs` in one process. tests/faults/loops/test_script_loops.py has the real jobs."""

from types import SimpleNamespace

import pytest
import torch

from .runs import Run, build, update, weights


def stopping_early(round, *, skips_batches=False):
    model, optimizer, loader = build()
    loop = round.epochs(3, model=model, optimizer=optimizer, loader=loader)
    for _, batches in loop:
        if skips_batches:
            break
        for batch in batches:
            update(model, optimizer, batch)
        assert loop.ends_epoch
        break
    return weights(model)


def test_a_break_after_the_batch_loop_ends_the_training_for_later_launches_too():
    first = Run(stopping_early)
    assert first.last == [5]
    assert Run(stopping_early, first.saved, 5).result == first.result


def test_a_resumed_epoch_must_reach_its_batch_loop():
    saved = Run(stopping_early).saved
    with pytest.raises(RuntimeError, match="not reached its batch loop"):
        Run(lambda round: stopping_early(round, skips_batches=True), saved, 2)


def test_a_batch_loop_with_next_counts_every_step_while_python_optimizes_it():
    def train(round):
        model, optimizer, loader = build()
        loop = round.epochs(2, model=model, optimizer=optimizer, loader=list(loader) * 4)
        for _, batches in loop:
            iterator = iter(batches)
            for _ in range(len(batches)):
                update(model, optimizer, next(iterator))
        return loop.step

    assert Run(train).result == 40


def directly(batches, outside):
    return batches


def passed_on(batches, outside):
    yield from batches


def prefetched(batches, outside):
    for batch in batches:
        outside.held.append(batch)
        if len(outside.held) > 1:
            yield outside.held.pop(0)
    yield outside.held.pop()


@pytest.mark.parametrize(
    ("wrapper", "group", "saved_steps"),
    [
        (directly, 2, [1, 2, 3, 4, 5, 6]),
        (directly, 3, [1, 2, 3, 4]),
        (passed_on, 2, [2, 3, 5, 6]),
        (prefetched, 1, [4, 8]),
        (prefetched, 2, [2, 4]),
    ],
)
def test_collected_batches_are_saved_after_their_update_unless_they_are_read_ahead(wrapper, group, saved_steps):
    def train(round):
        model, optimizer, loader = build()
        outside = SimpleNamespace(held=[])
        loop = round.epochs(2, model=model, optimizer=optimizer, loader=loader)
        for _, batches in loop:
            collected = []
            for number, batch in enumerate(wrapper(batches, outside), 1):
                collected.append(batch)
                if number % group == 0:
                    update(model, optimizer, torch.cat(collected))
                    collected = []
        return weights(model), loop.step

    first = Run(train)
    assert list(first.saved) == saved_steps
    for step in saved_steps:
        assert Run(train, first.saved, step).result == first.result
