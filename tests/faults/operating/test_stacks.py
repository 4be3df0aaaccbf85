"""`perdure stacks` on real jobs: it finds the odd rank, names those that cannot reply, and disturbs none."""

import json
import os
import signal

import pytest

from perdure.cli.main import main
from perdure.protocol.reports.position import STOPPED
from perdure.worker_runtime.agent.processes.locating import find_spy
from perdure.worker_runtime.agent.stack_samples import NO_GIL

from ..cluster import kill_controller
from ..harness import SCRIPT


@pytest.fixture
def stacks(capsys):
    def run(job, *options):
        run.calls += 1
        capsys.readouterr()
        assert main(["stacks", str(job.run_dir), *options]) == 0
        output = capsys.readouterr().out
        return json.loads(output) if "--json" in options else output

    run.calls = 0
    return run


def places(report):
    """Map each group's ranks to the function that they are in, if it is known, and their trouble."""
    return {
        tuple(rank for first, last in group["ranks"] for rank in range(first, last + 1)): (
            group["place"] and group["place"]["function"],
            group["trouble"].partition(";")[0],
        )
        for group in report["groups"]
    }


HANGING = """
import ctypes

def read_with(library, name):
    descriptor = os.open(name, os.O_RDWR)
    emit("blocked")
    emit("read", count=library.read(descriptor, ctypes.create_string_buffer(1), 1))

def fault(round, step):
    if (round.index, step) == (1, 1):
        for number in range(signal.SIGRTMIN, signal.SIGRTMAX):  # any of them would end `read` with EINTR
            signal.signal(number, lambda *_: None)
        read_with(*((ctypes.PyDLL(None), "with-gil") if round.rank == 2 else (ctypes.CDLL(None), "without-gil")))

run(fault)
"""


def test_a_hung_job_on_two_nodes_shows_its_odd_ranks_also_after_a_failover(launch, stacks):
    job = launch(HANGING, nproc=2, nodes=("n0", "n1"))
    for name in ("with-gil", "without-gil"):
        os.mkfifo(job.folder / name)
    job.kill(job.wait_round(0)[0])  # a respawned process must have the same stack as the others
    ranks = job.wait_round(1)
    job.wait_for(lambda: len(job.events("blocked")) == 4, "all ranks to block")
    from_outside = "read_with" if find_spy() else None
    expected = {(2,): (from_outside, NO_GIL), (0, 1, 3): ("read_with", "")}
    job.wait_for(lambda: places(stacks(job, "--json")) == expected, "all ranks to be in `read`")
    job.kill(ranks[1], signal.SIGSTOP)
    expected = {(1,): (from_outside, STOPPED), (2,): (from_outside, NO_GIL), (0, 3): ("read_with", "")}
    kill_controller(job)
    job.start_controller()
    job.wait_for(lambda: job.controller_pid() == job.controller.pid, "the new controller")
    job.wait_for(lambda: list(places(stacks(job, "--json")).items()) == list(expected.items()), "the odd ranks")
    assert job.wait_log("stacks", "4 processes in 3 groups")["text"].startswith("perdure stacks by ")

    job.kill(ranks[1], signal.SIGCONT)
    (job.folder / "with-gil").write_bytes(b"x")
    (job.folder / "without-gil").write_bytes(b"xxx")
    job.wait_for(lambda: len(job.events("read")) == 4, "all ranks to continue")
    assert "main thread, most recent call first" in stacks(job, "--all-threads")
    assert job.finish() == 0
    assert [each.more["count"] for each in job.events("read")] == [1] * 4
    job.assert_rounds(2)
    assert "most recent call first" not in job.output("n0") + job.output("n1") + job.output("controller")
    assert len(job.log("stacks")) == stacks.calls
    assert b"read_with" not in (job.run_dir / "journal").read_bytes()


UNMODIFIED = """
import torch, torch.distributed as dist

def fetch():
    wait_flag("continue")

def train(hangs):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(20):
        if hangs and (RANK, step) == (1, 10):
            emit("fetches")
            fetch()
        model(torch.randn(2, 4) + RANK).square().mean().backward()
        optimizer.step()
    return model.module.weight.tolist()

dist.init_process_group("gloo")
emit("trained", equal=train(hangs=False) == train(hangs=True))
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_an_unmodified_script_shows_the_rank_that_the_others_wait_for(launch, stacks):
    job = launch(UNMODIFIED, head=SCRIPT, nproc=3)
    job.wait_event("fetches")
    expected = {(1,): ("wait_flag", ""), (0, 2): ("train", "")}
    job.wait_for(lambda: places(stacks(job, "--json")) == expected, "the other ranks to wait in the backward pass")
    text = stacks(job)
    assert text.startswith("rank 1 on n0\n")
    assert " in fetch\n" in text
    job.set_flag("continue")
    assert job.finish() == 0
    assert [each.more["equal"] for each in job.events("trained")] == [True] * 3
    assert job.log("fault") == []
