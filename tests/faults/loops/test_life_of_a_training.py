"""A training in perdure's loop goes through the tasks of docs/training.md, with that page's scripts.

The spike, the rate and the evaluation from an event have their own tests.
"""

import json
import stat
from functools import partial

import pytest
import torch
from safetensors.torch import load_file

from perdure.protocol.exit_codes import ExitCode

from ...training_recipes import LOOP, Recipes
from ..operator_commands import steps_in

READ_BY_OTHERS = stat.S_IRGRP | stat.S_IROTH
SETUP = """
import torch

torch.manual_seed(0)
layers = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Dropout(0.2))
optimizer = torch.optim.Adam(layers.parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9)

def trained_state():
    return {
        "weights": {name: each.tolist() for name, each in layers.state_dict().items()},
        "moments": [optimizer.state[each]["exp_avg"].tolist() for each in layers.parameters()],
        "schedule": [scheduler.last_epoch, optimizer.param_groups[0]["lr"]],
    }
"""
TRAINING = """
import json, os, time, perdure
from pathlib import Path
from torch.utils.data import DataLoader, DistributedSampler

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(layers)
data = torch.arange(3.0 * int(os.environ["SAMPLES"])).reshape(-1, 3).sin()
loader = DataLoader(data, 2, sampler=DistributedSampler(data))

last_step = int(os.environ["END"])
for step, batch in perdure.steps(last_step, loader=loader, model=model, optimizer=optimizer, scheduler=scheduler):
    while step == 6 and Path(os.environ["HOLD"]).exists():
        time.sleep(0.02)
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    time.sleep(0.05)  # a step's duration
    if torch.distributed.get_rank() == 0:
        Path(f"step-{step}.json").write_text(json.dumps(trained_state()))
"""


def states_of(job):
    """Return the state after each step that the job has trained."""
    return {int(path.stem.removeprefix("step-")): json.loads(path.read_text()) for path in job.folder.glob("step-*")}


@pytest.mark.fault
@pytest.mark.release
def test_the_recipes_work_in_turn(launch, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sizes = {"--nproc 8": "--nproc 2", "--nproc 4": "--nproc 1", "iter_0041000": "iter_0000004", "41000": 4}
    recipes = Recipes(LOOP, sizes | {"12500": 4, "/data/": f"{tmp_path}/"})
    save, hold = tmp_path / "llama", tmp_path / "hold"
    jobs = []

    def start(words, *, end=12, samples=80, hold="nothing", run_dir=None):
        *options, _script = words
        options += ["--run-dir", str(run_dir or "run"), "--save-interval", "4", "--on-busy", "wait", "--"]
        env = {"END": str(end), "SAMPLES": str(samples), "HOLD": str(hold)}
        jobs.append(launch(TRAINING, head=SETUP, launcher=lambda _: options, env=env, run_dir=run_dir))
        return jobs[-1]

    def train(words, **changes):
        job = start(words, **changes)
        assert job.wait_end() == 0, job.output()
        return states_of(job)

    hold.touch()
    usual = ["--nproc", "2", "--save", str(save), "train.py"]
    first = start(usual, end=10**6, hold=hold)
    first.wait_log("checkpoint", "step 4 ")

    # An export, a branch and a mark, while the job runs
    recipes.run("Exporting or converting the model", "export")
    exported = {name: each.tolist() for name, each in load_file("my-model/model.safetensors").items()}
    at_step_4 = json.loads((first.folder / "step-4.json").read_text())
    assert exported == at_step_4["weights"]
    recipes.run("A branch from an older step", "checkpoints copy", run=train)
    branch = states_of(jobs[-1])
    assert sorted(branch) == [*range(5, 13)]
    assert steps_in(save) == [4]
    recipes.run("Milestones", "unkeep", first)

    hold.unlink()
    first.wait_log("checkpoint", "step 8 ")
    assert "resumes from step 4" in recipes.run("Rolling back", "rollback 41000 JOB", first)

    # Other GPUs, in the same run directory
    def train_on(words):
        stopped_at = json.loads((first.run_dir / "verdict.json").read_text())["safe_step"]
        assert sorted(train(words, end=stopped_at + 2, run_dir=first.run_dir)) == [stopped_at + 1, stopped_at + 2]

    recipes.run("Other GPUs", "stop", first, run=train_on)
    assert first.wait_end() == ExitCode.TERMINATED

    # Another blend
    newest = max(states_of(jobs[-1]))
    refused = start(usual, end=newest + 1, samples=120)
    assert refused.wait_end() == ExitCode.STATE_MISMATCH, refused.output()
    recipes.run("Another blend of data", "--inexact-data", run=partial(train, end=newest + 1, samples=120))
    assert sorted(states_of(jobs[-1])) == [newest + 1]
    assert sorted(train(usual, end=newest + 2, samples=120)) == [newest + 2]

    # A rollback without a job, which the successor's copy has too
    recipes.run("Rolling back", "rollback 41000 --save")
    recipes.run("Rolling back", "prune")
    assert steps_in(save) == [4]
    readers = {path.stat().st_mode & READ_BY_OTHERS for path in (save, *save.rglob("*"))}
    assert len(readers) == 1, "whoever can read the directory can copy all of it"
    recipes.run("Handing a training over", "cp -a", run=train)
    assert states_of(jobs[-1]) == branch

    # Leaving
    recipes.run("Leaving perdure", "dcp_to_torch")
    script = {}
    exec(SETUP, script)
    script["model"] = torch.nn.ModuleDict({"module": script["layers"]})  # has the names of DDP
    exec(recipes.python("Leaving perdure"), script)
    assert script["trained_state"]() == at_step_4
