"""Which of NCCL's warnings a rank quotes, and when. The jobs in tests/gpu get them from the stub's NCCL."""

import sys
from types import SimpleNamespace

import pytest

from perdure.worker_runtime.rank.interrupts import network_errors

LOST = "NET/IB: Got completion from peer 10.0.0.5<47811> with status=12 opcode=0 len=0 vendor err 129 (Send) hca mlx5_0"
LOST_BY_LIBFABRIC = (
    "NET/OFI Request 0x7f30 completed with error. RC: 113. Error: 2 (UNDELIVERABLE). Completed length: 0"
)


@pytest.fixture
def rank(monkeypatch):
    """Return a rank whose process group has failed. `warning` is NCCL's last one, and `sent` has the errors' texts."""
    rank = SimpleNamespace(warning="", sent=[])
    monkeypatch.setitem(sys.modules, "torch.distributed", SimpleNamespace(DistBackendError=RuntimeError))
    monkeypatch.setattr(network_errors, "uses_cuda", lambda: True)
    monkeypatch.setattr(network_errors, "ask_devices", lambda: None)
    monkeypatch.setattr(network_errors, "recorded_errors", lambda: [("0", "COMM_ERROR")])
    monkeypatch.setattr(network_errors, "last_nccl_warning", lambda: rank.warning)
    faults = SimpleNamespace(exception=lambda error, index, step: str(error))
    rank.watch = network_errors.NetworkErrorWatch(faults, lambda message: rank.sent.append(message.fault))
    return rank


def call_of(index, wanted=None):
    return SimpleNamespace(index=index, inside=True, wanted=wanted)


@pytest.mark.parametrize(("warning", "is_quoted"), [(LOST, True), ("Cuda failure 2 'out of memory'", False)])
def test_a_warning_is_quoted_only_if_it_is_about_the_network_and_new(rank, warning, is_quoted):
    rank.warning = warning
    for index in range(2):
        rank.watch.poll(call_of(index), 1)
        rank.watch.end_round(call_of(index, "a fault"), 1)
    assert [warning in text for text in rank.sent] == [is_quoted, False]


@pytest.mark.parametrize("warning", [LOST, LOST_BY_LIBFABRIC])
def test_lost_packets_are_reported_once_even_if_the_interrupt_has_come_first(rank, warning):
    rank.warning = warning
    for index in range(2):
        rank.watch.poll(call_of(index, "a fault"), 1)
        rank.watch.end_round(call_of(index, "a fault"), 1)
    (text,) = rank.sent
    assert warning in text
