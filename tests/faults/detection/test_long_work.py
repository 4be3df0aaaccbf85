"""Setup, pauses, sections and `Join` cover long work and the ranks that wait for it. Real hangs are still found."""

from collections.abc import Callable

import pytest

from ...mentions import unwrapped
from ...warm import run_warm
from ..harness import PERDURE, SCRIPT, SLOW_HANGS, Job

TIMEOUTS = {**SLOW_HANGS, "section_warmup_timeout": 0}
TWO_NODES = {"nodes": ("n0", "n1"), "nproc": 1, **TIMEOUTS}

PRELUDE = """
import ctypes, torch, torch.distributed as dist
LONG_S = 8  # longer than hard_timeout

def connect(round):
    emit("entered", round)
    dist.init_process_group("gloo")
"""


def assert_healthy(job: Job) -> None:
    assert job.wait_end() == 0
    job.assert_rounds(1)
    assert job.log("fault") == []


def test_work_before_the_first_ping_is_setup(launch: Callable[..., Job]) -> None:
    """Rank 0 holds the GIL in C. Rank 1 waits in init_process_group, and rank 2 does so after it has pinged."""
    source = """
@perdure.resilient
def train(round):
    if round.rank == 0:
        ctypes.PyDLL(None).sleep(LONG_S)
    if round.rank == 2:
        round.ping(0)
    connect(round)
    dist.barrier()
train()
"""
    assert_healthy(launch(PRELUDE + source, nproc=3, **TIMEOUTS))


@pytest.mark.release
def test_a_function_that_never_pings_outlasts_the_setup_timeout_and_its_hang_is_found(
    launch: Callable[..., Job],
) -> None:
    source = """
    @perdure.resilient
    def train(round):
        emit("entered", round)
        if round.index == 0:
            time.sleep(1000)
        end = time.monotonic() + 5
        while time.monotonic() < end:
            time.sleep(0.01)
    train()
    """
    job = launch(source, nproc=1, soft_timeout=2, hard_timeout=30, rank_section_timeouts="setup=4")
    assert job.wait_end() == 0
    job.assert_rounds(2)
    (line,) = job.log("hang")
    assert "in setup, before the first step, for " in line["text"]
    assert "(rank_section_timeouts: setup=4)" in line["text"]
    assert "--rank-section-timeouts setup=SECONDS" in line["text"]


def test_declared_work_on_one_rank_covers_the_waiting_rank_on_another_node(launch: Callable[..., Job]) -> None:
    """The other rank waits at a barrier, in a backward pass, and after it has returned."""
    source = """
@perdure.resilient
def train(round):
    connect(round)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    for step in range(3):  # DDP rebuilds its buckets with a broadcast in the second step
        model(torch.ones(2)).sum().backward()
    round.ping(0)
    if round.rank == 0:
        with round.pause(max=600):
            time.sleep(LONG_S)
    dist.barrier()
    round.ping(1)
    if round.rank == 0:
        with round.section("eval"):
            ctypes.PyDLL(None).sleep(LONG_S)
    model(torch.ones(2)).sum().backward()
    round.ping(2)
    if round.rank == 0:
        with round.pause(max=600):
            time.sleep(LONG_S)
train()
"""
    assert_healthy(launch(PRELUDE + source, rank_section_timeouts="eval=600", completion_timeout=6, **TWO_NODES))


@pytest.mark.parametrize("compiles", [False, pytest.param(True, marks=pytest.mark.release)])
def test_undeclared_sampling_covers_the_waiting_rank_on_another_node(launch: Callable[..., Job], compiles) -> None:
    source = f"""
@perdure.resilient
def train(round):
    connect(round)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters())
    sample = torch.compile(model.module, backend="eager", fullgraph=True) if {compiles} else model.module
    for step, _ in round.steps(4, model=model, optimizer=optimizer):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        for _ in range(180 if (step, round.rank) == (3, 0) else 0):
            with torch.inference_mode():
                sample(torch.ones(2))
                time.sleep(0.1)
train()
"""
    assert_healthy(launch(PRELUDE + source, **{**TWO_NODES, "soft_timeout": 16, "hard_timeout": 17}))


@pytest.mark.release
def test_a_pause_covers_the_waiting_rank_across_a_controller_restart(launch: Callable[..., Job]) -> None:
    source = """
@perdure.resilient
def train(round):
    connect(round)
    dist.barrier()
    if round.rank == 0:
        with round.pause(max=600):
            wait_flag("controller is dead")
            time.sleep(LONG_S)
            emit("halfway", round)
            wait_flag("controller is back")
            time.sleep(LONG_S)
    else:
        round.ping(0)
        emit("waiting", round)
    dist.barrier()
train()
"""
    job = launch(PRELUDE + source, takeover_timeout="off", **TWO_NODES)
    job.wait_event("waiting")
    assert job.controller is not None
    job.controller.kill()
    job.controller.wait()
    job.set_flag("controller is dead")
    job.wait_event("halfway")
    job.start_controller()
    job.wait_log("controller_back")
    job.set_flag("controller is back")
    assert_healthy(job)


def test_hangs_during_and_after_a_pause_are_found_and_explained(launch: Callable[..., Job]) -> None:
    source = """
@perdure.resilient
def train(round):
    connect(round)
    dist.barrier()
    round.ping(round.index)
    if round.index == 0:  # rank 1 hangs outside of any collective during rank 0's pause
        if round.rank == 0:
            with round.pause(max=600):
                time.sleep(1000)
        time.sleep(1000)
    if (round.index, round.rank) == (1, 0):
        with round.pause(max=600):
            time.sleep(LONG_S)
        emit("evaluated", round)
        time.sleep(1000)
    if (round.index, round.rank) == (2, 0):
        with round.pause(max=1):
            time.sleep(1000)
    dist.barrier()
train()
"""
    job = launch(PRELUDE + source, **{**TWO_NODES, "hard_timeout": 30})
    assert job.wait_end() == 0
    job.assert_rounds(4)
    assert len({each.key for each in job.events("entered")}) == 2, "both processes survive"
    assert len(job.events("evaluated")) == 1
    lines = job.log("hang")
    assert [line["rank"] for line in lines] == [1, 0, 0]
    details = unwrapped(run_warm([PERDURE, "inspect", job.run_dir, "--details"], torch=False).stdout)
    for text in (*(line["text"] for line in lines), job.output("controller"), details):
        assert "(soft_timeout=6)" in text
        assert "declare the long work as a pause" in text
        assert "raise --soft-timeout" in text
    assert "after a pause of 1 s expired" in details


def test_a_rank_that_shadows_collectives_in_join_is_not_hung_but_a_hang_there_is_found(
    launch: Callable[..., Job],
) -> None:
    source = """
@perdure.resilient
def train(round):
    connect(round)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    with model.join():
        for step in range((2, LONG_S * 10)[round.rank]):
            time.sleep(0.1)
            model(torch.ones(2)).sum().backward()
            round.ping(step)
            if (round.index, step) == (0, 5):
                time.sleep(1000)
train()
"""
    job = launch(PRELUDE + source, nproc=2, **{**TIMEOUTS, "hard_timeout": 30})
    assert job.wait_end() == 0
    job.assert_rounds(2)
    assert [(line["round"], line["rank"]) for line in job.log("hang")] == [(0, 1)]


CLIENT = """
from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient
client = RankMonitorClient()
emit("entered")
"""


def test_a_client_section_covers_the_waiting_rank_of_an_unmodified_script(launch: Callable[..., Job]) -> None:
    source = """
import torch.distributed as dist
dist.init_process_group("gloo")
dist.barrier()
client.init_workload_monitoring()
if RANK == 0:
    client.start_section("checkpointing")
    time.sleep(8)
    client.end_section("checkpointing")
dist.barrier()
client.shutdown_workload_monitoring()
"""
    assert_healthy(launch(CLIENT + source, head=SCRIPT, rank_out_of_section_timeout=6, **TWO_NODES))


@pytest.mark.release
@pytest.mark.parametrize("sign", ["pass", "client.send_heartbeat()"])
def test_a_client_without_sections_has_the_out_of_section_timeout(launch: Callable[..., Job], sign: str) -> None:
    source = f"""
client.init_workload_monitoring()
{sign}
if RESTART == 0:
    time.sleep(1000)
client.shutdown_workload_monitoring()
"""
    job = launch(CLIENT + source, head=SCRIPT, nproc=1, rank_out_of_section_timeout=2)
    assert job.wait_end() == 0
    (line,) = job.log("hang")
    assert "(rank_out_of_section_timeout=2)" in line["text"]
    assert "raise --rank-out-of-section-timeout" in line["text"]


COMPILES = """
from torch._dynamo.backends.common import aot_autograd

def slow_compiler(graph, inputs):
    if dist.get_rank() == 0:
        ctypes.CDLL(None).sleep(SECONDS)
    return graph

@torch.compile(backend=aot_autograd(fw_compiler=lambda graph, inputs: graph, bw_compiler=slow_compiler))
def slow_backward(weight):
    return weight.sin().sum()

slow_forward = torch.compile(lambda weight: weight.cos().sum(), backend=slow_compiler)

def train_step(loss_of):
    weight = torch.ones(2, requires_grad=True)
    loss_of(weight).backward()
    dist.barrier()
    torch.optim.SGD([weight]).step()
"""


def test_a_compilation_is_a_pause_that_the_setup_timeout_limits(launch: Callable[..., Job]) -> None:
    """The rank on the other node waits for a forward pass, and for a backward pass in a section after a reset."""
    source = """
@perdure.resilient
def train(round):
    global SECONDS
    connect(round)
    train_step(torch.sum)
    round.ping(1)
    if round.index == 0:
        SECONDS = 10
        train_step(slow_forward)
        torch.compiler.reset()
        with round.section("step"):
            train_step(slow_backward)
        round.ping(2)
        emit("compiled", round)
        SECONDS = 1000
        train_step(slow_forward)
train()
"""
    limits = {"rank_section_timeouts": "setup=24,step=7", "rank_out_of_section_timeout": 7}
    limits |= {"soft_timeout": 7, "hard_timeout": 9}
    job = launch(PRELUDE + COMPILES + source, **TWO_NODES | limits)
    assert job.wait_end(240) == 0
    assert len(job.events("compiled")) == 2
    assert "after a pause of 24 s expired" in job.wait_log("hang")["text"]


def test_a_compilation_is_no_stall_of_an_unmodified_script(launch: Callable[..., Job]) -> None:
    source = """
SECONDS = LONG_S
dist.init_process_group("gloo")
train_step(torch.sum)
train_step(slow_forward)
"""
    job = launch(PRELUDE + COMPILES + source, head=SCRIPT, **TWO_NODES)
    assert job.wait_end() == 0
    assert job.log("stall") == job.log("fault") == []
