"""The random generators that a script has not passed to its loop."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from perdure.checkpoint_io.state.objects.graph import Graph
from perdure.worker_runtime.training.own_variables.generators import OwnGenerators
from perdure.worker_runtime.training.own_variables.holdings import PassedState

from ..loop.runs import Run, build, update


class Seen:
    """The drawn numbers of all rounds."""

    def __init__(self):
        self.numbers = ()

    def add(self, *numbers):
        self.numbers += numbers

    def state_dict(self):
        return {"numbers": self.numbers}

    def load_state_dict(self, state):
        self.numbers = state["numbers"]


def each_kind(round):
    noise, order, old, plain = torch.Generator(), np.random.default_rng(1), np.random.RandomState(2), random.Random(3)
    alias = order
    seen = Seen()
    for _ in round.steps(4, seen=seen):
        seen.add(torch.rand((), generator=noise).item(), order.random(), alias.random(), old.randn(), plain.gauss())
    return seen.numbers


class Trainer:
    """Draws before, in and after its batch loop."""

    def __init__(self, round):
        self.model, self.optimizer, self.loader = build()
        self.generator = torch.Generator().manual_seed(1)
        self.seen = Seen()
        self.fit(round)

    def draw(self):
        self.seen.add(torch.rand((), generator=self.generator).item())
        return self.seen.numbers[-1]

    def fit(self, round):
        passed = {"model": self.model, "optimizer": self.optimizer, "seen": self.seen}
        for _, loader in round.epochs(2, loader=self.loader, **passed):
            drawn = [self.draw()]
            for batch in loader:
                update(self.model, self.optimizer, batch * drawn[0] + self.draw())
            self.draw()


def in_a_class(round):
    trainer = Trainer(round)
    return trainer.seen.numbers, trainer.model[0].weight.tolist()


def read_all(round, loader):
    """Looks ahead in each step."""
    seen = Seen()
    loop = round.steps(4, loader=loader, seen=seen)
    for _, batch in loop:
        seen.add(float(batch), loop.ends_epoch)
    return seen.numbers


source = np.random.default_rng(0)


def seed_source():
    source.bit_generator.state = np.random.default_rng(0).bit_generator.state


class Stream(IterableDataset):
    def __iter__(self):
        while True:
            yield source.random()


class SeekingStream:
    def __iter__(self):
        return iter(Stream())

    def state_dict(self):
        return source.bit_generator.state

    def load_state_dict(self, state):
        source.bit_generator.state = state


def by_a_stream(round):
    seed_source()
    return read_all(round, DataLoader(Stream()))


def by_a_stream_with_a_state(round):
    seed_source()
    return read_all(round, SeekingStream())


def by_a_generator_function(round):
    seed_source()
    return read_all(round, iter(Stream()))


class Order:
    def __iter__(self):
        for _ in range(9):
            yield int(source.integers(1000))


def by_a_sampler(round):
    seed_source()
    return read_all(round, DataLoader(range(1000), sampler=Order()))


def by_a_loader_that_holds_it(round):
    order = torch.Generator().manual_seed(1)
    seen = Seen()
    for _, batch in round.steps(7, loader=DataLoader(range(3), shuffle=True, generator=order), seen=seen):
        seen.add(batch.item())
    return seen.numbers


def beside_a_stream(round):
    seed_source()
    noise = random.Random(1)
    seen = Seen()
    for _, batch in round.steps(4, loader=DataLoader(Stream()), seen=seen):
        seen.add(batch.item(), noise.random())
    return seen.numbers


def torchs_global_one(round):
    generator = torch.manual_seed(1)
    seen = Seen()
    for _, batch in round.steps(7, loader=DataLoader(range(3), shuffle=True), seen=seen):
        seen.add(batch.item(), torch.rand((), generator=generator).item())
    return seen.numbers


BY_THE_DATA = [by_a_stream, by_a_stream_with_a_state, by_a_generator_function, by_a_sampler, by_a_loader_that_holds_it]


@pytest.mark.parametrize("train", [each_kind, in_a_class, beside_a_stream, torchs_global_one, *BY_THE_DATA])
def test_two_resumes_from_any_boundary_draw_the_same_numbers(train):
    first = Run(train)
    for step in first.saved:
        second = Run(train, {step: first.saved[step]}, step)
        assert second.result == first.result
        if step + 1 in second.saved:
            assert Run(train, second.saved, step + 1).result == first.result


def test_an_unused_generator_and_one_of_another_kind_come_from_the_new_job():
    def train(round, seed, kind):
        unused, used = random.Random(seed), kind(seed)
        for _ in round.steps(2):
            used.random()
        return unused.random(), used.random()

    first = Run(lambda round: train(round, 1, random.Random))
    second = Run(lambda round: train(round, 2, np.random.default_rng), first.saved, 2)
    assert second.result == (random.Random(2).random(), np.random.default_rng(2).random())


def test_a_new_rank_continues_only_the_streams_that_the_ranks_share():
    def set_up(rank):
        values = {("shared",): random.Random(7), ("own",): random.Random(rank)}
        return values, OwnGenerators(values, PassedState(Graph({})))

    old, saving = set_up(0)
    for generator in old.values():
        generator.random()
    saving.read(old)
    new, restoring = set_up(1)
    restoring.begin_restore()
    restoring.write(saving.present, is_new_rank=True)
    assert new["shared",].random() == old["shared",].random()
    assert new["own",].random() == random.Random(1).random()
