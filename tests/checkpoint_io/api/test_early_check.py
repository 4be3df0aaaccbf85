"""In a new job, `restore` runs no code of the trainer, and state that cannot be saved is found in the first steps."""

import pytest
import torch

from perdure.checkpoint_io.api.checkpointer import Checkpointer
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.kinds import UnsavableState
from perdure.checkpoint_io.state.round_context import RoundContext

from ..restore.sample_targets import App, build


@pytest.fixture
def checkpointer(tmp_path):
    made = Checkpointer(CheckpointSettings(node="n", save=str(tmp_path), save_interval=1000), print, print)
    made.begin(RoundContext(0, 1, 1, 0))
    yield made
    made.close()


def test_restore_calls_no_custom_state_dict(checkpointer):
    (model, optimizer), calls = build(), []
    optimizer.register_state_dict_pre_hook(calls.append)
    assert checkpointer.restore({"optimizer": optimizer, "app": App(model, optimizer)}) is None
    assert calls == []
    assert not any(map(checkpointer.due, range(1, 9)))
    assert len(calls) == 2, "the state is checked once"


@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize("entry", [torch.ones(1, device="meta"), lambda: None], ids=["meta", "function"])
def test_lazily_created_state_is_checked(checkpointer, wrapped, entry):
    model, optimizer = build()
    checkpointer.restore({"x": App(model, optimizer) if wrapped else optimizer})
    checkpointer.due(0)
    optimizer.state[model[0].weight]["odd"] = entry
    with pytest.raises(UnsavableState, match=r"state\.0\.odd"):
        checkpointer.due(1) if wrapped else checkpointer.check_optimizers()


def test_an_entry_may_need_a_preparation_that_only_the_saves_get(checkpointer):
    calls = []

    class Sharded(App):
        def state_dict(self):
            calls.append(self)
            raise RuntimeError("not consolidated")

    state = {"x": Sharded(*build())}
    checkpointer.restore(state)
    for step in range(3):
        checkpointer.due(step)
    assert calls
    with pytest.raises(UnsavableState, match="'x' cannot be saved"):
        checkpointer.check(state)
