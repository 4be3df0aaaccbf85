"""A script that does not expect an attribute to be restored gets a warning with the attribute's name."""

import re

import pytest

from ...warm import WITH_TORCH, WarmPopen
from ..decorated_trainers import PRELOADED
from ..framework_scripts import DEADLINE_S, OFFLINE, library_variables  # noqa: F401

pytestmark = pytest.mark.fault

CATCHES_UP = """
import torch

def advance(model, step):
    model.temperature *= 0.9
    model.seen.add_(3)
    if step % 2 == 0:
        model.schedule["noise"] -= 0.125

@perdure.resilient
def train(round):
    model = torch.nn.Linear(1, 1)
    vars(model).update(temperature=8.0, seen=torch.zeros(()), schedule={"noise": 1.0}, calls=0, assigned=1.0)
    state = perdure.exact_state(model=model)
    done = round.checkpointer.restore(state) or 0
    for step in range(1, done + 1):
        advance(model, step)
    model.assigned = 0.5**done
    for step in range(done + 1, done + 5):
        advance(model, step)
        model.calls += 1
        model.assigned *= 0.5
        round.ping(step)
        if (ASKS and round.checkpointer.due(step)) or step == done + 4:
            round.checkpointer.save(step, state, last=True)

train()
"""


def warnings_of(job):
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    return "\n".join(line["text"] for line in job.log() if line["level"] == "warning")


@pytest.mark.parametrize("asks_in_each_step", [True, False])
def test_only_the_attributes_that_catch_up_are_named(launch, tmp_path, asks_in_each_step):
    source = CATCHES_UP.replace("ASKS", str(asks_in_each_step))
    for expected in (set(), {"temperature", "seen", "schedule"}):
        job = launch(source, nproc=1, save=tmp_path / "saves")
        assert set(re.findall(r"model\.(\w+)", warnings_of(job))) == expected


HUGGINGFACE = """
import torch, transformers

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}

class Counts(transformers.TrainerCallback):
    total = 0
    def on_step_end(self, *_, **__):
        self.total += 1

class Stops(transformers.TrainerCallback):
    def on_train_begin(self, *_, **__):
        self.in_this_job = 0
    def on_step_end(self, args, state, control, **_):
        self.in_this_job += 1
        control.should_training_stop = self.in_this_job >= 3

args = transformers.TrainingArguments("out", max_steps=30, save_strategy="no", use_cpu=True, report_to=[])
data = [{"x": row} for row in torch.ones(64, 1)]
transformers.Trainer(Net(1, 1), args, train_dataset=data, callbacks=[Counts(), Stops()]).train()
"""

LIGHTNING = """
import torch, lightning

class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.total = 0
    def training_step(self, batch):
        self.total += 1
        return self.layer(batch).sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

class Stops(lightning.Callback):
    in_this_job = 0
    def on_train_epoch_end(self, trainer, _):
        self.in_this_job += 1
        trainer.should_stop = self.in_this_job >= 2

options = dict(accelerator="cpu", logger=False, enable_checkpointing=False, default_root_dir="out")
trainer = lightning.Trainer(max_epochs=9, callbacks=[Stops()], **options)
trainer.fit(Net(), torch.utils.data.DataLoader(torch.ones(2, 1)))
"""


@pytest.mark.xdist_group("integrations")
@pytest.mark.parametrize("framework", ["huggingface", "lightning"])
def test_a_counter_that_has_stopped_the_previous_job_is_named(launch, tmp_path, monkeypatch, framework):
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    source = {"huggingface": HUGGINGFACE, "lightning": LIGHTNING}[framework].replace('"out"', f'"{tmp_path}/out"')
    for is_resumed in (False, True):
        job = launch(source, head="", nproc=1, env=OFFLINE, framework=framework, save=tmp_path / "saves")
        warnings = warnings_of(job)
        assert (".in_this_job" in warnings) == is_resumed
        assert ".total" not in warnings
