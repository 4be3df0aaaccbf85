"""Real jobs that continue in a world of another size, or with a trainer that reads ahead of its steps."""

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...suites import in_release

pytestmark = pytest.mark.fault

STREAMS = """
import random
import torch
from torch.utils.data import DataLoader

@perdure.resilient
def train(round):
    torch.manual_seed(round.rank)
    random.seed(0)
    own, order = (torch.Generator().manual_seed(base + round.rank) for base in (10, 20))
    loader = perdure.ResumableLoader(DataLoader(range(1000), 4, shuffle=True, generator=order))
    state = perdure.exact_state(own=own, loader=loader)
    step = (round.checkpointer.restore(state) or 0) + 1
    drawn = [torch.rand(()).item(), torch.rand((), generator=own).item(), next(iter(loader)).tolist()]
    emit("drawn", round, own=[*map(str, drawn)], shared=random.random())
    round.checkpointer.save(step, state, last=True)

train()
"""


@pytest.mark.release
def test_new_ranks_get_their_own_streams_and_shared_ones_stay_shared(launch, tmp_path):
    jobs = []
    for size in (1, 3):
        jobs.append(launch(STREAMS, nproc=size, torch=True, save=tmp_path / "saved"))
        assert jobs[-1].wait_end() == 0, jobs[-1].output()
    first, *resumed = (event.more for job in jobs for event in job.events("drawn"))
    assert [len({each["own"][n] for each in (first, *resumed)}) for n in range(3)] == [4, 4, 4]
    assert len({each["shared"] for each in resumed} | {first["shared"]}) == 2


STRIDED = """
import torch.distributed as dist

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    loader = perdure.ResumableLoader(iter(range(round.rank, 12, round.world_size)))
    state = perdure.exact_state(loader=loader)
    for step, sample in enumerate(loader, (round.checkpointer.restore(state) or 0) + 1):
        emit("sample", round, sample=sample)
        round.ping(step)
        if step == 2:
            round.checkpointer.save(step, state)
            wait_flag("never")

train()
"""


@pytest.mark.parametrize("is_elastic", [in_release(False), True])
def test_a_stream_shrinks_only_in_an_elastic_world(launch, tmp_path, is_elastic):
    options = {"respawn": False, "min_world_size": 1, "inexact_data": None if is_elastic else "refuse"}
    job = launch(STRIDED, nproc=2, torch=True, save=tmp_path / "saved", **options)
    job.wait_for(lambda: (tmp_path / "saved" / "iter_0000002").exists() or None, "the checkpoint")
    job.kill(job.wait_event("sample", rank=1))
    assert job.wait_end() == (0 if is_elastic else ExitCode.WORLD_TOO_SMALL), job.output()
    assert sorted(each.more["sample"] for each in job.events("sample")) == list(range(12 if is_elastic else 4))
    assert ("which inexact_data=resize allows" if is_elastic else "has 1 of 2 ranks") in job.output()


AHEAD = """
@perdure.resilient
def train(round):
    loader = perdure.ResumableLoader(range(20), prefetches=True)
    state = perdure.exact_state(loader=loader)
    done = round.checkpointer.restore(state) or 0
    next(iter(loader))  # as for a model summary
    batches = iter(loader)
    ahead = next(batches)
    for step in range(done + 1, done + 7):
        sample, ahead = ahead, next(batches)
        emit("sample", round, sample=sample)
        round.ping(step)
    round.checkpointer.save(step, state, last=True)

train()
"""


def test_a_trainer_that_declares_its_prefetching_is_exact(launch, tmp_path):
    samples = []
    for _ in range(2):
        job = launch(AHEAD, nproc=1, torch=True, save=tmp_path / "saved")
        assert job.wait_end() == 0, job.output()
        samples += [each.more["sample"] for each in job.events("sample")]
    assert samples == list(range(12))


EPOCH_ENDS = """
@perdure.resilient
def train(round):
    failed = 2 * round.index + 3
    for step, sample in round.steps(epochs=4, loader=range(2), stats={"unused": 0}):
        if step == failed:
            raise OSError("injected")
        emit("sample", round, sample=sample)

train()
"""


def test_repeated_resumes_at_the_end_of_an_epoch_are_no_inspection_of_a_batch(launch, tmp_path):
    job = launch(EPOCH_ENDS, nproc=1, torch=True, save=tmp_path / "saved", save_interval=2, async_save=False)
    assert job.wait_end() == 0, job.output()
    assert [each.more["sample"] for each in job.events("sample")] == [0, 1] * 4
