"""`SeenSamples` detects a data loader that was not restored.

For whole jobs, see tests/faults/detection/test_results.py.
"""

from typing import Any

import pytest
import torch
from torch.utils.data import DistributedSampler

from perdure import SeenSamples
from perdure.worker_runtime.results.samples import KEPT, RepeatedSample

MANY = 10 * KEPT


def restored(saved: SeenSamples) -> SeenSamples:
    seen = SeenSamples()
    seen.load_state_dict(saved.state_dict())
    return seen


@pytest.fixture
def seen() -> SeenSamples:
    saved = SeenSamples()
    for batch in torch.arange(MANY).split(100):
        saved.add(batch, epoch=2)
    return restored(saved)


@pytest.mark.parametrize("first", [0, MANY - 1, MANY // 2])
def test_a_loader_that_resumes_too_early_is_detected_before_it_catches_up(seen: SeenSamples, first: int) -> None:
    with pytest.raises(RepeatedSample, match=r"sample \d+ of epoch 2 is repeated .* state of the data loader"):
        restored(seen).add(range(first, MANY), epoch=2)


def test_a_loader_that_restarts_its_epoch_is_detected_immediately(seen: SeenSamples) -> None:
    with pytest.raises(RepeatedSample, match="sample 0 "):
        seen.add([0], epoch=2)
    with pytest.raises(RepeatedSample, match="the loader is in epoch 0, the checkpoint in epoch 2"):
        seen.add([MANY])


def test_a_step_may_run_twice_and_samples_may_repeat_in_the_next_epoch(seen: SeenSamples) -> None:
    for _ in range(2):
        seen.add([MANY], epoch=2)
    seen.add(range(MANY), epoch=3)
    assert sum(len(seen.state_dict()[end]) for end in ("first", "last")) == 2 * 8 * KEPT


@pytest.mark.parametrize("ids", [3, ["a"], [1 << 64], torch.ones(2), torch.ones(2, 2, dtype=torch.long)])
def test_ids_must_be_a_flat_sequence_of_integers(ids: Any) -> None:
    with pytest.raises(TypeError, match="a flat sequence of 64-bit integers"):
        SeenSamples().add(ids)


@pytest.mark.parametrize("done", [24, 96])
def test_a_sampler_may_pad_its_last_batch_with_the_first_samples(done: int) -> None:
    """Rank 2 of 4 has the state of rank 0 of 2, whose first sample it gets at the end."""
    data: Any = range(102)
    before, after = (torch.tensor(list(DistributedSampler(data, *place))) for place in ((2, 0), (4, 2)))
    assert after[-1] == before[0]
    saved = SeenSamples()
    for batch in before[: done // 2].split(2):
        saved.add(batch)
    seen = restored(saved)
    for batch in after[done // 4 :].split(2):
        seen.add(batch)
