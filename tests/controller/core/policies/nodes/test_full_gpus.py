"""A GPU that other processes fill is a fault of its node. A job that needs too much memory excludes no node."""

import sys
from types import SimpleNamespace

import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.error_texts import is_gpu_occupied
from perdure.worker_runtime.collectives import occupied_gpu

from .....mentions import Mentions
from ..failing_nodes import excluded, fail, fail_on, fail_to_the_end, raise_in, runs_on, started


def out_of_memory(*, own, wanted=1, free=0.5, is_in_container=False):
    """Return torch's message for a GPU of 80 GiB. All sizes are in GiB."""
    process = "Process 7" if is_in_container else "Including non-PyTorch memory, this process"
    return (
        f"CUDA out of memory. Tried to allocate {wanted:.2f} GiB. GPU 0 has a total capacity of 80.00 GiB of which "
        f"{free * 1024:.2f} MiB is free. {process} has {own:.2f} GiB memory in use. Of the allocated memory "
        f"{own * 0.8:.2f} GiB is allocated by PyTorch, and 0 bytes is reserved by PyTorch but unallocated."
    )


FILLED = {"error": "OutOfMemoryError", "message": out_of_memory(own=5)}


@pytest.mark.parametrize(
    ("sizes", "is_occupied"),
    [
        ({"own": 5}, True),
        ({"own": 65}, True),
        ({"own": 5, "is_in_container": True}, True),
        ({"own": 76}, False),
        ({"own": 79, "is_in_container": True}, False),
        ({"own": 30, "wanted": 49.9, "free": 49}, False),
        ({"own": 5, "wanted": 200}, False),
    ],
)
def test_the_figures_of_torchs_allocator_decide(sizes, is_occupied):
    assert is_gpu_occupied(out_of_memory(**sizes)) is is_occupied


@pytest.mark.parametrize("spares", [0, 1])
def test_a_filled_gpu_gets_the_spare_or_is_avoided_by_the_requeue(spares):
    core = started(spares)
    while runs_on(core, "n1"):
        fail(core, [3], place=f"train.py:{core.index}", **FILLED)
    assert excluded(core) == {"n1"}
    assert runs_on(core, "n2") is bool(spares)
    assert core.logged("suspect" if spares else "bad_node")[0] == Mentions("other processes")


def test_an_earlier_intruder_on_another_node_does_not_clear_a_filled_gpu():
    core = started()
    fail(core, [0], **FILLED)
    fail_on(core, "n1", **FILLED)
    assert runs_on(core, "n2")


def test_gpus_that_are_filled_on_all_nodes_exclude_none():
    core = started()
    fail_to_the_end(core, [0, 2], **FILLED)
    assert (core.logged("suspect"), excluded(core)) == ([], set())


def test_the_node_is_cleared_if_the_job_does_not_fit_on_the_spare_either():
    core = started()
    fail_on(core, "n1", **FILLED)
    assert runs_on(core, "n2")
    fail_to_the_end(core, [2, 3], error="OutOfMemoryError", message=out_of_memory(own=79), place="other.py:1")
    assert excluded(core) == set()


@pytest.mark.parametrize(
    ("message", "reserved", "free", "nodes"),
    [
        ("CUDA error: out of memory", None, None, {"n1"}),
        ("CUDA error: out of memory", 10, 60, set()),  # pinned host memory
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED", 1, 0, {"n1"}),
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED", 75, 0, set()),
    ],
)
def test_the_gpu_is_asked_after_an_error_without_figures(monkeypatch, message, reserved, free, nodes):
    cuda = SimpleNamespace(memory_reserved=lambda device: reserved, mem_get_info=lambda device: (free, 80))
    monkeypatch.setitem(sys.modules, "torch.cuda", cuda)
    monkeypatch.setattr(occupied_gpu, "devices_with_context", lambda: [] if reserved is None else [0])
    core = started()
    while core.phase is JobPhase.RUNNING and runs_on(core, "n1"):
        raise_in(core, 3, RuntimeError(message))
        core.settle()
    assert excluded(core) == nodes
