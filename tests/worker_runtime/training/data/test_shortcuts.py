"""The DataLoader behind a wrapper skips the earlier batches of an epoch, unless the wrapper needs them."""

import mmap
import pickle
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import perdure

from .resuming import noise, seed
from .wrappers import Doubling, Prefetcher, _end_workers  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:This DataLoader will create")]

LENGTH = 24
LOADED = mmap.mmap(-1, LENGTH)
"""A flag for each sample, which the workers share."""


class Samples:
    def __len__(self):
        return LENGTH

    def __getitem__(self, index):
        LOADED[index] = 1
        return torch.tensor([index, noise()])


class Numbering(Prefetcher):
    def __iter__(self):
        return (batch.mul_(number) for number, batch in enumerate(self.source, 1))


class Summing(Prefetcher):
    def __iter__(self):
        total = 0
        for batch in self.source:
            total = total + batch
            yield total


class Counting(Prefetcher):
    total = 0

    def __iter__(self):
        for batch in self.source:
            self.total += int(batch.sum())
            yield batch


class Delaying(Prefetcher):
    def __iter__(self):
        batches = iter(self.source)
        held = list(islice(batches, 2))
        yield from batches
        yield from held


class Strict(Prefetcher):
    def __iter__(self):
        seen = set()
        for batch in self.source:
            assert int(batch[0, 0]) not in seen
            seen.add(int(batch[0, 0]))
            yield batch


def source(kind=DataLoader, workers=2, *, persistent=False):
    return kind(Samples(), shuffle=True, num_workers=workers, persistent_workers=persistent)


SKIPPING = {
    "timm": lambda: Prefetcher(source(persistent=True)),
    "numbering": lambda: Numbering(source(workers=1)),
    "subclass": lambda: source(Doubling),
    "accelerate": lambda: pytest.importorskip("accelerate.data_loader").prepare_data_loader(source()),
    "fabric": lambda: pytest.importorskip("lightning.fabric.wrappers")._FabricDataLoader(source()),
}
LOADING = {
    "summing": lambda: Summing(source(persistent=True)),
    "counting": lambda: Counting(source(workers=1)),
    "delaying": lambda: Delaying(source(workers=1)),
    "strict": lambda: Strict(source(workers=1)),
}


def train(loader, steps):
    def batches():
        while True:
            yield from loader

    return [(batch.tolist(), noise()) for batch in islice(batches(), steps)]


def save(loader):
    return pickle.dumps((loader.state_dict(), perdure.RandomState().state_dict()))


def restore(saved, make):
    position, generators = pickle.loads(saved)
    seed(1)
    loader = perdure.ResumableLoader(make())
    loader.load_state_dict(position)
    perdure.RandomState().load_state_dict(generators)
    return loader


@pytest.mark.parametrize("kind", SKIPPING | LOADING)
def test_each_resume_is_exact_and_skips_only_what_the_wrapper_does_not_need(kind):
    make = (SKIPPING | LOADING)[kind]
    make()  # the import of a framework may draw random numbers
    seed(0)
    expected = train(make(), 2 * LENGTH)
    seed(0)
    loader = perdure.ResumableLoader(make())
    seen = []
    for steps in (15, 1, LENGTH + 5):
        seen += train(loader, steps)
        saved = save(loader)
        loader.close()
        loader = restore(saved, make)
    LOADED[:] = bytes(LENGTH)
    assert seen + train(loader, 3) == expected
    assert (sum(LOADED[:]) < LENGTH // 2) == (kind in SKIPPING)


def test_a_wrapper_with_a_collective_has_no_shortcut(request):
    class Broadcasting(Prefetcher):
        def __iter__(self):
            dist.broadcast(torch.zeros(1), 0)
            return iter(self.source)

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    request.addfinalizer(dist.destroy_process_group)
    for wrapper in (Prefetcher, Broadcasting):
        loader = perdure.ResumableLoader(wrapper(source(workers=1)))
        train(loader, 10)
        (position,) = loader.state_dict()["position"]
        assert bool(position["shortcut"]) == (wrapper is Prefetcher)


class Passing(Prefetcher):
    def __iter__(self):
        return iter(self.source)


class Drawing:
    def __iter__(self):
        return ([index] * int(torch.randint(1, 3, ())) for index in range(LENGTH))


@pytest.mark.parametrize(
    "options",
    [{"batch_sampler": Drawing()}, {"collate_fn": lambda samples: SimpleNamespace(samples=samples)}],
    ids=["sampler that draws", "opaque batches"],
)
def test_there_is_no_shortcut_that_could_pass_its_check_by_chance(options):
    loader = perdure.ResumableLoader(Passing(DataLoader(range(LENGTH), num_workers=1, **options)))
    for _ in islice(loader, 10):
        (position,) = loader.state_dict()["position"]
        assert not position["shortcut"]


def test_a_stored_shortcut_resumes():
    stored = Path(__file__).parents[3] / "stored" / "loader-position-4-shortcut.pickle"
    saved, rest = pickle.loads(stored.read_bytes())
    LOADED[:] = bytes(LENGTH)
    assert train(restore(saved, SKIPPING["numbering"]), len(rest)) == rest
    assert sum(LOADED[:]) < LENGTH // 2
