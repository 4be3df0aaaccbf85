"""What Megatron's checkpoint workers receive."""

from functools import partial
from types import SimpleNamespace

import torch

from perdure.integrations.megatron.save_workers import schedule_async_save


def test_training_cannot_change_a_cpu_tensor_that_is_being_saved():
    weight = torch.zeros(3)
    buckets = [("file", "key", ([("item", b"bytes")], [("item", weight)]))]
    scheduled = []
    request = SimpleNamespace(async_fn=print, preload_fn=partial(print, buckets, True))
    schedule_async_save(scheduled.append, request)
    weight += 1
    assert scheduled == [request]
    ((_, _, (values, [(_, saved)])),) = buckets
    assert (values, saved.tolist()) == ([("item", b"bytes")], [0, 0, 0])
