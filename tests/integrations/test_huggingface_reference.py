"""The reference model that perdure adds to TRL's checkpoints."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.huggingface.reference import restore_reference, save_reference
from perdure.worker_runtime.training.data.resizing import DataMismatch, WorldSizeMismatch


def trainer(step, value, *, rank=0, size=2, is_sharded=False):
    """ZeRO 3 keeps a rank's part of a parameter in `ds_tensor`."""
    model = torch.nn.Linear(2, 2, bias=False)
    torch.nn.init.constant_(model.weight, value)
    if is_sharded:
        model.weight.ds_tensor = torch.full((2,), value)
    args = SimpleNamespace(sync_ref_model=True, ref_model_sync_steps=3, process_index=rank, world_size=size)
    return SimpleNamespace(args=args, state=SimpleNamespace(global_step=step), ref_model=model)


def test_a_stored_whole_model_is_restored_on_any_rank():
    resumed = trainer(3, 0.0, rank=2, size=3)
    restore_reference(resumed, Path(__file__).parents[1] / "stored/reference-1", is_required=True)
    assert resumed.ref_model.weight.tolist() == [[7.0, 7.0], [7.0, 7.0]]


def test_each_rank_gets_its_own_shard_and_another_world_is_refused(tmp_path):
    for rank in range(2):
        save_reference(trainer(3, rank + 1.0, rank=rank, is_sharded=True), tmp_path)
    resumed = trainer(3, 0.0, rank=1, is_sharded=True)
    restore_reference(resumed, tmp_path, is_required=True)
    assert resumed.ref_model.weight.ds_tensor.tolist() == [2.0, 2.0]
    with pytest.raises(WorldSizeMismatch):
        restore_reference(trainer(3, 0.0, size=4, is_sharded=True), tmp_path, is_required=True)


def test_the_model_is_needed_only_after_the_first_synchronization_of_this_training(tmp_path):
    save_reference(trainer(2, 1.0), tmp_path)
    assert not list(tmp_path.iterdir())
    restore_reference(trainer(2, 0.0), tmp_path, is_required=True)
    restore_reference(trainer(3, 0.0), tmp_path, is_required=False)
    with pytest.raises(DataMismatch, match="sync_ref_model"):
        restore_reference(trainer(3, 0.0), tmp_path, is_required=True)
