"""The manual's recipe halves the rest of a schedule after a rollback, and a later fault does not halve it again."""

import re

import pytest
import torch
from torch.optim import lr_scheduler

from ...training_recipes import LOOP, Recipes
from ...warm import WITH_TORCH, WarmPopen
from ..decorated_trainers import PRELOADED
from ..framework_scripts import DEADLINE_S, OFFLINE

STEPS = {"41000": 4, "100000": 10}
SCALE, OWN_LOOP, CALLBACK = (
    Recipes(LOOP, STEPS).python("A lower learning rate", having)
    for having in ("def scale", "perdure.steps", "Callback")
)

HEAD = """
import os, torch, transformers, perdure

class Net(torch.nn.Linear):
    def forward(self, x):
        step, rate = position()
        if step == 8 and "FAILS" in os.environ and os.environ["PERDURE_ROUND"] == "0":
            raise OSError("injected")
        print(f"rate {step} {rate}", flush=True)
        return {"loss": super().forward(x).sum()}

torch.manual_seed(0)
model = Net(1, 1)
RATE = float(os.environ.get("RATE", 0.1))
"""
WITH_LOOP = """
loader = torch.utils.data.DataLoader(torch.ones(16, 1))
optimizer = torch.optim.AdamW(model.parameters(), RATE)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10)

def position():
    return step, optimizer.param_groups[0]["lr"]

def train_step(batch):
    model(batch)["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
"""
WITH_TRAINER = """
args = transformers.TrainingArguments(
    "out", learning_rate=RATE, max_steps=10, warmup_steps=2, save_strategy="no", use_cpu=True, disable_tqdm=True
)
trainer = transformers.Trainer(model, args, train_dataset=[{"x": row} for row in torch.ones(128, 1)])

def position():
    return trainer.state.global_step + 1, trainer.optimizer.param_groups[0]["lr"]
"""
SCRIPTS = {
    "loop": (WITH_LOOP + re.sub(r" +if .*\n.*\n", "", OWN_LOOP), WITH_LOOP + SCALE + OWN_LOOP),
    "huggingface": (WITH_TRAINER + "trainer.train()", WITH_TRAINER + SCALE + CALLBACK + "trainer.train()"),
}


def rates_of(job):
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    return {int(step): float(rate) for step, rate in re.findall(r"^rate (\d+) (\S+)", job.output(), re.M)}


@pytest.mark.fault
@pytest.mark.xdist_group("integrations")
@pytest.mark.parametrize("framework", SCRIPTS)
def test_the_rates_are_halved_once_after_a_rollback(launch, tmp_path, monkeypatch, framework):
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    before, after = (source.replace('"out"', f'"{tmp_path}/out"') for source in SCRIPTS[framework])
    options = {"head": HEAD, "nproc": 1, "framework": framework, "save": tmp_path / "saves", "save_interval": 4}
    original = rates_of(launch(before, env=OFFLINE, on_busy="wait", **options))
    recipes = Recipes(LOOP, STEPS | {"/data/llama": options["save"]})
    recipes.run("Rolling back", "rollback 41000 --save")
    job = launch(after, env=OFFLINE | {"FAILS": "1", "RATE": "0.001"}, **options)
    assert rates_of(job) == {step: original[step] / 2 for step in range(5, 11)}
    assert "OSError: injected" in job.output()
    advice = [line["text"] for line in job.log() if "although this job starts with" in line["text"]]
    assert advice
    assert all(text.endswith("training.md#a-lower-learning-rate") for text in advice)


def with_warm_up(optimizer):
    parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, 10)]
    return lr_scheduler.SequentialLR(optimizer, parts, [6])


@pytest.mark.parametrize(
    "create",
    [
        with_warm_up,
        lambda optimizer: lr_scheduler.StepLR(optimizer, 3),
        lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 1.0, 12),
        lambda optimizer: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 3),
    ],
)
def test_the_function_keeps_the_shape_of_a_schedule(create):
    names = {}
    exec(SCALE, names)

    def rates(factor):
        optimizer = torch.optim.SGD([torch.zeros(1)], 0.1)
        scheduler = create(optimizer)
        for step in range(10):
            if step == 4:
                names["scale_learning_rate"](optimizer, scheduler, factor)
            if step >= 4:
                yield optimizer.param_groups[0]["lr"] / factor
            optimizer.step()
            scheduler.step()

    assert list(rates(0.5)) == list(rates(1))
