"""The rest of an epoch is dealt out again in a world of another size, with all ranks simulated in one process."""

from itertools import islice

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, Subset

import perdure
from perdure.worker_runtime.training.data.resizing import GlobalBatch, WorldSizeMismatch
from perdure.worker_runtime.training.data.stateful_loaders import converted

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:'set_vital' is deprecated")

DATA = range(101)


def distributed(size, rank, kind=DataLoader, batch_size=4, sampler=DistributedSampler, **options):
    return kind(DATA, batch_size, sampler=sampler(DATA, size, rank), **options)


def stateful(size, rank, **options):
    module = pytest.importorskip("torchdata.stateful_dataloader")
    options.setdefault("sampler", module.sampler.StatefulDistributedSampler)
    return distributed(size, rank, module.StatefulDataLoader, **options)


def accelerated(size, rank):
    shard = pytest.importorskip("accelerate.data_loader").BatchSamplerShard
    batches = BatchSampler(RandomSampler(DATA, generator=torch.Generator().manual_seed(1)), 4, False)
    return DataLoader(DATA, batch_sampler=shard(batches, size, rank) if size > 1 else batches)


class Reversed(DistributedSampler):
    def __iter__(self):
        return (100 - index for index in super().__iter__())


class Contiguous(DistributedSampler):
    def __iter__(self):
        return iter(range(self.rank * self.num_samples, (self.rank + 1) * self.num_samples))


LOADERS = {
    "distributed": distributed,
    "stateful": stateful,
    "accelerate": accelerated,
    "subclass": lambda size, rank: distributed(size, rank, sampler=Reversed),
    "fixed global batch": lambda size, rank: distributed(size, rank, batch_size=12 // size),
    "no sampler on one rank": lambda size, rank: distributed(size, rank) if size > 1 else DataLoader(DATA, 4, True),
}


@pytest.fixture
def world(monkeypatch):
    """Return a function that resumes on `size` ranks, takes `count` batches on each, and returns their samples."""
    saved = []

    def run(make, size, count=None):
        samples, states, ends = [], [], set()
        for rank in range(size):
            monkeypatch.setenv("WORLD_SIZE", str(size))
            monkeypatch.setenv("RANK", str(rank))
            loader = perdure.ResumableLoader(make(size, rank))
            if saved:
                loader.load_state_dict(saved[rank % len(saved)])
            loader.set_sampler_epoch()
            more = []
            for batch in islice(loader, count):
                samples += batch.tolist()
                more.append(loader.has_next())
            assert count is not None or more == [True] * (len(more) - 1) + [False]
            ends.add(len(more))
            states.append(loader.state_dict())
        assert len(ends) == 1, "all ranks take equally many batches"
        saved[:] = states
        return samples

    return run


@pytest.mark.parametrize("sizes", [(2, 3), (1, 4), (3, 1), (4, 3, 3, 1, 2), (2, 1, 2)], ids=str)
@pytest.mark.parametrize("kind", LOADERS)
def test_every_sample_is_used_once(world, kind, sizes):
    make = LOADERS[kind]
    world(make, sizes[0])
    seen = [each for size in sizes[:-1] for each in world(make, size, 2)] + world(make, sizes[-1])
    assert set(seen) == set(DATA)
    assert len(seen) - len(DATA) < sizes[-1], "only the sampler's padding repeats samples"
    assert set(world(make, sizes[-1])) == set(DATA), "the next epoch is whole"


@pytest.mark.slow
def test_persistent_workers_continue_a_dealt_epoch_and_the_next(world):
    def make(size, rank):
        return distributed(size, rank, num_workers=2, persistent_workers=True)

    assert sorted(world(make, 2, 3) + world(make, 1, 3) + world(make, 1)) == sorted(world(make, 1)) == list(DATA)


UNDEALABLE = {
    "stream": lambda size, rank: (torch.tensor([each]) for each in DATA[rank:96:size]),
    "subset": lambda size, rank: DataLoader(Subset(DATA, DATA[rank:96:size]), 4),
    "contiguous": lambda size, rank: distributed(size, rank, sampler=Contiguous),
}


@pytest.mark.parametrize("kind", UNDEALABLE)
def test_an_epoch_that_cannot_be_divided_is_refused(world, kind):
    world(UNDEALABLE[kind], 3, 2)
    with pytest.raises(WorldSizeMismatch, match=r"on 2 instead of 3 ranks.*resume on 3 ranks.*inexact_data=resize"):
        world(UNDEALABLE[kind], 2)


def test_a_subset_per_rank_may_be_resized_between_epochs(world):
    assert sorted(world(UNDEALABLE["subset"], 3)) == sorted(world(UNDEALABLE["subset"], 2))


@pytest.mark.parametrize("options", [{}, {"sampler": DistributedSampler}])
def test_an_unwrapped_stateful_loader_skips_nothing(options):
    old, new = ([stateful(size, rank, **options) for rank in range(size)] for size in (2, 3))
    seen = [each for loader in old for batch in islice(loader, 5) for each in batch.tolist()]
    for rank, loader in enumerate(new):
        loader.load_state_dict(converted(loader, old[rank % 2].state_dict(), 2, 3))
        seen += [each for batch in loader for each in batch.tolist()]
    assert (set(seen), len(seen)) == (set(DATA), 103)


def test_the_accumulation_returns_to_the_first_global_batch_unless_the_user_changes_it():
    saved, counts = GlobalBatch(2, distributed(4, 0)).state_dict(), []
    for given, size in [(2, 2), (2, 3), (2, 1), (2, 8), (2, 16), (3, 2), (3, 1)]:
        batch = GlobalBatch(given, distributed(size, 0))
        batch.load_state_dict(saved)
        saved = batch.state_dict()
        counts.append(batch.accumulation)
    assert counts == [4, 2, 8, 1, 2, 3, 6]
