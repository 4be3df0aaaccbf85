"""In the state of perdure's loop, a long list of plain dicts is one value."""

from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp

from perdure.checkpoint_io import load
from perdure.checkpoint_io.format.names import LOOP_ENTRY
from perdure.checkpoint_io.state.flatten import LONG_LIST
from perdure.checkpoint_io.state.sharded import ShardedState

from ..saving.saving_ranks import ranks as ranks
from .test_arrays import save as save


class Tracker:
    def __init__(self, records):
        self.records = records

    def state_dict(self):
        return {"records": self.records}

    def load_state_dict(self, state):
        self.records = state["records"]


def records(count):
    return [{"step": step, "losses": [1 / (step + 1)]} for step in range(count)]


def state_of(count):
    lists = {"history": records(count), "nested": {"train": records(count)}, "tracker": Tracker(records(count))}
    return {"weight": torch.full((2,), count), LOOP_ENTRY: {"epoch": 0}, **lists}


def names_of(state):
    return set(ShardedState(state).flatten(0).paths)


@pytest.mark.parametrize("fresh_count", [0, 3, 200])
@pytest.mark.parametrize("sample", [None, "records-1"])
def test_the_lists_are_restored_in_place(save, sample, fresh_count):
    path = Path(__file__).parents[2] / "stored" / sample if sample else save(state_of(200))
    state = state_of(fresh_count)
    history = state["history"]
    load(path, state)
    assert history == state["nested"]["train"] == state["tracker"].records == records(200)


def test_a_growing_history_keeps_its_names():
    assert names_of(state_of(LONG_LIST)) == names_of(state_of(LONG_LIST + 1))


def test_other_states_parameter_groups_and_lists_with_tensors_keep_dcps_names():
    assert "history.0.step" in names_of({"history": records(LONG_LIST)})
    others = {"param_groups": records(LONG_LIST), "best": [*records(LONG_LIST), {"step": torch.ones(1)}]}
    assert names_of({LOOP_ENTRY: {}, **others}) >= {"param_groups.0.step", "best.0.step"}


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_dcp_replaces_an_empty_list():
    state = {"history": []}
    dcp.load(state, checkpoint_id=Path(__file__).parents[2] / "stored" / "records-1")
    assert state == {"history": records(200)}
