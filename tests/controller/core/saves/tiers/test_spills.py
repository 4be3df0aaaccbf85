"""The durable tier takes over from a full local one, also with automatic intervals."""

import pytest

from perdure.protocol.checkpoints import SaveEvent

from ...harness_with_saves import LOCAL
from ..slow_job import TIERS, SlowJob, measured


@pytest.mark.parametrize(
    ("local", "durable", "spills"), [("auto", 1000, (140,)), (5, "auto", (135,)), ("auto", "continuous", ())]
)
def test_a_spill_is_a_step_that_the_ranks_will_save(local, durable, spills) -> None:
    job = measured(100, **TIERS | {"non_persistent_save_interval": local, "save_interval": durable})
    job.shards(111, SaveEvent.FAILED, LOCAL, alone=True, why="ENOSPC, No space left on device", seconds=0.0)
    assert job.order("n1").spills == spills


def test_the_ranks_of_each_round_know_of_a_failing_local_tier_until_it_works_again() -> None:
    job = measured(100, **TIERS | {"non_persistent_save_interval": "auto", "save_interval": 1000})
    job.shards(111, SaveEvent.FAILED, LOCAL, alone=True, why="ENOSPC, No space left on device", seconds=0.0)
    job.restart()
    assert (job.order("n1").is_local_failing, job.order("n1").spills) == (True, (130,))
    job.written(130, LOCAL)
    assert not job.order("n1").is_local_failing


def test_a_spill_that_is_the_first_durable_checkpoint_names_the_next() -> None:
    job = SlowJob(**TIERS | {"non_persistent_save_interval": "auto", "save_interval": 1000})
    full = {"why": "ENOSPC, No space left on device", "seconds": 0.0}
    job.sleep(10)
    job.shards(1, SaveEvent.FAILED, LOCAL, alone=True, **full)
    job.sleep(90)
    job.shards(10, SaveEvent.FAILED, LOCAL, **full)
    assert job.order("n1").spills == (10,)
    job.writes(10, 100)
    assert job.order("n1").spills == (10, 30)
