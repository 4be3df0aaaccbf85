"""Real jobs that complete, although their last line must warn of the result."""

import json
import sys

import pytest

from ...mentions import Mentions
from ..harness import SCRIPT

pytestmark = pytest.mark.fault

DIVERGING = """
import pathlib, torch
import scaling

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step, _ in perdure.steps(int(os.environ["STEPS"]), model=model, optimizer=optimizer):
    if step == 19 and not has_flag("edited"):
        set_flag("edited")
        pathlib.Path(scaling.__file__).write_text("FACTOR = 25")
        raise OSError("a read has failed")
    optimizer.zero_grad()
    (model(torch.ones(4)) * scaling.FACTOR).sum().backward()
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

UNMODIFIED = """
import torch

weight = torch.ones(1, requires_grad=True)
optimizer = torch.optim.SGD([weight])
for _ in range(3):
    weight.sum().backward()
    optimizer.step()
if not RESTART:
    with open(__file__, "a") as script:
        script.write("pass")
    os.kill(os.getpid(), signal.SIGKILL)
"""


def remarks(job):
    assert job.wait_end() == 0
    found = json.loads((job.run_dir / "verdict.json").read_text())["remarks"]
    for remark in found.values():
        assert remark in job.log("ended")[-1]["text"]
    return found


def test_the_last_good_checkpoint_outlasts_a_restart_with_an_edit_and_the_next_job(launch, tmp_path):
    def train(steps, **knobs):
        source = f"sys.path.append({str(tmp_path)!r})" + DIVERGING
        saves = {"save": tmp_path / "save", "save_interval": 5, "most_recent_k": 2, "on_busy": "wait"}
        command = (sys.executable, "-m", "perdure.integrations.attach", "loop", "train.py")
        return launch(source, nproc=1, command=command, env={"STEPS": str(steps)}, **saves, **knobs)

    (tmp_path / "scaling.py").write_text("FACTOR = 1")
    diverged = Mentions("step 11", "step 5")
    job = train(25)
    assert remarks(job) == {"diverged": diverged, "edited_code": Mentions("(scaling.py)")}
    assert [line["text"] for line in job.log("diverged")] == [Mentions("step 11", "perdure rollback")]

    assert remarks(train(35)) == {"diverged": diverged}
    assert sorted(int(path.name[5:]) for path in (tmp_path / "save").glob("iter_*")) == [5, 30, 35]

    (tmp_path / "scaling.py").write_text("FACTOR = 1")
    assert remarks(train(8, ckpt_step=5)) == {}


def test_a_device_that_was_corrected_twice_gives_way_to_a_spare_without_a_lost_step(launch, tmp_path):
    job = launch(FLAKY, nproc=3, active_world_size=2, save=tmp_path / "save")
    assert remarks(job) == {"rejected_results": "rejected results: 2 on n0/1"}
    steps = job.events("step", rank=1)
    assert [event.more["step"] for event in steps] == list(range(1, len(steps) + 1))
    assert steps[-1].slot == "n0/2"


def test_an_edit_of_a_script_without_perdures_loop_is_named_too(launch):
    assert remarks(launch(UNMODIFIED, head=SCRIPT, nproc=1)) == {"edited_code": Mentions("(train.py)")}
