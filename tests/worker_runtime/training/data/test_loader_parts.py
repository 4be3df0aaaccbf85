"""A loader's generators and counters are found by what holds them, whatever the attributes are called."""

import logging
import multiprocessing
import pickle
import random
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset

import perdure
from perdure.worker_runtime.training.data.loader_parts import LoaderParts
from perdure.worker_runtime.training.state.changes import Changes
from perdure.worker_runtime.training.walk.worker_copies import WorkerCopy

from .resuming import Augmented, Stream, check_resumes


class Noise:
    def __init__(self):
        self.source = random.Random(1)

    def collate(self, samples):
        return torch.stack(samples) + self.source.random()


class LazyNoise(Noise):
    def __init__(self):
        self.source = None

    def collate(self, samples):
        self.source = self.source or random.Random(1)
        return super().collate(samples)


class Counting:
    def __init__(self):
        self.count = multiprocessing.Value("i", -1)

    def __call__(self, samples):
        with self.count.get_lock():
            self.count.value += 1
            return torch.stack(samples) + self.count.value


class Holding(SimpleNamespace, Dataset):
    def __len__(self):
        return 2

    def __getitem__(self, index):
        return self.shared.value


COLLATORS = {
    "method": lambda: Noise().collate,
    "lazy": lambda: LazyNoise().collate,
    "containers": lambda: partial(lambda held, samples: held["a"][0].collate(samples), {"a": [Noise()]}),
    "shared count": Counting,
}


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("dataset", [Augmented, Stream])
@pytest.mark.parametrize("kind", COLLATORS)
def test_a_collator_continues_exactly(kind, dataset, workers):
    check_resumes(lambda: DataLoader(dataset(), 2, collate_fn=COLLATORS[kind](), num_workers=workers), (4, 5, 7))


@pytest.mark.slow
def test_a_worker_does_not_restore_a_shared_value_that_the_rank_sets():
    state = None
    for epoch in (1, 2):
        dataset = Holding(shared=multiprocessing.Value("i", 0))
        loader = perdure.ResumableLoader(DataLoader(dataset, None, num_workers=1, persistent_workers=True))
        if state:
            loader.load_state_dict(state)
        dataset.shared.value = epoch
        assert list(loader) == [epoch, epoch]
        state = loader.state_dict()
        loader.close()


def test_models_trainers_loggers_and_samples_are_not_searched():
    model, logger = torch.nn.Linear(1, 1), logging.Logger("data")
    model.noise = logger.noise = Noise()
    trainer = SimpleNamespace(model=model, noise=Noise())
    dataset = Holding(a=model, b=logger, c=trainer, d=[Noise()] * 10**6, e=Noise())
    assert list(LoaderParts(dataset).generators()) == ["Holding/e.source"]


def test_a_position_of_an_earlier_release_keeps_its_meaning():
    dataset = Holding(noise=Noise(), augment=Noise(), transforms=[Noise()], more={"epoch": 0, "a": Subset([1], [0])})
    parts = LoaderParts(dataset)
    assert parts.name_of(dataset.augment.source) == "Noise.source"
    assert parts.name_of(dataset.transforms[0].source) == "Noise#2.source"
    assert parts.selection() == (0, 0)
    dataset.more["epoch"] = 3
    parts.set_counters({})
    assert dataset.more["epoch"] == 3
    with parts.using({"Noise.source": random.getstate()}):
        replayed = dataset.noise.source.random()
    assert dataset.noise.source.random() != replayed


@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_only_the_data_of_a_data_module_becomes_outdated_in_workers(package):
    data = Noise()
    data.trainer = type("Trainer", (), {"__module__": f"{package}.trainer.trainer"})()
    data.model = torch.nn.Linear(1, 1)
    data.progress = type("Progress", (), {})()
    Changes({}, local={type(data.progress): None})
    copied = WorkerCopy()
    copied.take({"collate_fn": data.collate})
    data.trainer.step = data.progress.step = data.model.step = data.step = 1
    assert [owner for owner, *_ in copied.outdated_slots(lambda value: True)] == [data]


def test_a_resume_keeps_an_option_that_is_called_epoch():
    def build(epochs):
        dataset = Holding(shared=SimpleNamespace(value=0), args=SimpleNamespace(epoch=epochs))
        return perdure.ResumableLoader(DataLoader(dataset))

    first, longer = build(1), build(5)
    list(first)
    longer.load_state_dict(first.state_dict())
    list(longer)
    assert longer.dataset.args.epoch == 5


@pytest.mark.parametrize("unset_options", [0, 50])
def test_a_sampler_is_watched_with_the_first_few_generators(unset_options):
    options = {f"option{number}": None for number in range(unset_options)}
    dataset = Holding(**options, rng=random.Random(), transforms=[Noise() for _ in range(100)])
    watched = LoaderParts(dataset).for_sampling([]).generators()
    assert "Holding.rng" in watched
    assert len(watched) <= 8


def test_a_generator_that_many_transforms_share_is_reported_once():
    shared = random.Random()
    dataset = Holding(pipeline=[SimpleNamespace(source=shared) for _ in range(50)])
    states = LoaderParts(dataset).generators()
    assert len(states) == 50
    assert len(pickle.dumps(states)) < 2 * len(pickle.dumps(shared))
