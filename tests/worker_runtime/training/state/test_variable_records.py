"""`WalkedVariables` with the long lists that an epoch collects."""

import torch

from perdure.worker_runtime.training.state.variable_records import WalkedVariables


def walk(variables):
    return WalkedVariables({"train": variables}, lambda value: False)


def test_a_list_with_an_item_for_each_sample_is_restored():
    saved = {"predictions": []}
    walked = walk(saved)
    saved["predictions"] += range(300_000)
    resumed = {"predictions": []}
    walk(resumed).restore(walked.changes(), skips=lambda key, first: False)
    assert resumed == saved


def test_a_list_of_many_tensors_is_restored():
    saved = {"losses": []}
    walked = walk(saved)
    saved["losses"] += torch.arange(5000).unbind()
    resumed = {"losses": []}
    walk(resumed).restore(walked.changes(), skips=lambda key, first: False)
    assert torch.stack(resumed["losses"]).tolist() == list(range(5000))


def test_a_large_tensor_in_a_variable_is_restored():
    saved = {"hidden": None}
    walked = walk(saved)
    saved["hidden"] = torch.arange(100_000.0)[1:]
    resumed = {"hidden": None}
    walk(resumed).restore(walked.changes(), skips=lambda key, first: False)
    assert torch.equal(resumed["hidden"], saved["hidden"])
