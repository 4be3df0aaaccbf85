"""A StatefulDataLoader inside Fabric's wrapper also resumes exactly where its own state does not suffice."""

import copy
import random

import pytest
import torch

import perdure
from perdure.worker_runtime.training.data import lazy_loaders

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*set_vital"),
]


class OwnGenerator:
    def __init__(self):
        self.random = random.Random(0)

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return index + self.random.random()


class LateDraws:
    """No prefetching reaches the first draw before the trainer has its first batch."""

    def __len__(self):
        return 8

    def __getitem__(self, index):
        if index < 4:
            return index
        return index + random.random()


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return map(LateDraws().__getitem__, range(8))

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


def in_fabric(dataset=range(8), **options):
    kind = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    wrapper = pytest.importorskip("lightning.fabric.wrappers")._FabricDataLoader
    return wrapper(kind(dataset, collate_fn=sum, **options))


def check_resume(build, within_step=lambda inner, loader: None):
    inner = build()
    loader = perdure.ResumableLoader(inner)
    batches = iter(loader)
    for _ in range(5):
        next(batches)
    within_step(inner, loader)
    position, generator = copy.deepcopy(loader.state_dict()), torch.get_rng_state()
    expected = [*batches, *loader]
    resumed = perdure.ResumableLoader(build())
    resumed.load_state_dict(position)
    torch.set_rng_state(generator)
    assert [*resumed, *resumed] == expected


def test_a_generator_that_shuffles_and_seeds_the_workers_continues():
    check_resume(lambda: in_fabric(shuffle=True, generator=torch.Generator().manual_seed(1)))


def test_the_datasets_generator_continues_in_a_worker():
    check_resume(lambda: in_fabric(OwnGenerator(), num_workers=1))


def test_a_second_pass_within_a_step_does_not_move_the_position():
    check_resume(in_fabric, lambda inner, _: list(inner))
    check_resume(in_fabric, lambda _, loader: next(iter(loader)))


def test_a_draw_after_the_first_batch_is_repeated():
    check_resume(lambda: in_fabric(LateDraws(), num_workers=1))


def test_a_streams_draw_after_the_first_batch_is_reported_once(monkeypatch):
    levels = []
    monkeypatch.setattr(lazy_loaders, "log_once", lambda _, level: levels.append(level))
    loader = perdure.ResumableLoader(in_fabric(Stream(), num_workers=1))
    for _ in loader:
        loader.state_dict()
    assert levels == ["warning"]


def test_an_unread_loader_can_be_copied():
    assert list(copy.deepcopy(perdure.ResumableLoader(in_fabric()))) == list(range(8))
