"""A rehearsal protects a framework's checkpoints, even if the script does not use that framework's integration."""

import inspect
import sys
import traceback
from types import SimpleNamespace

import pytest

from perdure.protocol.frameworks import FRAMEWORKS
from perdure.protocol.patching.patches import Patches
from perdure.protocol.rehearsal import CheckpointRedirect
from perdure.worker_runtime.rehearsal.frameworks import RehearsedFrameworks


class TrainingArguments:
    output_dir = "/real/out"
    push_to_hub = True

    def __post_init__(self):
        pass


class Trainer:
    model = "model"
    optimizer = "optimizer"
    lr_scheduler = None

    def __init__(self):
        self.args = TrainingArguments()

    def train(self, resume_from_checkpoint=None):
        self.callers = [frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(inspect.currentframe())]
        self.training_step("batch")
        return resume_from_checkpoint

    def training_step(self, inputs):
        pass


@pytest.fixture
def frameworks(tmp_path, monkeypatch):
    for spec in FRAMEWORKS.values():
        for name in spec.rehearsal_adapters:
            monkeypatch.delitem(sys.modules, name, raising=False)
    module = SimpleNamespace(Trainer=Trainer, TrainingArguments=TrainingArguments)
    monkeypatch.setitem(sys.modules, "transformers.trainer", module)
    frameworks = RehearsedFrameworks(CheckpointRedirect(str(tmp_path)), lambda save: save())
    with Patches() as patches:
        frameworks.install(patches)
        yield frameworks


def test_a_trainer_uses_only_the_rehearsals_checkpoints(frameworks, tmp_path):
    trainer = Trainer()
    assert trainer.train("/real/out/checkpoint-3") is None
    assert trainer.args.output_dir == f"{tmp_path}/real/out"
    assert not trainer.args.push_to_hub
    rehearsed = f"{trainer.args.output_dir}/checkpoint-3"
    assert trainer.train(resume_from_checkpoint=rehearsed) == rehearsed


def test_the_trained_objects_and_the_batch_are_known_until_the_round_ends(frameworks):
    trainer = Trainer()
    trainer.train()
    trainer.lr_scheduler = "created later"
    assert frameworks.trained_objects() == {"model": "model", "optimizer": "optimizer", "lr_scheduler": "created later"}
    assert frameworks.batch == [trainer, "batch", {}]
    frameworks.end_round()
    assert not frameworks.is_training
    assert frameworks.batch is None


def test_a_rehearsal_does_not_make_a_training_look_like_that_of_an_integration(frameworks):
    """The runtime treats a `restore` differently if an integration is among its callers."""
    trainer = Trainer()
    trainer.train()
    assert "perdure.protocol.patching.patches" in trainer.callers
    assert not [name for name in trainer.callers if name.startswith("perdure.integrations.")]
