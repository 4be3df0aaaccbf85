"""A rescue leaves no reference cycle, which would keep a round's model and its loader's workers alive in the next."""

import gc
import weakref

import torch

from perdure.worker_runtime.rank.rescue.snapshot import Snapshots


def test_a_snapshot_that_was_read_is_freed_without_the_garbage_collector():
    model = torch.nn.BatchNorm1d(4)
    reference = weakref.ref(model)
    gc.disable()
    try:
        Snapshots().take({"model": model, "count": torch.zeros(1)}).tree()
        del model
        assert reference() is None
    finally:
        gc.enable()
