"""Real jobs that restore from staging buffers. No writer process gets a byte to the disk before the last round."""

import json
import os

import pytest

from ...suites import in_release
from ..harness import KITS

pytestmark = pytest.mark.fault

HELD_WRITES = {"FAULTS_SLOW": json.dumps([[999, 999]] * 4), "PYTHONPATH": f"{KITS / 'injected'}{os.pathsep}{KITS}"}

TRAINER = """
import hashlib, os, signal, torch, torch.distributed as dist
from trainer_kit import set_flag

def build():
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(8)))
    model[1].weight = model[0].weight
    if KIND == "fsdp":
        from torch.distributed.fsdp import fully_shard
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    if KIND == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer
        return model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)
    return model, torch.optim.AdamW(model.parameters())

def backward(model, step):
    model.zero_grad()
    model(torch.full((2, 512), step + dist.get_rank() / 2)).square().mean().backward()

def digest(model):
    local = (each.to_local() if hasattr(each, "to_local") else each for each in model.parameters())
    return hashlib.sha1(b"".join(each.detach().numpy().tobytes() for each in local)).hexdigest()

def strike(round, step):
    at, how, rank = FAULTS[round.index] if round.index < len(FAULTS) else (-1, "", 0)
    if at == step:
        set_flag(f"there-{round.index}-{round.rank}")
        for other in range(round.world_size):
            wait_flag(f"there-{round.index}-{other}" if rank == round.rank else "never", round)
        if how == "kill":
            open(f"failed-n{rank}", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        raise ValueError(f"planned for round {round.index}")

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    model, optimizer = build()
    state = perdure.exact_state(model=model, optimizer=optimizer)
    strike(round, 0)
    done = round.checkpointer.restore(state) or 0
    emit("resumed", round, step=done)
    if round.index == len(FAULTS):
        dist.barrier()
        set_flag("release")
    for step in range(done + 1, 8):
        backward(model, step)
        strike(round, step)
        with round.update(step, state):
            optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
    reference, optimizer = build()
    perdure.exact_state(model=reference, optimizer=optimizer)  # for the same order of summation
    for step in range(1, 8):
        backward(reference, step)
        optimizer.step()
    emit("finished", round, is_exact=digest(model) == digest(reference))

train()
"""

SPARE_NODE = {
    "nodes": ("n0", "n1", "n2"),
    "nproc": 1,
    "active_world_size": 2,
    "node_health_command": "test ! -e failed-$PERDURE_NODE",
    "granularity": "node",
}

CASES = {
    "a spare reads a rescue": in_release("ddp", [(4, "kill", 1)], 100, SPARE_NODE, [3]),
    "a dead rank's shard, and a second fault": ("fsdp", [(6, "kill", 1), (0, "kill", 0)], 4, {}, [4]),
    "two rescues": in_release("ddp", [(4, "raise", 0), (6, "kill", 1)], 100, {}, [3, 5]),
    "new processes": in_release("zero", [(6, "kill", 0)], 4, {"restart_mode": "process"}, [4]),
    "a rescue on two nodes": in_release("ddp", [(4, "kill", 3)], 100, {"nodes": ("n0", "n1")}, [3]),
}


@pytest.mark.parametrize(("kind", "faults", "interval", "knobs", "resumed"), CASES.values(), ids=CASES)
def test_the_next_round_does_not_wait_for_the_disk(launch, tmp_path, kind, faults, interval, knobs, resumed):
    script = f"KIND, FAULTS = {kind!r}, {faults!r}{TRAINER}"
    knobs = {"nproc": 2} | knobs
    job = launch(script, env=HELD_WRITES, save=tmp_path / "save", save_interval=interval, **knobs)
    assert job.wait_end(120) == 0, job.output()
    assert [each.more["step"] for each in job.events("resumed", rank=0)] == [0, *resumed]
    assert {each.more["is_exact"] for each in job.events("finished")} == {True}
    assert [each["step"] for each in job.log("checkpoint")] == resumed
    if "active_world_size" in knobs:
        assert job.events("finished", rank=1)[0].slot == "n2/0"
    assert job.log("write_wait") == []


LEAVES_A_CHILD = """
import fcntl, os, subprocess, torch, perdure
from events_and_flags import append, set_flag

round = perdure.current_round()
lock = open("lock", "w")
fcntl.flock(lock, fcntl.LOCK_EX)  # waits until the agent has killed the previous round's child
generation = int(os.environ["PERDURE_GENERATION"])
set_flag(f"writer-{generation - 1}")
if round.index < 2:
    command = ["sh", "-c", "trap '' TERM; echo; exec sleep 600"]
    subprocess.Popen(command, stdin=lock, stdout=subprocess.PIPE).stdout.readline()

model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(torch.ones(6, 3))
for step, inputs in perdure.steps(9, model=model, optimizer=optimizer, loader=loader):
    if (round.index, step) in [(0, 6), (1, 9)]:
        raise OSError("injected")
    if round.index == 2:
        set_flag(f"writer-{generation}")
        set_flag("release")
    optimizer.zero_grad()
    model(inputs).sum().backward()
    optimizer.step()
    append("trained", round=round.index, rank=0, world=1, step=step)
"""


def test_a_writer_that_is_still_starting_survives_the_kill_of_its_ranks_process_group(launch, tmp_path):
    """The rescues rely on the precaution of step 5 and on the periodic checkpoint of step 8."""
    env = HELD_WRITES | {"FAULTS_LATE_WRITER": "1"}
    job = launch(LEAVES_A_CHILD, head="", env=env, save=tmp_path / "save", save_interval=8, nproc=1)
    assert job.wait_end(120) == 0, job.output()
    assert [each.more["step"] for each in job.events("trained")] == list(range(1, 10)), job.output()
    assert 8 in [each["step"] for each in job.log("checkpoint")]
    assert job.log("write_wait") == []
