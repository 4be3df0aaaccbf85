"""Interrupts real jobs at lines that are drawn from all the Python that they run, including torch's and Megatron's.

One job tries many lines. Its first two rounds record the lines of three phases:

- `start`: those that only a new process runs, up to the end of its first step;
- `setup`: those that every round runs, up to the end of its first step;
- `step`: those of a later step, with the boundary and the save before it.

In each further round, one rank stops at a drawn line and ends the round through the controller (`sweep_kit.py`). For a
quarter of the lines it goes on only after the abort, as a slow host would. The other rank is interrupted wherever it
is. After each interrupt, the next round must give the bits of an undisturbed run. It must also start with the GPU
memory that it has after a fault between two steps, unless its process was replaced. No other fault may occur.

The last round ends with a `break`, in a loop that Python has specialized by then.

CI draws a few lines of the FSDP2 job with a fixed seed. This command draws others, in all jobs:
`SWEEP_LINES=200 SWEEP_SEED=1 bin/test tests/gpu/test_sweep.py -s --suite=release`.
"""

import json
import os
import random
import re
from collections import Counter
from pathlib import Path

import pytest

from ..integrations.megatron.conftest import BridgePopen
from ..suites import in_release
from .machines import CudaPopen

pytestmark = pytest.mark.fault

HERE = Path(__file__).parent
BRIDGE = pytest.param("bridge", marks=[pytest.mark.release, pytest.mark.distinct_gpus])
LINES = {"ddp": 20, "fsdp2": 12, "bridge": 6}
PHASES = {"start": 1, "setup": 4, "step": 5}
"""How often a line is drawn from each phase."""
ROUND_S = 240
REPLACEMENT = "cannot recover in process and is replaced: "


def draw(job, count, seed):
    """Return `count` different lines that the recording rounds have run, as (phase, rank, line)."""

    def recorded(index, rank, phase):
        return set((job.folder / f"lines-{index}-{rank}-{phase}").read_text().splitlines())

    pools = {phase: [] for phase in PHASES}
    for rank in (0, 1):
        in_step = recorded(1, rank, "step")
        in_setup = recorded(1, rank, "setup")
        pools["step"] += [(rank, line) for line in sorted(in_step)]
        pools["setup"] += [(rank, line) for line in sorted(in_setup - in_step)]
        pools["start"] += [(rank, line) for line in sorted(recorded(0, rank, "setup") - in_setup - in_step)]
    print("lines run:", {phase: len({line for _, line in pool}) for phase, pool in pools.items()})
    generator = random.Random(seed)
    drawn = {}
    while len(drawn) < count:
        (phase,) = generator.choices(list(PHASES), list(PHASES.values()))
        rank, line = generator.choice(pools[phase])
        drawn.setdefault(line, (phase, rank, line))
    return list(drawn.values())


def plan_rounds(drawn, seed):
    """Return the plan of each round after the recording ones. A round after an interrupt always finishes a step."""
    generator = random.Random(seed)
    rounds = []
    for phase, rank, line in drawn:
        if phase == "start" or (phase == "setup" and rounds and "line" in rounds[-1]):
            rounds.append({"rank": rank, "steps": 2, "end": "kill" if phase == "start" else "raise"})
        interrupt = {"phase": "step" if phase == "step" else "setup", "line": line}
        rounds.append({"rank": rank, "steps": 2, "end": "raise", "after_abort": generator.random() < 0.25} | interrupt)
    return [*rounds, {"steps": 2, "end": "exit"}]


def wait_for_round(job, index):
    job.wait_for((job.folder / f"said-began-{index}").exists, f"round {index}", ROUND_S)


def bits_of(job):
    return {(each.rank, each.more["step"]): each.more["bits"] for each in job.events("step")}


def find_wrong_bits(job, reference):
    for each in job.events("step"):
        if each.more["bits"] != reference[each.rank, each.more["step"]]:
            yield each.round, f"rank {each.rank} has other bits before step {each.more['step']}"


def find_kept_memory(job):
    entered = job.rounds()
    for index in sorted(entered)[3:]:
        for rank, now in entered[index].items():
            before = entered[index - 1].get(rank)
            if before is None or before.key != now.key:
                continue
            for figure in ("allocated", "reserved"):
                if now.more[figure] > max(entered[2][rank].more[figure], before.more[figure]):
                    yield index, f"rank {rank} starts with {now.more[figure]} bytes {figure}"


def find_other_faults(job, rounds):
    killed = {(index + 2, plan["rank"]) for index, plan in enumerate(rounds) if plan["end"] == "kill"}
    for line in job.log("fault"):
        is_planned = f": Sweep{line['round']}" in line["text"] or (line["round"], line["rank"]) in killed
        is_consequence = line["level"] != "error" or REPLACEMENT in line["text"]
        if not is_planned and not is_consequence:
            yield line["round"], line["text"]
    for line in (*job.log("hang"), *job.log("restart_mode")):
        yield line["round"], line["text"]


def describe(index, text, rounds):
    plans = dict(enumerate(rounds, start=2))
    return f"round {index}: {text}\n    its plan: {plans.get(index)}\n    the plan before: {plans.get(index - 1)}"


def summarize(job, rounds):
    reached = {each.more["index"] for each in job.events("reached")}
    print(f"interrupted at {len(reached)} of {sum('line' in plan for plan in rounds)} lines")
    texts = [line["text"].partition(REPLACEMENT)[2] for line in job.log("fault") if REPLACEMENT in line["text"]]
    for reason, count in Counter(re.sub(r"[\d.]+ .?B", "N B", text) for text in texts).most_common():
        print(f"replaced {count} times: {reason}")
    return len(reached)


@pytest.mark.timeout(0)
@pytest.mark.parametrize("kind", ["fsdp2", in_release("ddp"), BRIDGE])
def test_the_round_after_an_interrupt_at_any_line_is_exact(launch_on_gpus, tmp_path, kind):
    count = int(os.environ.get("SWEEP_LINES", LINES[kind]))
    seed = int(os.environ.get("SWEEP_SEED", 0))
    steps = 4 * count + 10
    if kind == "bridge":
        options = {"popen": BridgePopen, "command": [BridgePopen.python, HERE / "sweep_bridge.py", str(steps)]}
        variables = {"TORCHDYNAMO_DISABLE": "1"}
    else:
        options = {"command": [CudaPopen.python, HERE / "sweep_trainer.py", kind, str(steps)]}
        variables = {}
    options["command"] = list(map(str, options["command"]))

    # DDP saves every step, and the others also resume from rescues.
    saving = {}
    if kind != "bridge":
        saving = {"save": tmp_path / "saved", "save_interval": 1 if kind == "ddp" else 2, "most_recent_k": 2}
    job = launch_on_gpus("", env=variables, num_in_job_restarts=1000, preload="off", **options, **saving)
    wait_for_round(job, 2)
    rounds = plan_rounds(draw(job, count, seed), seed)
    (job.folder / "plan.json").write_text(json.dumps(rounds))
    job.set_flag("planned")
    for index in range(3, len(rounds) + 2):
        wait_for_round(job, index)
    assert job.wait_end(ROUND_S) == 0, job.output()
    reached = summarize(job, rounds)

    last_step = max(step for _, step in bits_of(job))
    undisturbed = launch_on_gpus("", env=variables | {"SWEEP_REFERENCE": str(last_step)}, **options)
    assert undisturbed.wait_end(ROUND_S + 5 * last_step) == 0, undisturbed.output()
    found = [*find_wrong_bits(job, bits_of(undisturbed)), *find_kept_memory(job), *find_other_faults(job, rounds)]
    assert not found, "\n".join(describe(index, text, rounds) for index, text in found)
    assert reached >= count / 2
