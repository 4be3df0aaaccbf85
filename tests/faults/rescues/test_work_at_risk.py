"""A real job says what a fault would cost, and why."""

import json

from perdure.cli.main import main

from ...mentions import Mentions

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
