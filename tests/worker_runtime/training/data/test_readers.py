"""Which values of a state count as a reader's position. tests/faults/resumes/test_whole_resume.py has the real jobs."""

import itertools
import pickle
import random
import time
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, Sampler

import perdure
from perdure.protocol.settings import Settings
from perdure.worker_runtime.training.data import readers
from perdure.worker_runtime.training.data.resizing import WorldSizeMismatch

RESIZES = [(1, 2), (2, 1), (2, 3), (4, 2)]
NANOSECONDS = itertools.count(time.time_ns())


class Holder:
    """An object of the trainer, whose attribute `count` each step advances."""

    def __init__(self, count=0, **attributes):
        self.count = count
        vars(self).update(attributes)


class Stateful(Holder):
    def state_dict(self):
        pytest.fail("a new job calls no state_dict")

    def load_state_dict(self, state):
        pass


class OwnSampler(Holder, Sampler):
    def __iter__(self):
        return iter(range(4))


def with_loader(rank, size):
    sampler = OwnSampler(rank, rank=rank, size=size)
    return {"it": sampler, "loader": perdure.ResumableLoader(DataLoader(range(4), sampler=sampler))}


def with_generators(rank, size):
    numpy = np.random.RandomState(rank)
    numpy.rand(rank + 1)
    states = (numpy.get_state(), numpy.get_state(legacy=False), random.Random(rank).getstate())
    return {"it": Holder(), "states": states, "bytes": torch.full((16,), rank, dtype=torch.uint8), "numpy": numpy}


POSITIONS = {
    "strided": lambda rank, size: {"it": Holder(8 * rank)},
    "contiguous": lambda rank, size: {"it": Stateful(3 * 10**9 * rank // size)},
    "in a dict": lambda rank, size: {"it": {"count": rank}},
    "in a tensor": lambda rank, size: {"it": Holder(torch.tensor([0, rank]))},
    "in a list": lambda rank, size: {"it": Holder([0, rank])},
    "numpy": lambda rank, size: {"it": Holder(np.int64(rank))},
    "advanced in the set-up": lambda rank, size: {"it": Holder(rank + size)},
    "offset at each read": lambda rank, size: {"it": Stateful(rank=rank, stride=4 * size)},
    "own files": lambda rank, size: {"it": Holder(files=[f"{number}.bin" for number in range(25)][rank::size])},
    "own tokens": lambda rank, size: {"it": Holder(tokens=torch.arange(1000)[rank::size])},
}
HARMLESS = {
    "statistics": lambda rank, size: {"it": {"count": 0, "loss": 0.0}, "norm": torch.nn.BatchNorm1d(2)},
    "meter": lambda rank, size: {"it": Holder(size=size, device=f"cuda:{rank}", began=next(NANOSECONDS))},
    "logger": lambda rank, size: {"it": Holder(rank=rank, path=f"{next(NANOSECONDS)}/{rank}.log")},
    "timer": lambda rank, size: {"it": Holder(time.monotonic())},
    "timer in nanoseconds": lambda rank, size: {"it": Holder(next(NANOSECONDS))},
    "options": lambda rank, size: {"it": Namespace(count=0, rank=rank, world_size=size)},
    "trainer": lambda rank, size: {"it": Stateful(rank=rank, size=size, model=torch.nn.Linear(1, 1))},
    "unchanged": lambda rank, size: {"it": Holder(), "other": Holder(rank, rank=rank, size=size)},
    "sampler": lambda rank, size: {"it": Holder(), "sampler": DistributedSampler(range(9), size, rank)},
    "part of a loader": with_loader,
    "generators": with_generators,
}


def readers_of(entries):
    return perdure.exact_state(**entries)["perdure"]["readers"]


def trained(make, rank, size):
    entries = make(rank, size)
    record = readers_of(entries)
    if "it" in entries:
        values = entries["it"] if isinstance(entries["it"], dict) else vars(entries["it"])
        if isinstance(values["count"], list):
            values["count"][1] += 5
        else:
            values["count"] += 5 + rank
    return record.state_dict()


@pytest.fixture
def resume(monkeypatch):
    """Return a function that restores the ranks' saved records in a world of `size` ranks."""

    def restore(make, saved, size):
        store = {}
        monkeypatch.setattr(readers, "send_text", lambda _, scope, text: store.update({scope: text}))
        monkeypatch.setattr(readers, "receive_text", lambda _, scope, rank: store[scope])
        monkeypatch.setattr(readers, "read_entry", lambda _, entry, rank: entry["readers"].load_state_dict(saved[rank]))
        monkeypatch.setenv("WORLD_SIZE", str(size))
        for rank in range(size):
            round = SimpleNamespace(rank=rank, world_size=size, settings=Settings())
            round.resume = SimpleNamespace(world_size=len(saved))
            round.checkpointer = SimpleNamespace(context=object())
            monkeypatch.setattr(readers, "current_round", lambda round=round: round)
            readers_of(make(rank, size)).load_state_dict(saved[rank % len(saved)])

    return restore


@pytest.mark.parametrize("kind", POSITIONS)
def test_a_position_is_refused_only_in_another_world(resume, kind):
    for saved_size, size in RESIZES:
        saved = [trained(POSITIONS[kind], rank, saved_size) for rank in range(saved_size)]
        resume(POSITIONS[kind], saved, saved_size)
        with pytest.raises(WorldSizeMismatch, match=r"it\.count.* is a position.*inexact_data=resize"):
            resume(POSITIONS[kind], saved, size)


@pytest.mark.parametrize("kind", HARMLESS)
def test_other_values_of_a_rank_are_never_refused(resume, kind):
    for saved_size, size in RESIZES:
        resume(HARMLESS[kind], [trained(HARMLESS[kind], rank, saved_size) for rank in range(saved_size)], size)


def test_a_number_at_the_top_level_is_judged_only_by_its_value_in_the_set_up(resume):
    def position(rank, size):
        return {"number": rank}

    with pytest.raises(WorldSizeMismatch, match="number is a position"):
        resume(position, [trained(position, rank, 2) for rank in range(2)], 1)
    built_for_the_save = [readers_of({"number": 70 + rank}).state_dict() for rank in range(2)]
    resume(lambda rank, size: {"number": 0}, built_for_the_save, 1)


def test_a_position_is_found_in_a_state_that_is_built_for_each_save(resume):
    def saved(rank):
        reader = Holder(rank)
        readers_of({"it": reader})
        reader.count += 2
        return readers_of({"it": reader}).state_dict()

    with pytest.raises(WorldSizeMismatch, match=r"it\.count is a position"):
        resume(POSITIONS["strided"], [saved(0), saved(1)], 1)


def test_format_1_is_read(resume):
    saved = pickle.loads((Path(__file__).parents[3] / "stored" / "readers-1.pickle").read_bytes())
    with pytest.raises(WorldSizeMismatch, match=r"it\.count is a position"):
        resume(POSITIONS["strided"], saved, 1)
