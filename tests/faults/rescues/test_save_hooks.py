"""By default, standby checkpoints do not run a hook for saving that changes a parameter."""

import pytest

from ...mentions import Mentions
from ..decorated_trainers import _preload  # noqa: F401  # a fixture

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

PRELUDE = """
import torch, torch.distributed as dist
from perdure.checkpoint_io.saving.standby_interval import Agreement

Agreement.has_elapsed = lambda self, step, interval: step > self.tried_step
"""

LIGHTNING = """
import lightning, perdure.lightning

@perdure.lightning.resilient
def train(round):
    emit("entered", round)

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 2)
            self.frozen = torch.nn.Parameter(torch.zeros(2), requires_grad=False)

        def training_step(self, rows, index):
            if CHANGES and (self.global_step, round.index) == (10, 0):
                round.checkpointer.finish()
                dist.barrier()
                raise ValueError("planned")
            return self.layer(rows).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

        def on_save_checkpoint(self, checkpoint):
            if round.rank == 1:
                emit("hook", round, step=self.global_step)
                self.frozen.data += CHANGES

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_steps=12, accelerator="cpu", devices=2, strategy="ddp", **quiet)
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(40, 2)))
train()
"""

LOOP = """
class Merging(torch.nn.Linear):
    @torch.no_grad()
    def state_dict(self, *args, **kwargs):
        self.bias += 1
        return super().state_dict(*args, **kwargs)

@perdure.resilient
def train(round):
    model = Merging(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    for _ in round.steps(40, model=model, optimizer=optimizer):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
train()
"""


def warnings_of(job):
    return [line["text"] for line in job.log("rank") if "further steps" in line["text"]]


def test_a_hook_that_changes_a_parameter_on_one_rank_runs_only_for_saves_also_after_a_restart(launch, tmp_path):
    job = launch(f"CHANGES = 1{PRELUDE}{LIGHTNING}", nproc=2, save=tmp_path / "save", save_interval=8)
    assert job.wait_end() == 0
    job.assert_rounds(2)
    assert [event.more["step"] for event in job.events("hook")] == [1, 8, 12]
    assert job.log("at_risk")[-1]["text"] == Mentions("changed a parameter", "standby_interval = auto")
    assert warnings_of(job) == []


def test_any_other_hook_gets_one_warning(launch, tmp_path):
    job = launch(f"CHANGES = 0{PRELUDE}{LIGHTNING}", nproc=2, save=tmp_path / "save", save_interval=8)
    assert job.wait_end() == 0
    assert {event.more["step"] for event in job.events("hook")} > {1, 8, 12}
    assert warnings_of(job) == [Mentions("Model.on_save_checkpoint", "standby_interval = off")]


def test_a_state_dict_method_in_perdures_loop_is_checked_too(launch, tmp_path):
    job = launch(PRELUDE + LOOP, nproc=1, save=tmp_path / "save", save_interval=100)
    assert job.wait_end() == 0
    assert job.log("at_risk")[-1]["text"] == Mentions("changed a parameter", "standby_interval = auto")
