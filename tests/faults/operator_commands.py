"""Starts a real job, and sends it an operator's commands."""

import re
import subprocess

from ..warm import LightPopen, run_warm
from .harness import DEADLINE_S, PERDURE

HEAD = """
import torch, torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

def build(round):
    dist.init_process_group("gloo")
    torch.manual_seed(round.rank)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.2)))
    return model, torch.optim.Adam(model.parameters())

def is_last(round, step):
    emit("step", round, step=step)
    if "END" in os.environ:
        return step == int(os.environ["END"])
    if has_flag("pause"):
        emit("paused", round)
        while has_flag("pause"):
            with round.pause(max=60):
                time.sleep(0.01)
    time.sleep(0.05)
    ends = torch.tensor(int(has_flag("release")))
    dist.broadcast(ends, 0)
    return bool(ends)

def report(round, step, model):
    emit("result", round, step=step, weights=[each.tolist() for each in model.parameters()])
"""

STEPS = """
from perdure.checkpoint_io.saving import precautions
precautions.pays = lambda stakes: False  # only the commands and the intervals are to save

@perdure.resilient
def train(round):
    model, optimizer = build(round)
    data = torch.arange(120.0).reshape(40, 3).sin()
    loader = DataLoader(data, 2, sampler=DistributedSampler(data))
    loop = round.steps(10**6, model=model, optimizer=optimizer, loader=loader)
    emit("resumed", round, step=loop.step, attempt=round.attempt_id)
    for step, batch in loop:
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if is_last(round, step):
            break
    report(round, loop.step, model)

train()
"""


def begin(job, *words):
    job.wait_running()
    end = words.index("--") if "--" in words else len(words)
    command = [str(PERDURE), *map(str, (*words[:end], "--run-dir", job.run_dir, *words[end:]))]
    return LightPopen(command, env=job.env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def outcome(process, code=0):
    output, _ = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == code, output
    return output


def ask(job, *words, code=0):
    return outcome(begin(job, *words), code)


def committed_step(output):
    return int(re.search(r"step (\d+) is committed", output)[1])


def steps_in(directory):
    return sorted(int(path.name[5:]) for path in directory.glob("iter_???????"))


def assert_undisturbed(launch, source, job):
    """Let `job` finish, and compare its weights with those of a job that has had no command."""
    assert job.finish() == 0, job.output()
    (end,) = {each.more["step"] for each in job.events("result")}
    plain = launch(source, nproc=2, env={"END": str(end)})
    assert plain.wait_end() == 0, plain.output()
    results = [{each.rank: each.more["weights"] for each in one.events("result")} for one in (job, plain)]
    assert results[0] == results[1]
    assert len(results[0]) == 2


def perdure(job, *words):
    done = run_warm([PERDURE, *words], env=job.env, torch=False)
    return done.returncode, done.stdout + done.stderr
