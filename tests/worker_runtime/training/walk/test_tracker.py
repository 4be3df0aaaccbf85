"""What a step costs, what a rescue may miss, and that the walk keeps nothing alive."""

import weakref
from collections import OrderedDict
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from perdure import ResumableLoader
from perdure.checkpoint_io.state.objects.nodes import Keeper
from perdure.worker_runtime.training.state.changes import Changes
from perdure.worker_runtime.training.walk import contents

from .snapshots import python_calls, settled, snapshot


class Items(Dataset):
    def __init__(self, length):
        self.names, self.rows, self.labels = [""] * min(length, 10**6), torch.empty(length, 0), np.zeros(10_000)

    def __len__(self):
        return len(self.rows)


def test_the_python_code_of_a_step_does_not_grow_with_the_model_or_the_dataset():
    def calls(layers, items):
        model = nn.Sequential(*(nn.Linear(1, 1) for _ in range(layers)))
        return python_calls(settled(model=model, loader=ResumableLoader(DataLoader(Items(items)))))

    assert calls(1000, 10**8) < 2 * calls(2, 1000)


def test_a_new_order_is_recorded():
    model = nn.Identity()
    model.recent = OrderedDict(first=0, second=0)
    changes = settled(model=model)
    before = snapshot(changes)
    model.recent.move_to_end("first")
    assert snapshot(changes) != before


def test_a_step_only_samples_a_constant_that_ddp_writes():
    model = nn.Module()
    model.register_buffer("mask", torch.ones(50_000), persistent=False)
    changes = settled(model=model)
    model.mask.fill_(1)
    snapshot(changes)
    with patch.object(contents, "_sum_of", side_effect=AssertionError("reads all of it")):
        model.mask.fill_(1)
        assert snapshot(changes)["tensors"] == {}
    assert changes.find_obstacle() is None


@pytest.mark.parametrize("size", [8, 50_000])
def test_an_aborted_broadcast_into_a_constant_prevents_no_rescue(size):
    model = nn.Module()
    model.register_buffer("frequencies", torch.ones(size), persistent=False)
    changes = settled(model=model)
    for _ in range(2):
        model.frequencies.data.fill_(1)
        snapshot(changes)
    model.frequencies.data.fill_(float("nan"))
    assert changes.find_obstacle() is None


@pytest.mark.parametrize(
    "change",
    [
        lambda model: model.count.data.add_(1),
        lambda model: model.table.fill(1),
        lambda model: model.labels.__setitem__(1, 5),
        lambda model: setattr(model.weight, "data", torch.zeros(2, 1)),
    ],
)
def test_a_rescue_falls_back_once_after_a_change_that_no_step_has_seen(change):
    model = nn.Linear(1, 1)
    model.count, model.table, model.labels = torch.zeros(1), np.zeros(1000), [0] * 1000
    changes = settled(model=model)
    change(model)
    snapshot(changes)
    assert changes.find_obstacle() == changes.find_obstacle() is not None
    changes.state_dict()
    snapshot(changes)
    assert changes.find_obstacle() is None


def test_a_rescue_falls_back_to_the_checkpoint_before_a_hook():
    changes = settled(model=(model := nn.Linear(1, 1)))
    model.register_forward_hook(lambda *_: None)
    with pytest.warns(RuntimeWarning, match="other hooks"):
        snapshot(changes)
    assert "model has other hooks" in changes.find_obstacle()


def test_a_layer_that_training_deletes_is_freed():
    model = nn.ModuleDict({"teacher": nn.Linear(1, 1)})
    weight, changes = weakref.ref(model["teacher"].weight), settled(model=model)
    del model["teacher"]
    snapshot(changes)
    assert weight() is None


def test_an_adapter_lists_what_belongs_to_the_process():
    class Callback:
        pass

    callback = Callback()
    changes = Changes({}, local={Callback: {"handle"}})
    changes.watch({"callbacks": [callback]}, Keeper.STATE_DICT)
    callback.handle, callback.count = (lambda: None), 1
    _, recorded, _, unsaved, _ = changes.state_dict()["record"]
    assert ([change[:4] for change in recorded], unsaved) == ([("callbacks[0]", "set", "count", 1)], [])


def test_a_step_does_not_look_at_each_tensor_of_a_dataset():
    def calls(classes):
        items = Items(1)
        items.by_class = [[torch.zeros(1) for _ in range(200)] for _ in range(classes)]
        return python_calls(settled(loader=ResumableLoader(DataLoader(items))))

    assert calls(60) < 20 * calls(1)


def test_a_checkpoint_reads_a_bounded_amount_of_a_dataset():
    items = Items(1)
    items.shards = [np.zeros(60 << 20, np.uint8) for _ in range(10)]
    with patch.object(contents, "xxh3_64_intdigest", side_effect=len) as hashed:
        Changes({"loader": ResumableLoader(DataLoader(items))})
        assert sum(len(call.args[0]) for call in hashed.call_args_list) < 300 << 20


def test_a_dataset_that_moves_to_shared_memory_is_not_saved():
    items = Items(1)
    items.rows = torch.zeros(20_000)
    with patch.object(contents, "_sum_of", return_value=None):  # as for a tensor that is too large to be read
        changes = settled(loader=ResumableLoader(DataLoader(items)))
        items.rows.share_memory_()
        assert changes.state_dict()["tensors"] == {}


def test_a_mapped_file_that_is_opened_later_is_no_unsaved_change(tmp_path):
    items = Items(1)
    changes = settled(loader=ResumableLoader(DataLoader(items)))
    items.tokens = np.memmap(tmp_path / "tokens", mode="w+", shape=8)
    assert changes.state_dict()["record"][3] == []


def test_a_tensor_that_cannot_be_read_does_not_end_the_job():
    changes = settled(model=(model := nn.Linear(1, 1)))
    torch.vmap(lambda row: setattr(model, "latest", row) or row)(torch.ones(2, 1))
    with pytest.warns(RuntimeWarning, match="model.latest"):
        snapshot(changes)


def test_a_scheduler_that_training_creates_leaves_no_unsaved_change_in_its_optimizer():
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
    changes = Changes({"optimizer": optimizer})
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    optimizer.step()
    _, _, _, unsaved, _ = changes.state_dict()["record"]
    assert unsaved == []
