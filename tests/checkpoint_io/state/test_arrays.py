"""Large NumPy arrays are staged like tensors, and come back as the arrays that they were."""

import collections
import tracemalloc
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed import HashStore
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from perdure.checkpoint_io import load, read_back
from perdure.checkpoint_io.api.restorer import Restorer
from perdure.checkpoint_io.format.names import committed_name, data_name
from perdure.checkpoint_io.restore.restore import RestoreError, Untrusted
from perdure.checkpoint_io.state import attribute_objects, values

from ..saving.saving_ranks import DEADLINE_S
from ..saving.saving_ranks import ranks as ranks


class Replay:
    def __init__(self, rows):
        self.rows = rows


def state_of(start):
    rows = np.arange(start, start + 60.0).reshape(6, 10)
    kinds = np.asfortranarray(rows), rows[:, ::2].astype(">i8"), rows.astype("M8[s]"), rows.astype("i2,f4")
    unusual = (rows + 1)[::-2], np.frombuffer(rows.tobytes()), rows[0].copy(), rows.astype(object)
    replay = SimpleNamespace(rows=rows, again=rows, seen={1}, kinds=kinds, unusual=unusual)
    return {"weight": torch.full((2,), start), "bare": rows * 2, "replay": replay}


@pytest.fixture
def save(ranks, tmp_path, monkeypatch):
    """Saves one state for each rank as a job does, and returns the checkpoint."""
    monkeypatch.setattr(values, "LARGE_ARRAY_BYTES", 100)

    def save(*states):
        store = HashStore()
        futures = []
        for number, state in enumerate(states):
            rank = ranks(tmp_path, number, len(states), lambda: store)
            restorer = Restorer(rank.saver.pipeline.settings, print, print)
            restorer.begin(rank.context)
            rank.saver.pipeline.flatten = restorer.flatten
            futures.append(rank.publish(1, state))
        for future in futures:
            future.result(DEADLINE_S)
        return tmp_path / committed_name(1)

    return save


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("sample", [None, "arrays-1", "arrays-2"])
def test_arrays_keep_their_place_dtype_order_and_identity(save, sample):
    path = Path(__file__).parents[2] / "stored" / sample if sample else save(state_of(1))
    state = state_of(0)
    rows = state["replay"].rows
    load(path, state)
    found = read_back(path)
    for name, expected in state_of(1).items():
        assert repr(state[name]) == repr(found[name]) == repr(expected)
    assert state["replay"].rows is rows
    assert found["replay"].rows is found["replay"].again
    assert found["replay"].kinds[0].flags.f_contiguous
    assert found["bare"].flags.writeable
    assert not any("arrays" in name for name in found)
    by_torch = state_of(0)
    dcp.load(by_torch, checkpoint_id=path)
    assert by_torch["weight"].tolist() == [1, 1]
    if sample != "arrays-1":
        assert repr(by_torch) == repr(state_of(1))
        assert by_torch["bare"].flags.writeable


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_torch_converts_the_values_of_the_lowest_rank_that_has_them(save, tmp_path):
    shared = torch.ones(100_000)
    first = {"shared": shared, "small": np.ones(2), "large": (np.arange(5000), torch.ones(2))}
    second = {"shared": shared, "small": np.ones(5000), "large": (np.ones(99), np.ones(99)), "own": np.arange(7000)}
    dcp_to_torch_save(save(first, second), tmp_path / "converted")
    converted = torch.load(tmp_path / "converted", weights_only=False)
    assert not any("arrays" in name for name in converted)
    for name, expected in (second | first).items():
        assert repr(converted[name]) == repr(expected)


def test_a_save_makes_no_copy_and_a_class_still_needs_trust(save, tmp_path, request):
    rows = np.ones(2 << 20)
    tracemalloc.start()
    request.addfinalizer(tracemalloc.stop)
    path = save({"replay": Replay(rows)})
    assert tracemalloc.get_traced_memory()[1] < rows.nbytes
    assert np.array_equal(read_back(path)["replay"].rows, rows)
    for key in tmp_path.glob(".perdure-key-*"):
        key.unlink()
    with pytest.raises(Untrusted, match="Replay"):
        read_back(path)


def test_each_rank_gets_its_own_array_and_no_other_stands_in_for_a_corrupt_one(save):
    path = save(*({"own": np.full(10_000, rank), "same": np.ones(10_000)} for rank in range(2)))
    for rank in range(2):
        found = read_back(path, rank=rank)
        assert (set(found["own"]), set(found["same"])) == ({rank}, {1})
    with pytest.warns(RuntimeWarning, match=': "own": not the same on all 2 ranks'):
        load(path, {"own": None, "same": None})
    with open(path / data_name(1, 0), "r+b") as file:
        file.seek(5000)
        file.write(b"corrupt")
    with pytest.raises(RestoreError, match="corrupt"):
        load(path, {"own": None}, rank=1)


def test_the_transitions_of_a_replay_buffer_are_not_inspected_one_by_one(monkeypatch):
    inspected = []
    monkeypatch.setattr(attribute_objects, "is_stateful", inspected.append)
    replay = Replay(collections.deque((np.ones(2), {"reward": step}) for step in range(100)))
    assert not attribute_objects.needs_adapter(replay)
    assert inspected == [replay]
    replay.rows[50][1]["value"] = torch.ones(1)
    assert attribute_objects.needs_adapter(replay)
