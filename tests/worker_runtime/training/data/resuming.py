"""Datasets and samplers, and a check that a loader resumes exactly."""

import pickle
import random

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset

import perdure
from perdure.checkpoint_io.state.values import as_data, dump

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


class Buckets:
    """A batch sampler that shuffles in place, and draws again for each batch."""

    def __init__(self):
        self.buckets = [[n, n + 1, n + 2] for n in range(8)]

    def __iter__(self):
        random.shuffle(self.buckets)
        return (random.sample(bucket, 2) for bucket in self.buckets)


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
    assert as_data(dump(pickle.loads(saved[1]))[0]), "a position is plain data, which any user may restore"
    for point in points or range(len(saved)):
        seed(1)
        loader, (position, generators) = perdure.ResumableLoader(make()), pickle.loads(saved[point])
        loader.load_state_dict(position)
        perdure.RandomState().load_state_dict(generators)
        rest = [*((batch.tolist(), noise()) for batch in loader), "end"] if loader.running else []
        assert [*rest, *train(loader, loader.epoch)] == expected[point + 1 :], point
