"""`ResumableLoader`: after a restore at any batch, data and random numbers are those of the unwrapped loader."""

import pickle
import random
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

import perdure

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:'set_vital' is deprecated")

EPOCHS = 3


def noise():
    return torch.rand(()).item() + random.random() + np.random.rand()


class Augmented(Dataset):
    loaded = 0

    def __len__(self):
        return 10

    def __getitem__(self, index):
        self.loaded += 1
        return torch.tensor([index, noise()])


class Stream(IterableDataset):
    def __iter__(self):
        return (torch.tensor([index, noise()]) for index in torch.randperm(6).tolist())


def stateful():
    module = pytest.importorskip("torchdata.stateful_dataloader")
    return module.StatefulDataLoader(Augmented(), 2, shuffle=True)


LOADERS = {
    "shuffled": lambda: DataLoader(Augmented(), 2, shuffle=True),
    "own generator": lambda: DataLoader(Augmented(), 3, shuffle=True, generator=torch.Generator().manual_seed(5)),
    "unbatched": lambda: DataLoader(Augmented(), None, sampler=range(4)),
    "iterable": lambda: DataLoader(Stream(), 2),
    "stateful": stateful,
    "list": lambda: list(torch.arange(4)),
}
WITH_WORKERS = {
    "workers": lambda: DataLoader(Augmented(), 2, shuffle=True, num_workers=2),
    "persistent": lambda: DataLoader(Augmented(), 2, shuffle=True, num_workers=2, persistent_workers=True),
    "own generator": lambda: DataLoader(
        Augmented(), 2, shuffle=True, num_workers=2, generator=torch.Generator().manual_seed(5)
    ),
    "iterable": lambda: DataLoader(Stream(), 2, num_workers=2),
}


def seed(number):
    torch.manual_seed(number)
    random.seed(number)
    np.random.seed(number)


def train(loader, first_epoch=0):
    """Yield what each step sees, and "end" after each epoch. Like a model, it draws random numbers in between."""
    for _ in range(first_epoch, EPOCHS):
        batches = iter(loader)
        noise()
        for batch in batches:
            yield batch.tolist(), noise()
        yield "end"


def check_resumes(make, points):
    seed(0)
    expected = list(train(make()))
    seed(0)
    loader, saved, seen = perdure.ResumableLoader(make()), [], []
    for each in train(loader):
        seen.append(each)
        saved.append(pickle.dumps((loader.state_dict(), perdure.RandomState().state_dict())))
    assert seen == expected, "the wrapper changes nothing"
    for point in points or range(len(saved)):
        seed(1)
        loader, (position, generators) = perdure.ResumableLoader(make()), pickle.loads(saved[point])
        loader.load_state_dict(position)
        perdure.RandomState().load_state_dict(generators)
        rest = [*((batch.tolist(), noise()) for batch in loader), "end"] if loader.running else []
        assert [*rest, *train(loader, loader.epoch)] == expected[point + 1 :], point


@pytest.mark.parametrize("kind", LOADERS)
def test_a_resume_at_any_point_continues_exactly(kind):
    check_resumes(LOADERS[kind], ())


@pytest.mark.slow
@pytest.mark.parametrize("kind", WITH_WORKERS)
def test_workers_continue_with_their_random_numbers(kind):
    check_resumes(WITH_WORKERS[kind], (0, 2, 5, 9))


def test_a_map_style_dataset_is_not_loaded_again():
    loader = perdure.ResumableLoader(DataLoader(Augmented(), 1, shuffle=True))
    list(islice(loader, 8))
    fresh = perdure.ResumableLoader(DataLoader(Augmented(), 1, shuffle=True))
    fresh.load_state_dict(loader.state_dict())
    assert len(list(fresh)) == 2
    assert fresh.dataset.loaded == 3


@pytest.mark.parametrize("kind", ["shuffled", "iterable", "stateful"])
def test_a_prefetched_batch_comes_again_with_its_random_numbers(kind):
    seed(0)
    loader = perdure.ResumableLoader(LOADERS[kind](), lookahead=1)
    batches = iter(loader)
    _, prefetched = next(batches), next(batches)
    noise()
    position, generators = loader.state_dict(unused=1), perdure.RandomState().state_dict()
    expected = [prefetched.tolist(), next(batches).tolist(), noise()]
    fresh = perdure.ResumableLoader(LOADERS[kind](), lookahead=1)
    fresh.load_state_dict(position)
    perdure.RandomState().load_state_dict(generators)
    assert [*(batch.tolist() for batch in islice(fresh, 2)), noise()] == expected
    with pytest.raises(ValueError, match="unused=2 is more than the lookahead"):
        fresh.state_dict(unused=2)


def test_cycle_sets_the_epoch_and_another_world_continues_at_the_same_sample():
    def make(world_size):
        return perdure.ResumableLoader(DataLoader(range(12), sampler=DistributedSampler(range(12), world_size, 0)))

    whole = [int(each) for each in islice(make(1).cycle(), 24)]
    assert whole[:12] != whole[12:]
    loader, alone = make(2), make(1)
    list(islice(loader.cycle(), 8))
    alone.load_state_dict(loader.state_dict())
    assert [int(each) for each in islice(alone.cycle(), 8)] == whole[16:]


def test_a_stored_position_still_resumes():
    """The sample has a position and generators after three batches, and the indices of the next seven."""
    sample = Path(__file__).parents[2] / "stored" / "loader-position-1.pickle"
    position, generators, expected = pickle.loads(sample.read_bytes())
    loader = perdure.ResumableLoader(LOADERS["shuffled"]())
    loader.load_state_dict(position)
    perdure.RandomState().load_state_dict(generators)
    assert [batch[:, 0].tolist() for batch in islice(loader.cycle(), 7)] == expected


def test_an_empty_loader_and_an_unwrapped_one_are_refused():
    with pytest.raises(ValueError, match="has no batch"):
        next(perdure.ResumableLoader([]).cycle())
    with pytest.raises(TypeError, match=r"'data' is a DataLoader.*perdure\.ResumableLoader"):
        perdure.exact_state(data=DataLoader(range(3)))
