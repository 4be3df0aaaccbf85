"""Real jobs that complete, although their last line must warn of the result."""

import json
import sys

import pytest

from ...mentions import Mentions

pytestmark = pytest.mark.fault

DIVERGING = """
import torch

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step, _ in perdure.steps(int(os.environ["STEPS"]), model=model, optimizer=optimizer):
    if step == 19 and not has_flag("failed"):
        set_flag("failed")
        raise OSError("a read has failed")
    optimizer.zero_grad()
    model(torch.ones(4)).sum().backward()
    if step == 10:  # its own loss is finite, but its checkpoint is ruined
        model.weight.grad.fill_(float("nan"))
    optimizer.step()
"""

FLAKY = """
import torch, torch.distributed as dist

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step, _ in round.steps(10**6, model=model, optimizer=optimizer):
        emit("step", round, step=step)
        optimizer.zero_grad()
        for run, batches in enumerate(round.replayable(step, iter([torch.ones(4)]), model)):
            loss = model(next(batches)).square().mean()
            if round.rank == 1 and step in (2, 4) and run == 0:
                loss = loss * float("nan")
            loss.backward()
            round.validate("loss", loss)
            round.validate("norm", model.module.weight.grad.norm())
        optimizer.step()
        if round.resume is not None:
            break
        time.sleep(0.05)

train()
"""


def remarks(job):
    assert job.wait_end() == 0
    found = json.loads((job.run_dir / "verdict.json").read_text())["remarks"]
    for remark in found.values():
        assert remark in job.log("ended")[-1]["text"]
    return found


def test_the_last_good_checkpoint_outlasts_a_restart_and_the_next_job(launch, tmp_path):
    def train(steps, **knobs):
        saves = {"save": tmp_path / "save", "save_interval": 5, "most_recent_k": 2, "on_busy": "wait"}
        command = (sys.executable, "-m", "perdure.integrations.attach", "loop", "train.py")
        return launch(DIVERGING, nproc=1, command=command, env={"STEPS": str(steps)}, **saves, **knobs)

    diverged = Mentions("step 11", "step 5")
    job = train(25)
    assert remarks(job) == {"diverged": diverged}
    assert [line["text"] for line in job.log("diverged")] == [Mentions("step 11", "perdure rollback")]

    assert remarks(train(35)) == {"diverged": diverged}
    assert sorted(int(path.name[5:]) for path in (tmp_path / "save").glob("iter_*")) == [5, 30, 35]

    assert remarks(train(8, ckpt_step=5)) == {}


def test_a_device_that_was_corrected_twice_gives_way_to_a_spare_without_a_lost_step(launch, tmp_path):
    job = launch(FLAKY, nproc=3, active_world_size=2, save=tmp_path / "save")
    assert remarks(job) == {"rejected_results": "rejected results: 2 on n0/1"}
    steps = job.events("step", rank=1)
    assert [event.more["step"] for event in steps] == list(range(1, len(steps) + 1))
    assert steps[-1].slot == "n0/2"
