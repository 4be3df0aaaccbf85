"""Device names are unique, and stable across restarts."""

import os
from types import SimpleNamespace

import pytest
import torch

from perdure.worker_runtime.results.device import name_of


def test_a_gpu_is_named_by_its_uuid_whatever_its_index(monkeypatch: pytest.MonkeyPatch) -> None:
    """The device properties are mocked, because torch has none without a GPU."""
    uuids = {0: "aaaa", 1: "bbbb"}
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: SimpleNamespace(uuid=uuids[device.index]))
    first, second = (name_of(torch.device("cuda", number)) for number in (0, 1))
    assert first != second
    uuids[0], uuids[1] = uuids[1], uuids[0]  # by CUDA_VISIBLE_DEVICES
    assert (name_of(torch.device("cuda", 1)), name_of(torch.device("cuda", 0))) == (first, second)


def test_a_cpu_is_named_by_boot_id_and_affinity() -> None:
    cores = os.sched_getaffinity(0)
    everywhere = name_of(torch.device("cpu"))
    assert everywhere == name_of(torch.device("cpu"))
    if len(cores) > 1:
        os.sched_setaffinity(0, {min(cores)})
        try:
            assert name_of(torch.device("cpu")) != everywhere
        finally:
            os.sched_setaffinity(0, cores)
