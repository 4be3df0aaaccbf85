"""A healthy rank that waits for its GPU with the GIL held is not blamed, and does not delay the recovery.

The pure tests have the variants: `test_held_gil.py` for the agent, and `test_silent_ranks.py` for the controller.
"""

import json

import pytest

from ..faults.harness import SCRIPT

pytestmark = pytest.mark.fault

HEAD = """
import builtins, ctypes, importlib, os, signal, sys, time
import torch, torch.distributed as dist
import perdure
from trainer_kit import emit, wait_flag

def hold_gil(seconds):
    '''Unlike `sleep`, `system` is not ended by the signal that dumps the stacks.'''
    ctypes.PyDLL(None).system(f"sleep {seconds}".encode())

def wait_with_gil(round):
    longest = torch.full((), 5, device="cuda")
    dist.all_reduce(longest, dist.ReduceOp.MAX)
    torch.arange(longest)

def wait_without_gil(round):
    longest = torch.full((), 5, device="cuda")
    dist.all_reduce(longest, dist.ReduceOp.MAX)
    longest.item()

def train_with(plan):
    '''plan: for each round but the last, what ranks 0 and 1 do after their first step.'''
    @perdure.resilient
    def train(round):
        emit("entered", round)
        torch.cuda.set_device(own_gpu())
        dist.init_process_group("nccl", device_id=own_gpu())
        wait_with_gil(round)
        round.ping(round.index + 1)
        if round.index < len(plan):
            plan[round.index][round.rank](round)
    train()
"""

HANGS = """
def pings_late_and_sleeps(round):
    time.sleep(2)  # so that the timeout of the healthy rank expires first
    round.ping(round.index + 1)
    time.sleep(1000)

def stops(round):
    os.kill(os.getpid(), signal.SIGSTOP)

def hangs_in_one_call(round):
    libc, mutex = ctypes.PyDLL(None), ctypes.create_string_buffer(64)
    libc.pthread_mutex_lock(mutex)
    libc.pthread_mutex_lock(mutex)

train_with([
    (wait_with_gil, pings_late_and_sleeps),
    (wait_with_gil, stops),
    (wait_without_gil, hangs_in_one_call),
    (wait_with_gil, hangs_in_one_call),
])
"""

FAILURES = """
def raises(round):
    wait_flag(f"holds-{round.index}")
    raise RuntimeError("a bad batch")

def dies(round):
    wait_flag(f"holds-{round.index}")
    os.kill(os.getpid(), signal.SIGKILL)

def set_flag_with_gil(round):
    '''Unlike `set_flag`, this does not let the runtime thread run before the next call.'''
    libc = ctypes.PyDLL(None)
    libc.close(libc.creat(f"said-holds-{round.index}".encode(), 0o600))

def waits(round):
    longest = torch.full((), 5, device="cuda")
    dist.all_reduce(longest, dist.ReduceOp.MAX)
    set_flag_with_gil(round)
    torch.arange(longest)

def works(round):
    set_flag_with_gil(round)
    hold_gil(10)

def works_in_atomic(round):
    with round.atomic():
        works(round)

def works_in_import(round):
    builtins.work = lambda: works(round)
    with open("slow_module.py", "w") as module:
        module.write("work()")
    importlib.invalidate_caches()
    import slow_module

def works_in_update(round):
    with round.update(round.index + 2, {"weights": torch.ones(2, device="cuda")}):
        if round.rank == 0:
            works(round)
        else:
            raises(round)

train_with([
    (waits, raises),
    (waits, dies),
    (works_in_atomic, raises),
    (works_in_import, raises),
    (works_in_update, works_in_update),
])
"""

UNMODIFIED = """
import torch, torch.distributed as dist
torch.cuda.set_device(own_gpu())
dist.init_process_group("nccl", device_id=own_gpu())
weights = torch.ones(2, device="cuda", requires_grad=True)
optimizer = torch.optim.SGD([weights], lr=0.1)
for step in range(8):
    if (RESTART, RANK, step) == (0, 1, 6):
        time.sleep(1000)
    longest = torch.full((), 5, device="cuda")
    dist.all_reduce(longest, dist.ReduceOp.MAX)
    torch.arange(longest)
    weights.sum().backward()
    optimizer.step()
"""

NO_HARD_TIMEOUT = {"hard_timeout": 300, "barrier_timeout": 400, "recovery_timeout": 5}
"""A job that waited for `hard_timeout` would miss the test's deadline."""


def causes(job):
    return [(line["rank"], line["kind"]) for line in job.log("recovered")]


def test_a_rank_that_waits_for_a_failed_peer_is_replaced_but_one_that_works_is_kept(launch_on_gpus, tmp_path):
    settings = {"soft_timeout": 200, "max_rank_faults": 5, "save": tmp_path / "saved"}
    job = launch_on_gpus(FAILURES, head=HEAD, **settings, **NO_HARD_TIMEOUT)
    assert job.wait_end(240) == 0
    job.assert_rounds(6)
    assert causes(job) == [(1, "exception"), (1, "signal"), *[(1, "exception")] * 3]
    first, second, *kept = (job.rounds()[index][0].key for index in range(6))
    assert len({first, second, *kept}) == 3
    killed = [line["text"] for line in job.log("killed")]
    assert len(killed) == 2
    assert all("held the GIL" in text and "n.item()" in text for text in killed)
    assert "if the job was healthy" not in job.output()
    assert job.log("restart_mode") == []


def test_a_hang_names_the_rank_that_hangs_or_none(launch_on_gpus):
    job = launch_on_gpus(HANGS, head=HEAD, soft_timeout=8, **NO_HARD_TIMEOUT)
    assert job.wait_end(240) == 0
    job.assert_rounds(5)
    hangs = job.log("hang")
    assert [line.get("rank") for line in hangs] == [1, 1, 1, None], json.dumps(hangs)
    assert [line.get("rank") for line in job.log("recovered")] == [1, 1, 1, None]
    assert "in pings_late_and_sleeps" in hangs[0]["text"]
    assert "is stopped" in hangs[1]["text"]
    assert "never entered" in hangs[2]["text"]
    assert "the rank that hangs is unknown" in hangs[3]["text"]
    assert "in wait_with_gil" in hangs[3]["text"]
    assert "in hangs_in_one_call" in hangs[3]["text"]


def test_a_hang_of_an_unmodified_script_names_the_rank_that_hangs(launch_on_gpus):
    job = launch_on_gpus(UNMODIFIED, head=SCRIPT, soft_timeout=8, **NO_HARD_TIMEOUT)
    assert job.wait_end() == 0
    assert job.log("hang")[0].get("rank") == 1
