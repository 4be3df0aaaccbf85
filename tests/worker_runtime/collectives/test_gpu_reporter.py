"""A rank reports its GPU, and then stops asking the driver."""

import sys
from types import SimpleNamespace

import pytest

from perdure.worker_runtime.collectives import devices


@pytest.mark.parametrize(
    ("visible", "reported", "unread"), [(4, ["GPU-0", "GPU-2"], 1), (1, ["GPU-0"], 3)], ids=["all", "one"]
)
def test_the_driver_is_asked_until_the_ranks_own_gpu_has_a_context(monkeypatch, visible, reported, unread):
    answers = [[], [0], [0], [0, 2], [0, 2]]
    cuda = SimpleNamespace(device_count=lambda: visible, get_device_properties=lambda gpu: SimpleNamespace(uuid=gpu))
    monkeypatch.setitem(sys.modules, "torch.cuda", cuda)
    monkeypatch.setenv("LOCAL_RANK", "2")
    monkeypatch.setattr(devices, "devices_with_context", lambda: answers.pop(0))
    sent = []
    reporter = devices.GpuReporter(sent.append)
    for _ in range(len(answers)):
        reporter.poll()
    assert [message.uuid for message in sent] == reported
    assert len(answers) == unread
