"""The current, the last and the tracked step with each version of Megatron-LM, whose globals are stand-ins here."""

import shutil
import sys
from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch

from perdure.checkpoint_io.format.extra_files import TRAIN_STATE, TRAIN_STATE_TRACKER
from perdure.checkpoint_io.format.names import TRACKER, committed_name
from perdure.integrations.megatron.checkpoints.directory import tracked_step
from perdure.integrations.megatron.lm.steps import finished_steps, last_step


@pytest.fixture
def install(monkeypatch):
    def install(train_state=None, **arguments):
        state = None if train_state is None else SimpleNamespace(iteration=train_state)
        variables = SimpleNamespace(_GLOBAL_ARGS=Namespace(**arguments), _GLOBAL_TRAIN_STATE=state)
        monkeypatch.setitem(sys.modules, "megatron.training.global_vars", variables)
        monkeypatch.setitem(sys.modules, "megatron.training.checkpointing", SimpleNamespace())

    return install


@pytest.mark.parametrize(
    ("counters", "step"),
    [
        pytest.param({"iteration": 0, "curr_iteration": 0, "consumed_train_samples": 0}, 0, id="0.19-new"),
        pytest.param({"iteration": 0, "curr_iteration": 0, "consumed_train_samples": 4}, 1, id="0.19-first"),
        pytest.param({"iteration": 6, "curr_iteration": 0, "consumed_train_samples": 24}, 6, id="0.19-loaded"),
        pytest.param({"iteration": 6, "curr_iteration": 7, "consumed_train_samples": 32}, 8, id="0.19-later"),
        pytest.param({"train_state": 0, "iteration": 6, "consumed_train_samples": 24}, 6, id="0.20-loaded"),
        pytest.param(
            {"train_state": 2, "iteration": 6, "curr_iteration": 7, "consumed_train_samples": 32}, 8, id="0.20-later"
        ),
        pytest.param({"train_state": 0, "curr_iteration": 0}, 0, id="0.21-new"),
        pytest.param({"train_state": 8, "curr_iteration": 0}, 8, id="0.21-later"),
    ],
)
def test_the_step_is_right_whichever_counter_a_version_advances(install, counters, step):
    install(**counters)
    assert finished_steps() == step


@pytest.mark.parametrize(
    ("arguments", "step"),
    [
        ({"train_iters": None}, 9),
        ({"train_iters": None, "step_batch_size_schedule": "0:2 100:4"}, None),
        ({"train_iters": 11, "step_batch_size_schedule": "0:2 100:4"}, 11),
    ],
)
def test_the_last_step_follows_from_the_samples_unless_the_batch_grows(install, arguments, step):
    install(**arguments)
    train = SimpleNamespace(**arguments | {"train_iters": None}, train_samples=38, global_batch_size=4)
    assert last_step(train) == step


def save(root, step, *, counted):
    checkpoint = root / committed_name(step)
    checkpoint.mkdir()
    torch.save({"step": torch.tensor(counted)}, checkpoint / TRAIN_STATE)
    shutil.copy(checkpoint / TRAIN_STATE, root / TRAIN_STATE_TRACKER)
    (root / TRACKER).write_text(str(step))


def test_a_count_that_has_begun_anew_does_not_hide_the_newest_checkpoint(tmp_path):
    save(tmp_path, 4, counted=4)
    save(tmp_path, 8, counted=4)
    assert tracked_step(tmp_path) == 8


def test_an_edited_text_file_counts_only_for_a_version_that_reads_it(install, tmp_path):
    save(tmp_path, 4, counted=4)
    save(tmp_path, 8, counted=8)
    (tmp_path / TRACKER).write_text("4")
    assert tracked_step(tmp_path) == 8
    install()
    assert tracked_step(tmp_path) == 4
    sys.modules["megatron.training.checkpointing"].read_train_state = print
    assert tracked_step(tmp_path) == 8
