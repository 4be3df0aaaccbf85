"""The ways to leave `round.epochs`, in one process. tests/faults/test_script_loops.py has the real jobs."""

import pytest

from .test_steps import Run, build, update, weights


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
