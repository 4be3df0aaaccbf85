"""A rehearsal neither loads nor writes Megatron's real checkpoints."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from perdure.integrations.megatron.settings import adopt_job_settings
from perdure.protocol.rehearsal import CheckpointRedirect, activate_redirect
from perdure.protocol.settings import Settings

SAVE = "/scratch/durable"


@pytest.fixture(autouse=True)
def _rehearsing():
    activate_redirect(CheckpointRedirect("/scratch"))
    yield
    activate_redirect(None)


@pytest.mark.parametrize(
    ("load", "finetune", "loaded"),
    [
        ("/real/out", False, SAVE),
        ("/real/out", True, SAVE),
        ("/real/earlier", False, SAVE),
        ("/real/pretrained", True, "/real/pretrained"),
    ],
)
def test_only_initial_weights_come_from_a_real_directory(load, finetune, loaded):
    checkpoint = SimpleNamespace(save="/real/out", load=load, finetune=finetune)
    loader = SimpleNamespace(dataloader_save="/real/data", dataloader_load="/real/data")
    checkpoint.non_persistent_ckpt_type = None
    checkpoint.non_persistent_local_ckpt_dir = None
    blocks = {"checkpoint": checkpoint, "train": SimpleNamespace(), "rerun_state_machine": SimpleNamespace()}
    adopt_job_settings(blocks | {"dataset": loader}, MagicMock(settings=Settings(save=SAVE)))
    assert (checkpoint.save, checkpoint.load) == (SAVE, loaded)
    assert loader.dataloader_save == loader.dataloader_load == "/scratch/real/data"
