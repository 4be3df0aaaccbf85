"""The snapshot of the generators includes Megatron's RNG tracker."""

import pickle
import sys
from types import SimpleNamespace

import torch

import perdure
from perdure.checkpoint_io.random_state import MEGATRON


def test_the_trackers_tensors_are_replaced_and_its_generators_are_set_in_place(monkeypatch):
    captured = torch.Generator().manual_seed(1)
    states = {"model-parallel-rng": torch.arange(16, dtype=torch.uint8), "graph": captured}
    tracker = SimpleNamespace(get_states=states.copy, set_states=states.update)
    monkeypatch.setitem(sys.modules, MEGATRON, SimpleNamespace(_CUDA_RNG_STATE_TRACKER=tracker))
    saved, expected = pickle.dumps(perdure.RandomState().state_dict()), torch.rand((), generator=captured)
    states["model-parallel-rng"].zero_()
    perdure.RandomState().load_state_dict(pickle.loads(saved))
    assert states["model-parallel-rng"].tolist() == list(range(16))
    assert states["graph"] is captured
    assert torch.rand((), generator=captured) == expected
