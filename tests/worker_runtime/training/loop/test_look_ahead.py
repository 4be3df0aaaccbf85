"""A batch that a loop has loaded before a save advances the state only once."""

import copy
import pickle
import random
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from .runs import Run, build, update, weights

SAMPLES = torch.arange(24.0).view(8, 3) / 24


class Collator:
    def __init__(self):
        self.count, self.scale, self.seen, self.sizes, self.random = 0, 1, {}, [], random.Random(0)

    def __call__(self, samples):
        self.count += 1
        self.seen[self.count % 3] = self.seen.get(self.count % 3, 0) + 1
        self.sizes.append(len(samples))
        return torch.stack(samples) * self.scale + self.count * self.random.random()

    def state_dict(self):
        return {"count": self.count, "seen": self.seen, "sizes": self.sizes}

    def load_state_dict(self, state):
        vars(self).update(copy.deepcopy(state))


class Packing:
    def __init__(self, estimate):
        self.estimate = estimate

    def __len__(self):
        return self.estimate

    def __iter__(self):
        yield from torch.randperm(8).view(4, 2).tolist()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


class Seeking:
    def __init__(self, collate):
        self.collate, self.offset = collate, 0

    def __iter__(self):
        while self.offset < 8:
            self.offset += 2
            yield self.collate(list(SAMPLES[self.offset - 2 : self.offset]))
        self.offset = 0

    def state_dict(self):
        return {"offset": self.offset}

    def load_state_dict(self, state):
        self.offset = state["offset"]


LOADERS = {
    "low estimate": lambda collate: DataLoader(SAMPLES, batch_sampler=Packing(2), collate_fn=collate),
    "high estimate": lambda collate: DataLoader(SAMPLES, batch_sampler=Packing(6), collate_fn=collate),
    "stream": lambda collate: DataLoader(Stream(), 2, collate_fn=collate),
    "own state": Seeking,
}


def with_epochs(round, model, optimizer, loader, collator):
    for _, batches in round.epochs(2, model=model, optimizer=optimizer, loader=loader, collator=collator):
        for batch in batches:
            update(model, optimizer, batch)


def with_steps(round, model, optimizer, loader, collator):
    loop = round.steps(epochs=2, model=model, optimizer=optimizer, loader=loader, collator=collator)
    for step, batch in loop:
        update(model, optimizer, batch)
        assert loop.ends_epoch == (step % 4 == 0)
        if step == 6:
            collator.scale = 2


@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.parametrize("loop", [with_epochs, with_steps])
def test_a_collator_counts_each_batch_once(loop, kind):
    def train(round):
        model, optimizer, _ = build()
        collator = Collator()
        loop(round, model, optimizer, LOADERS[kind](collator), collator)
        return collator.state_dict(), weights(model)

    first = Run(train)
    assert first.last == [8]
    assert first.result[0]["count"] == 8
    for step in range(1, 8):
        assert Run(train, first.saved, step).result == first.result, step


def in_pairs(round):
    model, optimizer, _ = build()
    collator = Collator()
    loader = DataLoader(SAMPLES, batch_sampler=Packing(4), collate_fn=collator)
    loop = round.epochs(1, model=model, optimizer=optimizer, loader=loader, collator=collator)
    for _, batches in loop:
        for number, batch in enumerate(batches):
            if number % 2:
                update(model, optimizer, batch)
    return loop.step, collator.count


def test_a_stored_look_ahead_and_lead_resume():
    saved = Run(in_pairs).saved
    saved[1] |= pickle.loads((Path(__file__).parents[3] / "stored" / "look-ahead-1.pickle").read_bytes())
    assert Run(in_pairs, saved, 1).result == (2, 4)
