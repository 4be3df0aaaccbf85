"""DataLoaders behind a wrapper, and those that a script does not pass, continue as if there had been no restart."""

import gc
import multiprocessing
import pickle
from itertools import chain, count, islice
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

import perdure
from perdure.worker_runtime.training.data.histories import LoaderHistories
from perdure.worker_runtime.training.data.replay import STATES

from .resuming import Augmented, Buckets, check_resumes, noise, seed
from .wrappers import Doubling, Prefetcher
from .wrappers import _end_workers as _end_workers

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:This DataLoader will create")]

STORED = Path(__file__).parents[3] / "stored"


def persistent(kind=DataLoader, workers=1):
    return kind(Augmented(), 2, shuffle=True, num_workers=workers, persistent_workers=True)


def in_closure():
    loader = persistent()

    class Hiding:
        def __iter__(self):
            return iter(loader)

    return Hiding()


class Shortened(Prefetcher):
    def __iter__(self):
        return islice(self.source, 3)


class Rebuilding:
    def __iter__(self):
        self.loader = persistent()
        return iter(self.loader)


WRAPPERS = {
    "prefetcher": lambda: Prefetcher(persistent(workers=2)),
    "subclass": lambda: persistent(Doubling),
    "left early": lambda: Shortened(persistent(workers=2)),
    "closure": in_closure,
    "rebuilding": Rebuilding,
    "sampler that draws at once": lambda: Prefetcher(
        DataLoader(Augmented(), batch_sampler=Buckets(), num_workers=1, persistent_workers=True)
    ),
    "accelerate": lambda: pytest.importorskip("accelerate.data_loader").prepare_data_loader(persistent()),
    "fabric": lambda: pytest.importorskip("lightning.fabric.wrappers")._FabricDataLoader(persistent()),
}


@pytest.mark.parametrize("kind", WRAPPERS)
def test_persistent_workers_continue_behind_a_wrapper(kind):
    WRAPPERS[kind]()  # the import of a framework may draw random numbers
    check_resumes(WRAPPERS[kind], (2, 5, 10))


READERS = {
    "lazy": lambda first, second: (batch for loader in [first] for batch in loader),
    "eager": lambda first, second: iter(first),
    "chained": chain,
    "generator": lambda first, second: (batch for _ in count() for batch in first),
}


@pytest.mark.parametrize("kind", READERS)
def test_a_hidden_loader_may_share_its_generator_with_a_validation(kind):
    def build():
        shared = torch.Generator().manual_seed(0)
        first, second, validation = (DataLoader(range(size), 3, shuffle=True, generator=shared) for size in (9, 6, 5))

        class Hiding:
            def __iter__(self):
                return READERS[kind](first, second)

        if kind == "generator":
            return (batch for wrapper in [Hiding()] for batch in wrapper), validation
        return Hiding(), validation

    def train(loader, validation):
        while True:
            for batch in loader:
                yield batch.tolist(), torch.cat(list(validation)).tolist()

    def resume(saved):
        wrapper, validation = build()
        loader = perdure.ResumableLoader(wrapper)
        if saved is not None:
            position, generator = pickle.loads(saved)
            loader.load_state_dict(position)
            validation.generator.set_state(generator)
        for seen in train(loader, validation):
            yield seen, pickle.dumps((loader.state_dict(), validation.generator.get_state()))

    expected = list(islice(train(*build()), 12))
    saved = None
    for done in range(len(expected)):
        rest = list(islice(resume(saved), len(expected) - done))
        assert [seen for seen, _ in rest] == expected[done:]
        _, saved = rest[0]


def test_a_hidden_loader_keeps_its_order_beyond_the_bound_of_the_records():
    def train(wrap):
        shared = torch.Generator().manual_seed(0)
        loader = DataLoader(range(5), 5, shuffle=True, generator=shared)

        class Hiding:
            def __iter__(self):
                return (batch for _ in range(2 * STATES) for batch in loader)

        return [(batch.tolist(), torch.rand((), generator=shared)) for batch in wrap(Hiding())]

    assert train(perdure.ResumableLoader) == train(iter)


def validate(loader):
    """Return the batches, and the random number that the training would draw after them."""
    seed(3)
    return [batch.tolist() for batch in loader], noise()


def test_loaders_that_look_alike_keep_their_own_histories_through_two_restarts():
    def build():
        return persistent(), persistent(), DataLoader(Augmented(), 2, shuffle=True, generator=torch.Generator())

    unused, *used = build()
    for loader in used:
        validate(loader)
    expected = [validate(loader) for loader in (unused, *used)]
    unused, *used = build()
    histories = LoaderHistories()
    with histories.following():
        for loader in used:
            validate(loader)
    for _ in range(2):
        record = histories.record()
        loaders = build()
        persistent()  # a temporary one
        histories = LoaderHistories()
        histories.restore(record)
    with histories.following():
        assert [validate(loader) for loader in loaders] == expected


def test_a_loader_that_each_epoch_builds_inherits_nothing():
    histories = LoaderHistories()
    with histories.following():
        loader = persistent()
        expected = validate(loader)
    resumed = LoaderHistories()
    resumed.restore(histories.record())
    with resumed.following():
        assert validate(persistent()) == expected


def test_a_script_may_shut_down_restored_workers_that_have_not_started():
    saved, restored = persistent(), persistent()
    histories = LoaderHistories(saved)
    with histories.following():
        validate(saved)
    LoaderHistories(restored).restore(histories.record())
    restored._iterator._shutdown_workers()
    assert validate(restored) == validate(saved)


def test_an_unread_loader_can_be_pickled():
    loader = pickle.loads(pickle.dumps(perdure.ResumableLoader(DataLoader(range(3), collate_fn=sum))))
    assert list(loader) == [0, 1, 2]


def test_workers_end_when_the_script_drops_their_loader(request):
    request.addfinalizer(gc.enable)
    gc.disable()
    earlier = set(multiprocessing.active_children())
    loader = persistent()
    with LoaderHistories().following():
        validate(loader)
        del loader
        assert set(multiprocessing.active_children()) <= earlier


@pytest.mark.parametrize("name", ["loader-position-3-wrapper", "loader-position-4"])
def test_a_wrappers_stored_position_resumes(name):
    position, generators, rest = pickle.loads((STORED / f"{name}.pickle").read_bytes())
    loader = perdure.ResumableLoader(Prefetcher(persistent()))
    loader.load_state_dict(position)
    perdure.RandomState().load_state_dict(generators)
    assert [batch.tolist() for batch in loader] == rest
