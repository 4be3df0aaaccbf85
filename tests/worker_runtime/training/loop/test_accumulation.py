"""The number of batches in a step changes only if the trainer's loss allows that."""

import pytest

from perdure.worker_runtime.training.data.resizing import GlobalBatch
from perdure.worker_runtime.training.loop.accumulation import Accumulation


def resumed(keep_global_batch, *, has_length, saved_size=2):
    """Return the number of batches on one rank, for a training that began with two on each rank."""
    accumulation = Accumulation(2, keep_global_batch=keep_global_batch)
    batch = accumulation.global_batch(None, divides_by_length=has_length)
    batch.load_state_dict(GlobalBatch(2, replicas=saved_size).state_dict())
    return batch.accumulation


@pytest.mark.parametrize("has_length", [False, True])
def test_the_argument_decides_whatever_the_body_does(has_length):
    assert resumed(keep_global_batch=True, has_length=has_length) == 4
    assert resumed(keep_global_batch=False, has_length=has_length) == 2


def test_without_it_only_a_loop_that_divides_by_the_number_gets_another():
    assert resumed(None, has_length=False) == 2
    assert resumed(None, has_length=True, saved_size=1) == 2
    assert resumed(None, has_length=True) == 4


@pytest.mark.parametrize(("count", "value"), [(None, True), (2, {})])
def test_an_argument_without_a_meaning_is_an_error(count, value):
    with pytest.raises(TypeError, match="keep_global_batch"):
        Accumulation(count, keep_global_batch=value)
