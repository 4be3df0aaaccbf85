"""The next fold does not get the finished model of the first, but a later evaluation does."""

import os
import sys

import pytest

from perdure.cli.launch.framework_option import attached

from .framework_scripts import OFFLINE
from .test_integrations import _preload  # noqa: F401

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

HEAD = """
import os, sys, torch, perdure
from pathlib import Path
from torch.utils.data import DataLoader

os.chdir(Path(__file__).parent)
torch.manual_seed(0)
data = [{"x": row} for index, row in enumerate(torch.randn(12, 3)) if f"--fold={index % 3}" not in sys.argv]
"""
LOOP = """
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters())
for epoch, batches in perdure.epochs(2, loader=DataLoader(data, 4, shuffle=True), model=model, optimizer=optimizer):
    for batch in batches:
        optimizer.zero_grad()
        model(batch["x"]).sum().backward()
        optimizer.step()
"""
HUGGINGFACE = """
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}

class OwnSaves(Trainer):
    def _save_checkpoint(self, *args, **kwargs):
        super()._save_checkpoint(*args, **kwargs)

kind = OwnSaves if "--level=fallback" in sys.argv else Trainer
kind(Model(3, 1), TrainingArguments("out", max_steps=4, use_cpu=True), train_dataset=data).train()
"""
LIGHTNING = """
import lightning.pytorch as pl

class Model(pl.LightningModule):
    def training_step(self, batch):
        return self.layer(batch["x"]).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

class OwnLoads(pl.strategies.SingleDeviceStrategy):
    def load_checkpoint(self, *args, **kwargs):
        return super().load_checkpoint(*args, **kwargs)

model = Model()
model.layer = torch.nn.Linear(3, 1)
strategy = OwnLoads() if "--level=fallback" in sys.argv else "auto"
pl.Trainer(max_epochs=2, accelerator="cpu", strategy=strategy, logger=False).fit(model, DataLoader(data, 4))
"""
BODIES = {"loop": LOOP, "huggingface": HUGGINGFACE, "lightning": LIGHTNING}


@pytest.mark.parametrize(
    ("framework", "level"),
    [
        *((framework, "exact") for framework in BODIES),
        *(pytest.param(framework, "fallback", marks=pytest.mark.release) for framework in ("huggingface", "lightning")),
    ],
)
def test_another_fold_is_refused_and_an_evaluation_continues(launch, tmp_path, framework, level):
    script = tmp_path / "folds.py"
    script.write_text(f"{HEAD}{BODIES[framework]}Path('evaluated').touch()")
    evaluated = tmp_path / "evaluated"
    options = {"nproc": 2 if framework == "loop" else 1, "save": tmp_path / "saved", "exit_interval": 4}

    def run(code, *arguments):
        command = [sys.executable, str(script), f"--level={level}", *arguments]
        job = launch("", command=attached(framework, command, os.environ), env=OFFLINE, torch=True, **options)
        assert job.wait_end() == code, job.output()
        assert evaluated.exists() == (code == 0)
        evaluated.unlink(missing_ok=True)
        return job.output(), (job.run_dir / "verdict.json").read_text()

    output, verdict = run(0, "--fold=0", "--token", "hunter2")
    assert ("fallback level" in output) == (level == "fallback")
    assert "no step ran" not in verdict
    assert "exit_interval" not in verdict, "the training is finished, although at a multiple of that"
    output, verdict = run(97, "--fold=1", "--token", "hunter2")
    assert "other training data" in verdict
    output, verdict = run(0, "--fold=0", "--token", "hunter3", "--evaluate")
    assert "--evaluate, --token" in output
    assert "no step ran" in verdict
    assert [path for path in tmp_path.rglob("*") if path.is_file() and b"hunter" in path.read_bytes()] == []


RESHUFFLES = """
class Row:
    def __init__(self, number):
        self.number = number

class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.rows = [Row(number) for number in range(300)]

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index].number

data = Rows()
for _ in perdure.steps(3, loader=DataLoader(data), model=torch.nn.Linear(1, 1)):
    data.rows = data.rows[::-1]
"""


@pytest.mark.release
def test_an_order_that_the_training_has_changed_is_not_other_data(launch, tmp_path):
    for argument in ("--train", "--evaluate"):
        script = tmp_path / "reshuffles.py"
        script.write_text(HEAD + RESHUFFLES)
        command = attached("loop", [sys.executable, str(script), argument], os.environ)
        job = launch("", command=command, env=OFFLINE, torch=True, nproc=1, save=tmp_path / "saved")
        assert job.wait_end() == 0, job.output()
    assert "no step ran" in job.reason()
