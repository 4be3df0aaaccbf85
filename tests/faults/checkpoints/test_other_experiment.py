"""A launch whose options have other values does not get a finished training's model, unless it names the step."""

import os
import sys

import pytest

from perdure.cli.launch.framework_option import attached

from ...mentions import Mentions
from ..decorated_trainers import _preload  # noqa: F401
from ..framework_scripts import OFFLINE

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

HEAD = """
import os, sys, torch, perdure
from pathlib import Path
from torch.utils.data import DataLoader

os.chdir(Path(__file__).parent)
torch.manual_seed(0)
rate = float(os.environ.get("RATE", "0.001"))
data = [{"x": row} for index, row in enumerate(torch.randn(12, 3)) if f"--fold={index % 3}" not in sys.argv]
"""
LOOP = """
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), rate)
loader = DataLoader(data, 4, shuffle=True)
epochs = int(os.environ.get("EPOCHS", "2"))
for epoch, batches in perdure.epochs(epochs, loader=loader, model=model, optimizer=optimizer):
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
kind(Model(3, 1), TrainingArguments("out", max_steps=4, learning_rate=rate, use_cpu=True), train_dataset=data).train()
"""
LIGHTNING = """
import lightning.pytorch as pl

class Model(pl.LightningModule):
    def training_step(self, batch):
        return self.layer(batch["x"]).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), rate)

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
def test_another_fold_does_not_get_the_earlier_model(launch, tmp_path, framework, level):
    script = tmp_path / "folds.py"
    script.write_text(f"{HEAD}{BODIES[framework]}Path('evaluated').touch()")
    evaluated = tmp_path / "evaluated"
    options = {"nproc": 2 if framework == "loop" else 1, "save": tmp_path / "saved", "exit_interval": 4}

    def run(*arguments, code=0, **settings):
        command = attached(framework, [sys.executable, str(script), f"--level={level}", *arguments], os.environ)
        job = launch("", command=command, env=OFFLINE, torch=True, **options, **settings)
        assert job.wait_end() == code, job.output()
        assert evaluated.exists() == (code == 0)
        evaluated.unlink(missing_ok=True)
        return job.output(), (job.run_dir / "verdict.json").read_text()

    output, verdict = run("--fold=0", "--token", "hunter2")
    assert ("fallback level" in output) == (level == "fallback")
    assert "no step ran" not in verdict
    assert "exit_interval" not in verdict, "the training is finished, although at a multiple of that"
    _, verdict = run("--fold=1", "--token", "hunter3", code=97)
    assert verdict == Mentions("--fold, --token", "--save", "--ckpt-step 4")
    assert "no step ran" in run("--fold=1", ckpt_step=4)[1]
    if framework == "loop":
        assert "no step ran" in run("--fold=0", "--evaluate")[1]
    assert [path for path in tmp_path.rglob("*") if path.is_file() and b"hunter" in path.read_bytes()] == []


@pytest.mark.parametrize(
    "framework", ["loop", *(pytest.param(name, marks=pytest.mark.release) for name in ("huggingface", "lightning"))]
)
def test_the_same_command_with_another_rate_does_not_get_the_earlier_model(launch, tmp_path, framework):
    script = tmp_path / "rates.py"
    script.write_text(f"{HEAD}{BODIES[framework]}Path('evaluated').touch()")
    evaluated = tmp_path / "evaluated"
    command = attached(framework, [sys.executable, str(script)], os.environ)

    def run(code=0, **variables):
        job = launch("", command=command, env=OFFLINE | variables, torch=True, nproc=1, save=tmp_path / "saved")
        assert job.wait_end() == code, job.output()
        assert evaluated.exists() == (code == 0)
        evaluated.unlink(missing_ok=True)
        return (job.run_dir / "verdict.json").read_text()

    run(RATE="0.1")
    assert run(RATE="0.01", code=97) == Mentions("the learning rate of", "--save", "--ckpt-step")
    if framework == "loop":
        assert "no step ran" not in run(RATE="0.01", EPOCHS="3")
        assert "no step ran" in run(RATE="0.01", EPOCHS="3"), "the job that has finished the training had this rate"


TUNER = """
import lightning.pytorch as pl

class Model(pl.LightningModule):
    def training_step(self, batch):
        return self.layer(batch["x"]).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.lr)

model = Model()
model.layer = torch.nn.Linear(3, 1)
model.lr = rate
loader = DataLoader(data, 4)
trainer = pl.Trainer(max_epochs=5, accelerator="cpu", logger=False)
if "MAX_LR" in os.environ:
    max_lr = float(os.environ["MAX_LR"])
    pl.tuner.Tuner(trainer).lr_find(model, loader, max_lr=max_lr, num_training=15, early_stop_threshold=None)
Path("rate").write_text(str(model.lr))
trainer.fit(model, loader)
"""


@pytest.mark.release
def test_a_rate_that_lightnings_tuner_has_found_is_not_compared(launch, tmp_path):
    """`MAX_LR` stands for the noise of a GPU, and its absence for a script that searches only in its first job."""
    script = tmp_path / "tuner.py"
    script.write_text(f"{HEAD}{TUNER}")
    command = attached("lightning", [sys.executable, str(script)], os.environ)
    rates = set()
    for variables in ({"MAX_LR": "0.1"}, {"MAX_LR": "0.01"}, {}):
        job = launch("", command=command, env=OFFLINE | variables, torch=True, nproc=1, save=tmp_path / "saved")
        assert job.wait_end() == 0, job.output()
        assert ("no step ran" in job.output()) == bool(rates)
        rates.add((tmp_path / "rate").read_text())
    assert len(rates) == 3
