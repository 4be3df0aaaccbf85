"""A process is replaced for what it has used, and not for what it has imported. The libraries here are stand-ins."""

import sys
from types import SimpleNamespace as Names

import pytest

from perdure.worker_runtime.rank.reuse.lasting_state import find_lasting_state

GRAPHS = "megatron.core.full_cuda_graph"


def graphs_after(iterations):
    return Names(FullCudaGraphWrapper=Names(curr_iteration={"training": iterations, "validation": 0}))


@pytest.mark.parametrize(
    ("feature", "module", "imported", "used"),
    [
        ("symmetric memory", "torch.distributed._symmetric_memory", Names(), Names(_use_implicit_mempool=False)),
        ("flex", "megatron.core.transformer.moe.fused_a2a", Names(_buffer=None), Names(_hybrid_ep_buffer=object())),
        ("user buffers", "transformer_engine.pytorch.module.base", Names(), Names(_ub_communicators={"fc1": 1})),
        ("CUDA graphs", GRAPHS, graphs_after(0), graphs_after(3)),
    ],
)
def test_only_the_use_of_a_feature_counts(monkeypatch, feature, module, imported, used):
    monkeypatch.delitem(sys.modules, "megatron.core.parallel_state", raising=False)  # it may be of version 0.21
    monkeypatch.setitem(sys.modules, module, imported)
    assert find_lasting_state() == ""
    monkeypatch.setitem(sys.modules, module, used)
    assert feature in find_lasting_state()


def test_a_megatron_that_releases_its_cuda_graphs_is_reused(monkeypatch):
    monkeypatch.setitem(sys.modules, GRAPHS, graphs_after(3))
    monkeypatch.setitem(sys.modules, "megatron.core.parallel_state", Names(register_model_parallel_teardown=print))
    assert find_lasting_state() == ""


def test_a_buffer_of_deep_ep_is_found_wherever_it_is_kept(monkeypatch):
    class Buffer:
        pass

    monkeypatch.setitem(sys.modules, "deep_ep", Names(Buffer=Buffer))
    assert find_lasting_state() == ""
    cycle = Buffer()
    cycle.owner = cycle
    assert "DeepEP" in find_lasting_state()


def test_torchcomms_counts_once_it_has_loaded_a_backend(monkeypatch):
    for name in ("torchcomms", "torchcomms._comms"):
        monkeypatch.setitem(sys.modules, name, Names())
    assert find_lasting_state() == ""
    monkeypatch.setitem(sys.modules, "torchcomms._comms_ncclx", Names())
    assert "torchcomms" in find_lasting_state()
