"""A sample of the data distinguishes folds, changes nothing, and is empty unless it repeats."""

import itertools
import os
import random
import signal
import socket
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import ChainDataset, DataLoader, Subset

from perdure import ResumableLoader
from perdure.worker_runtime.training.data import data_sample
from perdure.worker_runtime.training.data.data_sample import hash_of_data, lacks_sample


class Items:
    def __init__(self, read):
        self.read = read

    def __len__(self):
        return 1000

    def __getitem__(self, index):
        return self.read(index)


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    monkeypatch.setattr(data_sample, "READ_LIMIT_S", 60)
    monkeypatch.setattr(data_sample, "KILL_AFTER_S", 60)


def test_folds_differ_but_batches_and_augmentations_do_not():
    data = Items(lambda index: torch.rand(2) + random.random() + np.random.rand() + index)
    folds = [Subset(data, [index for index in range(1000) if index // 100 != fold]) for fold in range(10)]
    before = torch.get_rng_state().tolist(), random.getstate()
    hashes = [hash_of_data([fold]) for fold in folds]
    assert len(set(hashes) - {""}) == 10
    assert (torch.get_rng_state().tolist(), random.getstate()) == before
    data[0]
    assert hash_of_data([ResumableLoader(DataLoader(folds[0], 7, shuffle=True))]) == hashes[0]


def test_the_same_data_keeps_its_stored_sample():
    stored = Path(__file__).parents[3] / "stored" / f"data-sample-{data_sample.FORMAT}.txt"
    data = [(torch.arange(3) + index, str(index)) for index in range(100)]
    assert hash_of_data([data]) == stored.read_text().strip()


def test_another_order_is_not_other_data():
    data = Items(lambda index: torch.rand(2) + index)
    sample = hash_of_data([Subset(data, range(900))])
    assert not lacks_sample([Subset(data, random.sample(range(900), 900))], sample)
    assert lacks_sample([Subset(data, range(100, 1000))], sample)
    assert lacks_sample([data], sample)


def test_an_unfinished_search_is_no_evidence(monkeypatch):
    monkeypatch.setattr(data_sample, "SEARCH_LIMIT_S", 0.2)
    assert not lacks_sample([Items(lambda _: signal.pause())], hash_of_data([Items(str)]))


def test_a_dataset_with_state_keeps_it_and_has_no_sample():
    counter = itertools.count()
    assert hash_of_data([Items(lambda _: next(counter))]) == ""
    assert next(counter) == 0


def test_files_and_sockets_are_left_alone(tmp_path):
    path = tmp_path / "data"
    path.write_bytes(bytes(range(250)) * 4)
    ours, peer = socket.socketpair()
    with open(path, "rb", buffering=0) as file, ours, peer:
        assert hash_of_data([Items(lambda index: (file.seek(index), file.read(1)))])
        for read in (lambda _: ours.send(b"child"), lambda _: path.write_text(""), lambda _: path.unlink()):
            assert hash_of_data([Items(read)]) == ""
        ours.send(b"parent")
        assert (file.tell(), peer.recv(99), path.stat().st_size) == (0, b"parent", 1000)


def test_an_open_file_without_a_position_does_not_prevent_the_sample():
    with open("/proc/self/ns/net", "rb", buffering=0):
        assert hash_of_data([Items(str)])


def test_a_stream_is_not_read(monkeypatch):
    monkeypatch.delattr(os, "fork")
    assert hash_of_data([DataLoader(ChainDataset([])), iter([1]), range(9), None]) == ""


@pytest.mark.parametrize("read", [lambda _: 1 / 0, lambda _: os._exit(1), lambda _: signal.pause()])
def test_a_dataset_that_fails_or_hangs_has_no_sample(read, monkeypatch):
    monkeypatch.setattr(data_sample, "KILL_AFTER_S", 0.2)
    assert hash_of_data([Items(read)]) == ""
