"""Datasets and wrappers that the tests of loader workers share."""

import pytest
from torch.utils.data import DataLoader

from perdure.worker_runtime.rank.reuse.data_loaders import BUILT
from perdure.worker_runtime.training.data.histories import patch_dataloader

from .resuming import noise


class Prefetcher:
    """Is one batch ahead, and draws random numbers for each."""

    def __init__(self, source):
        self.source = source

    def __iter__(self):
        batches = (batch + noise() for batch in self.source)
        held = next(batches)
        for batch in batches:
            yield held
            held = batch
        yield held


class Doubling(DataLoader):
    def __iter__(self):
        return (2 * batch for batch in super().__iter__())


@pytest.fixture(autouse=True)
def _end_workers():
    patch_dataloader()
    yield
    for loader in list(BUILT.values()):
        loader._iterator = None
