"""The manual's recipe leaves out a range of batches in perdure's loop, which refuses `perdure rollback --skip`."""

import re

import pytest

from ...training_recipes import LOOP, Recipes
from ..operator_commands import ask

recipes = Recipes(LOOP, {"41000": 4, "41001": 5, "41200": 17})
RECIPE = recipes.python("A loss spike")
HEAD = """
import os, time, torch, torch.distributed as dist, perdure
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Dropout(0.2)))
optimizer = torch.optim.Adam(model.parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9)
data = torch.arange(120.0).reshape(40, 3).sin()
loader = DataLoader(data, 2, sampler=DistributedSampler(data))

def train_step(batch):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    if step == 20:
        print(f"weights {[each.tolist() for each in model.parameters()]}", flush=True)
    time.sleep(0.05)  # a step's duration
"""
WITHOUT_SKIP = re.sub(r" +if .*\n.*\n", "", RECIPE)


def weights_at_step_20(job):
    """Return what the two ranks have printed, each time that they have trained that step."""
    return re.findall(r"^weights (.*)", job.output(), re.M)


@pytest.mark.fault
def test_a_reload_and_a_rollback_give_the_bits_of_a_run_that_has_always_skipped(launch, tmp_path):
    job = launch(WITHOUT_SKIP, head=HEAD, nproc=2, save=tmp_path / "saves", save_interval=4, on_busy="wait")
    job.wait_for(lambda: len(weights_at_step_20(job)) == 2, "step 20")
    assert "only for a Megatron training" in ask(job, "rollback", 4, "--skip", "5-17", code=1)
    assert not job.log("rollback")

    script = tmp_path / "job0" / "train.py"
    script.write_text(script.read_text().replace(WITHOUT_SKIP, RECIPE))
    recipes.run("A loss spike", "reload", job)
    job.wait_for(lambda: len(weights_at_step_20(job)) == 4, "step 20 again")
    ask(job, "stop")
    job.wait_end()

    always = launch(RECIPE.replace("100000", "20"), head=HEAD, nproc=2)
    assert always.wait_end() == 0, always.output()
    assert weights_at_step_20(job)[2:] == weights_at_step_20(always) != weights_at_step_20(job)[:2]
