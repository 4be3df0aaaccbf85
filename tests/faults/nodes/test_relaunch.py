"""A launch finds an unfinished attempt that began with another command."""

import sys

import pytest

from perdure.checkpoint_io.format.names import committed_steps
from perdure.protocol.run_files.verdict import JobEnd

from ...mentions import Mentions
from ..cluster import freeze, same_processes, wait_phase
from ..processes import kill_all_with

pytestmark = pytest.mark.fault

TRAINER = """
import torch

@perdure.resilient
def train(round):
    model = torch.nn.Linear(4, 1)
    for step, _ in round.steps(20, model=model):
        emit("step", round)
        model(torch.ones(4)).backward()
        model.zero_grad()
        if step == int(os.environ["HELD_STEP"]):
            emit("held", round)
            wait_flag("never")

train()
"""


def cut_power(job):
    freeze(job.controller_pid())
    for agent in job.agents.values():
        freeze(agent.pid)
    kill_all_with(job.mark)
    job.wait_end()


def test_a_new_ckpt_step_applies_once(launch, tmp_path):
    def start(held_step, **changes):
        env = {"PERDURE_JOB": "mine", "HELD_STEP": str(held_step)}
        saves = {"save": tmp_path / "save", "save_interval": 5, "on_busy": "wait"}
        return launch(
            TRAINER,
            nproc=1,
            command=(sys.executable, "train.py"),
            env=env,
            run_dir=tmp_path / "run",
            **saves,
            **changes,
        )

    first = start(12)
    first.wait_log("checkpoint", "step 10 ")
    cut_power(first)

    second = start(17, ckpt_step=5)
    second.wait_event("held")
    assert len(second.events("step")) == 17 - 5
    second.wait_log("checkpoint", "step 15 ")
    assert second.output() == Mentions("attempt 1 was killed", "ckpt_step")
    cut_power(second)

    same = start(17, ckpt_step=5)
    same.wait_event("held")
    assert len(same.events("step")) == 17 - 15
    assert same.endpoint()["attempt"] == 2
    cut_power(same)

    last = start(0, ckpt_step=5, most_recent_k=1)
    assert last.wait_end() == 0
    assert len(last.events("step")) == 20 - 15
    assert last.endpoint()["attempt"] == 3
    assert list(committed_steps([path.name for path in (tmp_path / "save").iterdir()])) == [20]


def test_another_number_of_ranks_applies(launch, tmp_path):
    options = {"env": {"PERDURE_JOB": "mine"}, "run_dir": tmp_path / "run"}
    first = launch(nproc=2, **options)
    first.wait_round(0)
    cut_power(first)
    second = launch(nproc=1, **options)
    assert len(second.wait_round(0)) == 1
    assert second.finish() == 0


def test_another_save_applies_only_once_no_agent_is_left(launch, tmp_path):
    options = {"nproc": 1, "nodes": ("n0", "n1"), "env": {"PERDURE_JOB": "mine"}, "run_dir": tmp_path / "run"}
    job = launch(save=tmp_path / "old", takeover_timeout="off", **options)
    ranks = job.wait_round(0)
    wait_phase(job, "running")
    job.controller.kill()
    job.controller.wait()
    job.env["PERDURE_CKPT_STEP"] = "5"
    job.start_controller()
    job.wait_log("controller_back")
    same_processes(ranks, job)
    assert job.endpoint()["attempt"] == 1
    cut_power(job)

    second = launch(save=tmp_path / "new", **options)
    second.wait_round(0)
    assert second.finish() == 0
    assert JobEnd.read(second.run_dir / "attempt-1" / "verdict.json").reason == Mentions("killed", "save")
    assert (tmp_path / "new").is_dir()
