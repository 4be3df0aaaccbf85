"""Ranks agree on a device that their process group supports, wherever the parameters are."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from perdure.worker_runtime.results.device import CPU, collective_device, compute_device

GPU_2, GPU_5 = torch.device("cuda", 2), torch.device("cuda", 5)


@pytest.mark.parametrize(
    ("supported", "bound", "parameter", "computes", "communicates"),
    [
        (["cuda"], None, CPU, GPU_2, GPU_2),
        (["cuda"], GPU_5, CPU, GPU_5, GPU_5),
        (["cuda"], None, GPU_5, GPU_5, GPU_5),
        (["cpu", "cuda"], None, CPU, CPU, CPU),
        (["cpu"], None, GPU_5, GPU_5, CPU),
    ],
)
def test_devices(monkeypatch, supported, bound, parameter, computes, communicates):
    group = SimpleNamespace(_device_types=[torch.device(each) for each in supported], bound_device_id=bound)
    monkeypatch.setattr(dist, "group", SimpleNamespace(WORLD=group))
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 2)
    assert compute_device([SimpleNamespace(device=parameter)]) == computes
    assert collective_device(computes) == communicates
