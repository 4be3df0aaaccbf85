"""A training in perdure's loop goes through the tasks of docs/training.md, with that page's commands.

The spike, the rate, the milestones and the evaluation from an event have their own tests.
"""

import json
import stat
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file

from perdure.protocol.exit_codes import ExitCode

from ...training_recipes import Recipes
from ...warm import run_warm
from ..operator_commands import begin, outcome, perdure, steps_in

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
    recipes = Recipes(sizes | {"/data/": f"{tmp_path}/"})
    save, hold = tmp_path / "llama", tmp_path / "hold"

    def start(words, *, end=12, samples=80, hold="nothing"):
        _perdure, _run, *options, _script = words
        options += ["--run-dir", "run", "--save-interval", "4", "--on-busy", "wait", "--"]
        env = {"END": str(end), "SAMPLES": str(samples), "HOLD": str(hold)}
        return launch(TRAINING, head=SETUP, launcher=lambda _: options, env=env)

    def train(words, **changes):
        job = start(words, **changes)
        assert job.wait_end() == 0, job.output()
        return states_of(job)

    def run_command(title, having):
        code, output = perdure(first, *recipes.command(title, having)[1:])
        assert code == 0, output

    hold.touch()
    first = start(["perdure", "run", "--nproc", "2", "--save", str(save), "train.py"], hold=hold)
    first.wait_log("checkpoint", "step 4 ")
    first.wait_for((first.folder / "step-5.json").exists, "step 5")

    # An export and a branch, while the job runs
    run_command("Exporting or converting the model", "export")
    exported = {name: each.tolist() for name, each in load_file("my-model/model.safetensors").items()}
    assert exported == states_of(first)[4]["weights"]
    run_command("A branch from an older step", "checkpoints copy")
    branch = train(recipes.command("A branch from an older step", " train.py"))
    assert sorted(branch) == [*range(5, 13)]
    assert steps_in(save) == [4]

    assert recipes.command("Other GPUs", "stop") == ["perdure", "stop", "JOB"]
    stop = begin(first, "stop")
    first.wait_log("stop_step")
    hold.unlink()
    outcome(stop)
    first.wait_end()
    stopped_at = max(states_of(first))

    # Handing over
    readers = {path.stat().st_mode & READ_BY_OTHERS for path in (save, *save.rglob("*"))}
    assert len(readers) == 1, "whoever can read the directory can copy all of it"
    subprocess.run(recipes.command("Handing a training over", "cp -a"), check=True)
    handed_over = train(recipes.command("Handing a training over", " train.py"))
    assert handed_over == {step: branch[step] for step in range(stopped_at + 1, 13)}

    assert sorted(train(recipes.command("Other GPUs", " train.py"))) == [*range(stopped_at + 1, 13)]

    # Another blend
    blend = recipes.command("Another blend of data", " train.py")
    without_option = [word for word in blend if word not in ("--inexact-data", "allow")]
    refused = start(without_option, end=14, samples=120)
    assert refused.wait_end() == ExitCode.STATE_MISMATCH, refused.output()
    assert sorted(train(blend, end=14, samples=120)) == [13, 14]
    assert sorted(train(without_option, end=16, samples=120)) == [15, 16]

    # Leaving
    _python, *conversion = recipes.command("Leaving perdure", "dcp_to_torch")
    converted = run_warm([sys.executable, *conversion], cwd=tmp_path)
    assert converted.returncode == 0, converted.stderr
    script = {}
    exec(SETUP, script)
    script["model"] = torch.nn.ModuleDict({"module": script["layers"]})  # has the names of DDP
    exec(recipes.python("Leaving perdure"), script)
    assert script["trained_state"]() == states_of(first)[4]
