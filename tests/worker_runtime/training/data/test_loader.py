"""`ResumableLoader`: after a restore at any batch, data and random numbers are those of the unwrapped loader."""

import gc
import multiprocessing
import pickle
import random
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    WeightedRandomSampler,
    random_split,
)

import perdure
from perdure.worker_runtime.training.data import replay

from ....suites import in_release
from .resuming import Augmented, Buckets, Stream, check_resumes, noise, seed

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:'set_vital' is deprecated")


class Buffered(IterableDataset):
    def __init__(self, samples=12):
        self.samples = samples

    def __iter__(self):
        buffer = []
        for sample in range(self.samples):
            buffer.append(sample)
            if len(buffer) == 5:
                yield buffer.pop(int(noise() * 100) % 5)
        yield from buffer


class Counting(IterableDataset):
    """Counts its epochs itself, and has its own generator."""

    def __init__(self):
        self.passes, self.rng = 0, random.Random(3)

    def __iter__(self):
        self.passes += 1
        for index in range(5):
            yield torch.tensor([index, self.passes, self.rng.random(), noise()])


class Cursor(IterableDataset):
    def __init__(self):
        self.at = 0

    def __iter__(self):
        while self.at % 7 < 6:
            self.at += 1
            yield torch.tensor([self.at, noise()])
        self.at += 1

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


class OwnNoise(Augmented):
    def __init__(self):
        self.rng = np.random.default_rng(1)

    def __getitem__(self, index):
        return torch.tensor([index, self.rng.random()])


def stateful(*args, **options):
    return pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader(*args, **options)


def weighted(**options):
    return WeightedRandomSampler(torch.arange(10.0), 8, **options)


LOADERS = {
    "shuffled": lambda: DataLoader(Augmented(), 2, shuffle=True),
    "own generator": lambda: DataLoader(Augmented(), 3, shuffle=True, generator=torch.Generator().manual_seed(5)),
    "unbatched": lambda: DataLoader(Augmented(), None, sampler=range(4)),
    "iterable": lambda: DataLoader(Stream(), 2),
    "stateful": lambda: stateful(Augmented(), 2, shuffle=True),
    "stateful weighted": lambda: stateful(Augmented(), 2, sampler=weighted()),
    "stateful buffer": lambda: stateful(Buffered(), 2),
    "stateful cursor": lambda: stateful(Cursor(), 2),
    "buffer": lambda: DataLoader(Buffered(), 2),
    "counting": Counting,
    "own noise": lambda: DataLoader(OwnNoise(), 2),
    "weighted": lambda: DataLoader(Augmented(), 2, sampler=weighted()),
    "weighted by own generator": lambda: DataLoader(Augmented(), 2, sampler=weighted(generator=torch.Generator())),
    "buckets": lambda: DataLoader(Augmented(), batch_sampler=Buckets()),
    "generator": lambda: map(torch.tensor, Buffered()),
    "list": lambda: list(torch.arange(4)),
}
WITH_WORKERS = {
    "workers": lambda: DataLoader(Augmented(), 2, shuffle=True, num_workers=2),
    "persistent": lambda: DataLoader(Augmented(), 2, shuffle=True, num_workers=2, persistent_workers=True),
    "own generator": lambda: DataLoader(
        Augmented(), 2, shuffle=True, num_workers=2, generator=torch.Generator().manual_seed(5)
    ),
    "iterable": lambda: DataLoader(Stream(), 2, num_workers=2),
    "buckets": lambda: DataLoader(OwnNoise(), batch_sampler=Buckets(), num_workers=2, persistent_workers=True),
    "persistent stream": lambda: DataLoader(Counting(), 2, num_workers=2, persistent_workers=True),
    "stateful": lambda: stateful(Augmented(), 2, shuffle=True, num_workers=2, persistent_workers=True),
    "stateful cursor": lambda: stateful(Cursor(), 3, num_workers=2, persistent_workers=True),
}


@pytest.mark.parametrize("kind", LOADERS)
def test_a_resume_at_any_point_continues_exactly(kind):
    check_resumes(LOADERS[kind], ())


@pytest.mark.slow
@pytest.mark.parametrize("points", [(2, 9), in_release((0, 5))], ids=str)
@pytest.mark.parametrize("kind", [in_release(kind) if kind == "own generator" else kind for kind in WITH_WORKERS])
def test_workers_continue_with_their_random_numbers(kind, points):
    check_resumes(WITH_WORKERS[kind], points)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [*WITH_WORKERS.values(), lambda: stateful(Augmented(), 2, num_workers=2)],
    ids=[*WITH_WORKERS, "stateful without persistent workers"],
)
def test_workers_end_with_their_loader_without_a_garbage_collection(make, request):
    """A collection waits 5 s for each worker, at a random point of the training."""
    request.addfinalizer(gc.enable)
    gc.disable()
    earlier = set(multiprocessing.active_children())
    loader, resumed = perdure.ResumableLoader(make()), perdure.ResumableLoader(make())
    next(iter(loader))
    resumed.load_state_dict(loader.state_dict())
    next(iter(resumed))
    assert set(multiprocessing.active_children()) - earlier
    del loader, resumed
    assert set(multiprocessing.active_children()) <= earlier


def test_a_map_style_dataset_is_not_loaded_again():
    loader = perdure.ResumableLoader(DataLoader(Augmented(), 1, shuffle=True))
    list(islice(loader, 8))
    fresh = perdure.ResumableLoader(DataLoader(Augmented(), 1, shuffle=True))
    fresh.load_state_dict(loader.state_dict())
    assert len(list(fresh)) == 2
    assert fresh.dataset.loaded == 2


@pytest.mark.parametrize("kind", ["shuffled", "iterable", "stateful", "buffer", "buckets", "stateful cursor"])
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
    sample = Path(__file__).parents[3] / "stored" / "loader-position-1.pickle"
    position, generators, expected = pickle.loads(sample.read_bytes())
    loader = perdure.ResumableLoader(LOADERS["shuffled"]())
    loader.load_state_dict(position)
    perdure.RandomState().load_state_dict(generators)
    assert [batch[:, 0].tolist() for batch in islice(loader.cycle(), 7)] == expected


@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("kind", ["buckets", "buffer"])
def test_a_stored_position_passes_its_checks(kind, version):
    sample = Path(__file__).parents[3] / "stored" / f"loader-position-{version}.pickle"
    position, generators, expected = pickle.loads(sample.read_bytes())[kind]
    loader = perdure.ResumableLoader(LOADERS[kind]())
    loader.load_state_dict(position)
    perdure.RandomState().load_state_dict(generators)
    assert [batch.long().tolist() for batch in islice(loader.cycle(), 7)] == expected


def test_an_empty_loader_and_an_unwrapped_one_are_refused():
    with pytest.raises(ValueError, match="has no batch"):
        next(perdure.ResumableLoader([]).cycle())
    with pytest.raises(TypeError, match=r"'data' is a DataLoader.*perdure\.ResumableLoader"):
        perdure.exact_state(data=DataLoader(range(3)))


def restarted(loader, make, **options):
    """Return a new loader at the position of `loader`."""
    position, generators = pickle.loads(pickle.dumps((loader.state_dict(), perdure.RandomState().state_dict())))
    seed(1)
    fresh = perdure.ResumableLoader(make(), **options)
    fresh.load_state_dict(position)
    perdure.RandomState().load_state_dict(generators)
    return fresh


def steps(make, count, *, restarts, peeks=False, prefetches=False):
    """Return what `count` steps see, optionally with a restart after each of them."""
    seed(0)
    loader, seen, batches = perdure.ResumableLoader(make(), prefetches=prefetches), [], None
    for _ in range(count):
        if batches is None:
            batches = loader.cycle()
            held = [next(batches)] if prefetches else []
        held.append(next(batches))
        seen.append((held.pop(0).tolist(), peeks and loader.has_next(), loader.epoch, noise()))
        if restarts:
            loader, batches = restarted(loader, make, prefetches=prefetches), None
    return seen


@pytest.mark.parametrize("habit", ["peeks", "prefetches", None])
@pytest.mark.parametrize("kind", LOADERS)
def test_a_restart_after_every_step_changes_nothing(kind, habit):
    options = {habit: True} if habit else {}
    assert steps(LOADERS[kind], 10, restarts=True, **options) == steps(LOADERS[kind], 10, restarts=False, **options)


def test_the_position_of_a_long_shuffled_stream_is_bounded_and_exact(monkeypatch):
    def make():
        return DataLoader(Buffered(100), 2)

    monkeypatch.setattr(replay, "STATES", 8)
    logged = []
    monkeypatch.setattr(replay, "log_once", lambda text, level: logged.append(text))
    replay._log_separate_stream.cache_clear()
    assert steps(make, 12, restarts=True) == steps(make, 12, restarts=False)
    seed(0)
    plain = [(batch.tolist(), False, 0, noise()) for batch in islice(make(), 3)]
    assert steps(make, 3, restarts=False) == plain, "up to the limit, with three generators for each batch"
    loader = perdure.ResumableLoader(make())
    sizes = [(noise(), len(pickle.dumps(loader.state_dict())))[1] for _ in loader]
    assert sizes[-1] < sizes[10] + 100
    assert sum("generator 'torch'" in text for text in logged) == 1


def test_a_generator_continues_across_epochs_that_take_a_part_of_it():
    loader = perdure.ResumableLoader(iter(range(20)))
    assert [list(islice(loader, 3)) for _ in range(2)] == [[0, 1, 2], [3, 4, 5]]
    assert next(iter(restarted(loader, lambda: iter(range(20))))) == 6
    loader.end_epoch()
    assert next(iter(restarted(loader, lambda: iter(range(20))))) == 6


CHANGED = {
    "has 31 instead of 30 samples": lambda n: DataLoader(range(30 + n), 4, shuffle=True),
    "holds other samples": lambda n: DataLoader(random_split(range(40), [30, 10])[0], 4),
    "first 2 batches of epoch 0 are not those": lambda n: (torch.tensor(each + n) for each in range(9)),
    "are not those": lambda n: DataLoader(range(30), 4, sampler=DistributedSampler(range(30), 2, 0, seed=n)),
}


@pytest.mark.parametrize("message", CHANGED)
def test_other_data_is_refused(message):
    seed(0)
    loader = perdure.ResumableLoader(CHANGED[message](0))
    list(islice(loader, 2))
    with pytest.raises(perdure.StateMismatch, match=f"{message}.*inexact_data=allow"):
        iter(restarted(loader, lambda: CHANGED[message](1)))


def test_a_dataset_may_grow_between_epochs():
    loader = perdure.ResumableLoader(DataLoader(range(4)))
    list(loader)
    grown = restarted(loader, lambda: DataLoader(range(6)))
    assert (grown.epoch, len(list(grown))) == (1, 6)


@pytest.mark.parametrize("inner", [list, lambda loader: next(iter(loader))], ids=["pass", "sample"])
@pytest.mark.parametrize("kind", ["shuffled", "buffer", "stateful"])
def test_an_iteration_inside_the_loop_keeps_the_outer_epoch(kind, inner):
    def run(loader, count=20):
        seen = []
        for batch in islice(loader, count):
            seen.append(batch.tolist())
            inner(loader)
        return seen

    seed(0)
    expected = run(LOADERS[kind]())
    seed(0)
    loader = perdure.ResumableLoader(LOADERS[kind]())
    first = run(loader, 3)
    assert first + run(restarted(loader, LOADERS[kind])) == expected


def test_two_iterators_are_independent_and_a_forgotten_one_holds_no_epoch_back():
    loader = perdure.ResumableLoader(range(3))
    assert list(zip(loader, loader, strict=True)) == [(0, 0), (1, 1), (2, 2)]
    loader = perdure.ResumableLoader(range(3))
    next(forgotten := iter(loader))
    assert (list(loader), loader.running, loader.epoch, next(forgotten)) == ([0, 1, 2], False, 2, 1)


@pytest.mark.parametrize("estimate", [3, 20])
def test_has_next_does_not_trust_a_custom_samplers_length(estimate):
    sampler = type("Packing", (Buckets,), {"__len__": lambda self: estimate})()
    loader = perdure.ResumableLoader(DataLoader(Augmented(), batch_sampler=sampler))
    assert [loader.has_next() for _ in loader] == [True] * 7 + [False]


def shuffled_stream():
    datasets = pytest.importorskip("datasets")
    stream = datasets.Dataset.from_dict({"id": list(range(12))}).to_iterable_dataset()
    return stream.shuffle(seed=0, buffer_size=6).map(dict)


@pytest.mark.slow
@pytest.mark.parametrize("make", [shuffled_stream, lambda: stateful(shuffled_stream(), collate_fn=next_of)])
def test_a_stream_whose_state_lacks_its_shuffle_buffer_is_read_again(make):
    loader = perdure.ResumableLoader(make())
    batches = iter(loader)
    taken = list(islice(batches, 4))
    assert [*taken, *restarted(loader, make)] == list(make())


def next_of(samples):
    return samples[0]


@pytest.mark.slow
@pytest.mark.parametrize("is_persistent", [True, in_release(False)])
def test_a_pass_over_a_wrapped_stateful_loader_leaves_its_wrapper_alone(is_persistent):
    def make():
        return stateful(Cursor(), 3, num_workers=1, persistent_workers=is_persistent)

    inner = make()
    loader = perdure.ResumableLoader(inner)
    batches = iter(loader)
    next(batches)
    assert [len(batch) for batch in inner] == [len(batch) for batch in make()]
    assert [batch.tolist() for batch in restarted(loader, make)] == [batch.tolist() for batch in batches]
