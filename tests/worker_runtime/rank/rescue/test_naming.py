"""Messages call a tensor what the script calls it, wherever perdure has recorded it."""

from types import SimpleNamespace

import torch

import perdure
from perdure.worker_runtime.rank.rescue.naming import name_of
from perdure.worker_runtime.rank.rescue.snapshot import Snapshots
from perdure.worker_runtime.training.state.changes import Changes
from perdure.worker_runtime.training.state.epoch_state import EPOCH, EpochEntry, Place

LARGE = 20_000


def names_in(state):
    snapshot = Snapshots().take(state)
    return {name_of(tensor, snapshot) for tensor in snapshot.large}


def test_the_variables_of_an_epoch_have_their_names():
    values = {"logits": None, "outputs": None, "half": None, "bank": torch.zeros(LARGE)}
    variables = SimpleNamespace(
        values={"main": values}, unassigned=(), dispensable=(), wrappers=(), is_foreign=lambda value: False
    )
    entry = EpochEntry(Changes({}), None, None)
    entry.begin_epoch(0)
    entry.begin_batches(variables)
    entry.place = Place(0, ())
    values.update(logits=torch.ones(LARGE), outputs=[{"a": torch.ones(LARGE)}], half=torch.ones(2, LARGE)[0])
    assert names_in({EPOCH: entry}) == {f"the variable {name!r}" for name in values}


def test_a_new_attribute_has_its_path():
    model = torch.nn.Linear(1, 1)
    state = perdure.exact_state(model=model)
    model.features = torch.ones(LARGE)
    assert names_in(state) == {"'model.features'"}
