"""A framework's training keeps its last good checkpoint. The loss is NaN from step 4 on."""

import sys

import pytest

from ...mentions import Mentions
from ...suites import in_release
from ..decorated_trainers import _preload  # noqa: F401
from ..framework_scripts import DEADLINE_S, OFFLINE

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

HUGGINGFACE = """
import torch, transformers

class Network(torch.nn.Linear):
    def forward(self, inputs):
        return {"loss": super().forward(inputs).sum() * (float("nan") if trainer.state.global_step == 3 else 1)}

class OwnSaves(transformers.Trainer):
    def _save_checkpoint(self, *args, **kwargs):
        super()._save_checkpoint(*args, **kwargs)

args = transformers.TrainingArguments("out", use_cpu=True, max_steps=10, save_steps=2, save_total_limit=2)
trainer = TRAINER(Network(4, 1), args, train_dataset=[{"inputs": torch.ones(4)}] * 80)
trainer.train()
"""

LIGHTNING = """
import torch, lightning.pytorch as pl

class Network(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return self.layer(batch).sum() * (float("nan") if self.global_step == 3 else 1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

trainer = pl.Trainer(max_steps=10, accelerator="cpu", logger=False, enable_checkpointing=False)
trainer.fit(Network(), torch.utils.data.DataLoader(torch.ones(20, 4)))
"""

OWN_LIGHTNING = (
    LIGHTNING[: LIGHTNING.index("trainer =")]
    + """
class OwnSaves(pl.Trainer):
    def save_checkpoint(self, *args, **kwargs):
        super().save_checkpoint(*args, **kwargs)

pl.callbacks.ModelCheckpoint.FILE_EXTENSION = ""
saves = pl.callbacks.ModelCheckpoint("out", "{step}", monitor="step", mode="max", save_top_k=2, every_n_train_steps=2)
trainer = OwnSaves(max_steps=10, accelerator="cpu", logger=False, callbacks=[saves])
trainer.fit(Network(), torch.utils.data.DataLoader(torch.ones(20, 4)))
"""
)

SCRIPTS = {
    "lightning-fallback": ("lightning", OWN_LIGHTNING, "out/step="),
    "fallback": ("huggingface", HUGGINGFACE.replace("TRAINER", "OwnSaves"), "out/checkpoint-"),
    "huggingface": ("huggingface", HUGGINGFACE.replace("TRAINER", "transformers.Trainer"), "save/iter_"),
    "lightning": ("lightning", LIGHTNING, "save/iter_"),
}


@pytest.mark.parametrize("name", ["fallback", "lightning-fallback", in_release("huggingface"), in_release("lightning")])
def test_the_last_good_checkpoint_stays(launch, tmp_path, name):
    framework, source, prefix = SCRIPTS[name]
    command = (sys.executable, "-m", "perdure.integrations.attach", framework, "train.py")
    saves = {"save": tmp_path / "save", "save_interval": 2, "most_recent_k": 2, "on_busy": "wait"}
    job = launch(f"os.chdir({str(tmp_path)!r}){source}", nproc=1, command=command, env=OFFLINE, **saves)
    assert job.wait_end(DEADLINE_S) == 0
    kept = [int(str(path).rpartition(prefix)[2]) for path in tmp_path.glob(f"{prefix}*")]
    assert sorted(kept) == [2, 8, 10]
    assert [line["step"] for line in job.log("diverged")] == [4]
    assert job.log("ended")[-1]["text"] == Mentions("finite", "step 4")


@pytest.mark.parametrize(("bad_step", "left"), [(5, [2, 10]), (6, [4, 10]), (100, [10])])
@pytest.mark.parametrize("name", ["fallback", in_release("lightning-fallback")])
def test_a_limit_of_one_awaits_the_loss_after_a_checkpoint(launch, tmp_path, name, bad_step, left):
    """The script lists the checkpoints itself, because no deletion may be left when the training returns."""
    framework, source, prefix = SCRIPTS[name]
    source = source.replace("global_step == 3", f"global_step == {bad_step - 1}")
    source = source.replace("save_total_limit=2", "save_total_limit=1").replace("save_top_k=2", "save_top_k=1")
    source += f"import glob; open('left', 'w').write(' '.join(glob.glob('{prefix}*')))"
    command = (sys.executable, "-m", "perdure.integrations.attach", framework, "train.py")
    job = launch(f"os.chdir({str(tmp_path)!r}){source}", nproc=1, command=command, env=OFFLINE, save=tmp_path / "save")
    assert job.wait_end(DEADLINE_S) == 0
    assert sorted(map(int, (tmp_path / "left").read_text().replace(prefix, "").split())) == left
