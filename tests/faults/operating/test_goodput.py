"""Goodput agrees within 2 % with the trainer's own stopwatch, despite short stalls, evaluations and a straggler."""

import json
import time
from statistics import median

import pytest

from perdure.cli.main import main

TRAINER = """
import json, time
import perdure, torch
import torch.distributed as dist

STALLS = {30: ((0, 1), 1.5), 70: ((1,), 0.6), 130: ((0,), 1.0), 215: ((1,), 2.0)}  # step: ranks, seconds
SLOW = range(100, 170)

def compute(seconds):
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        torch.ones(64, 64).square().sum()

def evaluate(round, step):
    if step == 40:
        with round.section("evaluation"):
            time.sleep(1.0)
    elif step == 80:
        with round.pause(max=60):
            time.sleep(1.0)
    elif step == 120 or round.rank == 0:  # not declared: once on both ranks, and then while rank 1 waits
        compute(1.0)

def timed(action, *arguments):
    began = time.monotonic()
    action(*arguments)
    return time.monotonic() - began

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    dist.barrier()
    laps, last = [], time.monotonic()
    for step in range(1, 240):
        ranks, seconds = STALLS.get(step, ((), 0))
        lap = {"stall": 0.0, "evaluation": 0.0, "straggler": 0.0}
        time.sleep(0.05)
        if round.rank in ranks:
            lap["stall"] = timed(time.sleep, seconds)
        if round.rank == 1 and step in SLOW and step % 40 and not ranks:
            lap["straggler"] = timed(time.sleep, 0.06)
        if step % 40 == 0:
            lap["evaluation"] = timed(evaluate, round, step)
        dist.all_reduce(torch.ones(1))
        round.ping(step)
        before, last = last, time.monotonic()
        laps.append({**lap, "step": last - before})
    with open(f"stopwatch-{round.rank}", "w") as file:
        json.dump(laps, file)

train()
"""

SHORTEST_STALL_S = 0.2
"""See docs/operating.md. A busy machine adds stalls of its own, which the stopwatch measures too."""


def read_stopwatch(folder):
    """Return the seconds of all steps, and those that stalls and the straggler have added to them."""
    first, second = (json.loads((folder / f"stopwatch-{rank}").read_text()) for rank in range(2))
    laps = [
        {part: max(one[part], other[part]) for part in one} | {"step": one["step"]}
        for one, other in zip(first, second, strict=True)
    ]
    plain = [lap["step"] - lap["stall"] - lap["evaluation"] - lap["straggler"] for lap in laps]
    delays = [each - median(plain) for each in plain]
    stalls_s = sum(lap["stall"] for lap in laps) + sum(each for each in delays if each > SHORTEST_STALL_S)
    return sum(lap["step"] for lap in laps), stalls_s, sum(lap["straggler"] for lap in laps)


@pytest.mark.timed
@pytest.mark.release
def test_goodput_matches_a_stopwatch_despite_stalls_evaluations_and_a_straggler(launch, capsys):
    began = time.monotonic()
    job = launch(TRAINER, head="", nproc=1, nodes=("n0", "n1"), rank_section_timeouts="evaluation=60")
    assert job.wait_end() == 0, job.output()
    outside_s = time.monotonic() - began
    assert main(["status", str(job.run_dir), "--json"]) == 0
    goodput = json.loads(capsys.readouterr().out)["goodput"]

    training_s, stalls_s, straggler_s = read_stopwatch(job.folder)
    expected = {"productive": training_s - stalls_s - straggler_s, "unknown": stalls_s, "straggler": straggler_s}
    measured = {part: goodput["seconds"][part] for part in expected}
    print(f"stopwatch: {expected}, of {training_s} s\nperdure: {measured}, of {goodput['wall_s']} s")
    assert training_s < goodput["wall_s"] < outside_s
    assert goodput["ratio"] == pytest.approx(expected["productive"] / goodput["wall_s"], abs=0.02)
    assert measured == pytest.approx(expected, abs=0.02 * goodput["wall_s"])
