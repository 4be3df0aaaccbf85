"""A real job says what a fault would cost, and why."""

import json
import os
import shutil
import signal

import pytest

from perdure.cli.main import main

from ...lost_work import unexpected_losses
from ...mentions import Mentions, unwrapped
from ..processes import kill_all_with, processes_with

TRAINER = """
import os, signal, time
import perdure, torch
import torch.distributed as dist

dist.init_process_group("gloo")
average = [torch.full([20_000], dist.get_rank())]
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
critic = torch.optim.SGD(model.parameters(), lr=0.1)
for step, _ in perdure.steps(12, model=model, critic=critic, average=average):
    if step == 9 and not os.path.exists("killed"):
        while not os.path.exists("said-go"):
            time.sleep(0.01)
        dist.barrier()
        if dist.get_rank() == 1:
            open("killed", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
    for _ in range(1 + (step == 7)):
        critic.zero_grad()
        model(torch.ones(2)).sum().backward()
        critic.step()
"""


def test_the_log_and_the_status_name_the_entries_that_prevent_a_rescue(launch, tmp_path, capsys):
    def latest_risk():
        main(["status", str(job.run_dir), "--json"])
        at_risk = json.loads(capsys.readouterr().out)["at_risk"]
        return at_risk and "'critic'" in at_risk["cause"] and at_risk

    job = launch(TRAINER, nproc=2, head="", save=tmp_path / "save", save_interval=500, standby_interval=3)
    first = job.wait_log("at_risk", "'average.0' differs")
    assert (first["level"], first["process_steps"], first["node_steps"]) == ("warning", 3, 500)
    at_risk = job.wait_for(latest_risk, "the status after step 7")
    assert (at_risk["process"]["resumes_from"], at_risk["node"]["resumes_from"]) == ("standby", "durable")
    job.set_flag("go")
    assert job.wait_end() == 0, job.output()
    assert [line["reason"] for line in job.log("no_rescue")] == [Mentions("rank 1", "average.0")]
    assert job.output().count("AT_RISK") == 2


HELD_TRAINER = """
import os, time
import perdure, torch

model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step, _ in perdure.steps(16, model=model, optimizer=optimizer):
    while step == int(os.environ["HELD_STEP"]):
        time.sleep(0.01)
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.loses_work("missing_checkpoint")
def test_the_launch_after_a_killed_job_compares_its_loss_with_the_stated_risk(launch, tmp_path, capsys):
    def output_of(*words):
        main([*words, str(first.run_dir)])
        return capsys.readouterr().out

    def last_setback():
        statuses = [json.loads(path.read_bytes()) for path in first.run_dir.glob("history/*.live.json")]
        setbacks = [status["setback"] for status in statuses if status["setback"]]
        return next((each for each in setbacks if (each["finished_step"], each["kept_step"]) == (14, 12)), None)

    options = {"nproc": 1, "head": "", "save": tmp_path / "save", "save_interval": 6, "standby_interval": "off"}
    options["async_save"] = False
    first = launch(HELD_TRAINER, env={"PERDURE_JOB": "held", "HELD_STEP": "15"}, **options)
    first.wait_for(last_setback, "the status after step 14")
    os.kill(first.controller_pid(), signal.SIGSTOP)  # it must not see its ranks die
    while processes_with(first.mark):
        kill_all_with(first.mark)
    for process in first.processes():
        process.wait(120)
    stated_steps = last_setback()["stated_steps"]
    (newest,) = (tmp_path / "save").glob("*012")
    shutil.rmtree(newest)

    second = launch(HELD_TRAINER, env={"PERDURE_JOB": "held", "HELD_STEP": "0"}, run_dir=first.run_dir, **options)
    assert second.wait_end() == 0, second.output()
    if stated_steps >= 8:  # a write has stalled for seconds, which the stated risk includes
        assert not second.log("lost_work")
        return
    (line,) = second.log("lost_work")
    assert (line["finished_step"], line["resume_step"], line["reason"]) == (14, 6, "missing_checkpoint")
    assert len(unexpected_losses(tmp_path, ())) == 1
    assert unwrapped(output_of("inspect")) == Mentions("8 finished steps", "stated risk", f"{stated_steps} steps")
    assert json.loads(output_of("inspect", "--json").splitlines()[-1])["lost_work"]["lost_steps"] == 8
