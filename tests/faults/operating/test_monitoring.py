"""Goodput, incidents and status of a real job, against the stopwatch that its trainer keeps."""

import json
import os
import signal
from datetime import datetime

import pytest

from perdure.cli.main import main

TRAINER = """
import json, os, signal, time
import perdure, torch
import torch.distributed as dist

def note(part, began, step=0):
    with open("stopwatch", "a") as file:
        print(json.dumps([part, began, time.time(), step]), file=file)

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    first = 1 + 20 * round.index  # from the trainer's own checkpoint
    for step in range(first, 101):
        began = time.time()
        if (round.index, step) == (0, 26):
            dist.barrier()  # rank 0 has noted step 25
        if (round.index, round.rank, step) == (0, 1, 26):
            raise ValueError("a bad batch")
        if (round.index, round.rank, step) == (1, 1, 48):
            note("hang", began)
            time.sleep(60)
        time.sleep(0.05)
        dist.all_reduce(torch.ones(1))
        round.ping(step)
        if round.rank == 0:
            note("step", began, step)
        if step % 30 == 0:
            began = time.time()
            with round.section("checkpointing"):
                time.sleep(0.2)
            round.checkpointer.save(step, {"weight": torch.ones(8)}).wait(60)
            if round.rank == 0:
                note("checkpoint", began)
    while not os.path.exists("said-finish"):
        with round.pause(max=60):
            time.sleep(0.01)

train()
"""


@pytest.mark.alone
def test_goodput_and_costs_match_the_trainers_stopwatch_across_a_failover(launch, tmp_path, capsys):
    def ask(command, *options):
        code = main([command, str(job.run_dir), "--json", *options])
        return code, [json.loads(line) for line in capsys.readouterr().out.splitlines()]

    def status_when(condition):
        return job.wait_for(lambda: next((each for each in ask("status")[1] if condition(each)), None), "a status")

    # soft_timeout also covers the start of the checkpoint writer.
    job = launch(TRAINER, nproc=2, head="", soft_timeout=6, hard_timeout=30, save=str(tmp_path / "save"))
    status_when(lambda status: status["round"] == 2 and status["step"] > 50)
    os.kill(job.controller_pid(), signal.SIGKILL)
    status = status_when(lambda status: status["step"] == 100 and status["gap_count"] and status["checkpoints"])
    assert (status["health"], status["world_size"], status["incident_count"]) == ("healthy", 2, 2)
    job.set_flag("finish")
    assert job.finish() == 0

    noted = [json.loads(line) for line in (job.folder / "stopwatch").read_text().splitlines()]
    steps = [(began, until, step) for part, began, until, step in noted if part == "step"]
    first_runs = {step: until - began for began, until, step in reversed(steps)}
    code, (status,) = ask("status")
    goodput, ended = status["goodput"], job.log()[-1]
    seconds, margin_s = goodput["seconds"], 0.02 * goodput["wall_s"] + 0.7  # a busy machine delays reports
    assert (code, ended["event"], ended["goodput"]) == (0, "ended", pytest.approx(goodput["ratio"]))
    assert f"goodput {goodput['ratio'] * 100:.1f} % of " in ended["text"]
    tail_s = logged_at(job, "complete") - steps[-1][1]
    expected = {
        "productive": sum(first_runs.values()) + tail_s,
        "recomputed": sum(until - began for began, until, _ in steps) - sum(first_runs.values()),
        "checkpoint": sum(until - began for part, began, until, _ in noted if part == "checkpoint"),
        "detection": 6.0,
        "unknown": 0.0,
    }
    assert {part: seconds[part] for part in expected} == pytest.approx(expected, abs=margin_s)
    assert min(seconds["recomputed"], seconds["checkpoint"]) > 0

    rounds = ask("inspect")[1]
    assert [(each["cause"] or {}).get("kind") for each in rounds] == ["exception", "soft_hang", None]
    assert [each["incident"]["lost_steps"] for each in rounds[:2]] == [5, 7]
    for each, step in zip(rounds, (25, 47), strict=False):
        reached, again = (until for _, until, number in steps if number == step)
        assert each["incident"]["cost_s"] == pytest.approx(again - reached, abs=margin_s)
    assert (rounds[2]["controller_restarted"], len(rounds[2]["gaps"])) == (True, 1)


UNMODIFIED = """
import os, time
from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient

client = RankMonitorClient()
client.init_workload_monitoring()
with open("pid", "w") as file:
    file.write(str(os.getpid()))
while not os.path.exists("said-finish"):
    client.start_section("step")
    time.sleep(0.05)
    client.end_section("step")
"""


def test_status_follows_a_script_with_only_sections_and_shows_that_it_is_stopped(launch, capsys):
    def status_when(health):
        def status():
            main(["status", str(job.run_dir), "--json"])
            return next(
                (s for s in map(json.loads, capsys.readouterr().out.splitlines()) if s["health"] == health), None
            )

        return job.wait_for(status, f"the state {health}")

    job = launch(UNMODIFIED, nproc=1, head="")
    assert status_when("healthy")["since_progress_s"] is not None
    pid = int((job.folder / "pid").read_text())
    os.kill(pid, signal.SIGSTOP)
    assert status_when("stalled")["reasons"][0].startswith("stopped by a signal")
    os.kill(pid, signal.SIGCONT)
    status_when("healthy")
    job.set_flag("finish")
    assert job.finish() == 0


def logged_at(job, event):
    return datetime.fromisoformat(job.log(event)[0]["time"]).timestamp()
