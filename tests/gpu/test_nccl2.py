"""Jobs with `ProcessGroupNCCL2`, which `nccl` means from torch 2.15 on: recovery, stragglers and hang diagnosis."""

import re

import pytest

from perdure.protocol.host.versions import numbers

from ..faults.harness import SCRIPT
from ..suites import in_release
from .machines import describe_real_machine

pytestmark = pytest.mark.fault

NCCL2 = {"TORCH_DIST_USE_NCCL2": "1"}


@pytest.fixture(autouse=True)
def _needs_nccl2(gpus):
    if gpus.is_real and numbers(describe_real_machine()["torch"]) < (2, 14):
        pytest.skip("this torch has no ProcessGroupNCCL2")


IMPORTS = """
import torch, torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

def connect(**options):
    torch.cuda.set_device(own_gpu())
    dist.init_process_group("nccl", **options)
    assert dist.group.WORLD._get_backend(torch.device("cuda")).name() == "nccl2"
"""

RECOVERING = """
from perdure.worker_runtime.collectives.devices import devices_with_context

def build():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1)).cuda()
    return model, nn.parallel.DistributedDataParallel(model), torch.optim.SGD(model.parameters(), lr=0.01)

def backward(parallel, step):
    rank = dist.get_rank()
    torch.manual_seed(step * 100 + rank)
    ours, theirs = torch.randn(8, 4, device="cuda"), torch.empty(8, 4, device="cuda")
    exchange = [dist.P2POp(dist.isend, ours, 1 - rank), dist.P2POp(dist.irecv, theirs, 1 - rank)]
    for work in dist.batch_isend_irecv(exchange):
        work.wait()
    parallel.zero_grad()
    return parallel(theirs).square().mean()

def strike(round, fault):
    torch.cuda.synchronize()
    meet(round)
    if round.rank == 0:
        return
    if fault == "exception":
        raise ValueError("planned")
    if fault == "sigkill":
        os.kill(os.getpid(), signal.SIGKILL)
    if fault == "network":
        import stubcuda
        return stubcuda.break_links()
    if fault == "sticky":  # only the watchdog meets the error, because the main thread makes no further CUDA call
        false = torch.zeros(1, device="cuda")
        torch.cuda._sleep(2 * 10**9)
        torch._assert_async(false)
        dist.all_reduce(false)
        wait_flag("never")
    with round.section("stall"):
        wait_flag("never")

@perdure.resilient
def train(round):
    connect()
    model, parallel, optimizer = build()
    first = (round.checkpointer.restore({"model": model}) or 0) + 1
    emit("entered", round, first=first, contexts=devices_with_context())
    for step in range(first, 3 * len(FAULTS) + 2):
        loss = backward(parallel, step)
        if step == 3 * round.index + 3 and round.index < len(FAULTS):
            strike(round, FAULTS[round.index])
        loss.backward()
        with round.update(step, {"model": model}):
            optimizer.step()
        round.ping(step)
    reference, parallel, optimizer = build()
    for each in range(1, step + 1):
        backward(parallel, each).backward()
        optimizer.step()
    emit("finished", round, same=all(map(torch.equal, model.parameters(), reference.parameters())))
train()
"""


def recover(launch_on_gpus, tmp_path, faults):
    """Run a job that meets one of `faults` in each round, and check that it ends with the bits of a plain loop."""
    job = launch_on_gpus(
        f"FAULTS = {faults}" + IMPORTS + RECOVERING,
        env=NCCL2,
        save=tmp_path / "save",
        save_interval=1000,
        rank_section_timeouts="stall=3",
        section_warmup_timeout=3,
        soft_timeout=100,
        hard_timeout=110,
        barrier_timeout=120,
        recovery_timeout=60,
    )
    assert job.wait_end() == 0, job.output()
    job.assert_rounds(len(faults) + 1)
    assert [each.more["same"] for each in job.events("finished")] == [True, True]
    assert all(each.more["contexts"] == [each.rank] for each in job.events("entered"))
    rounds = job.events("entered", rank=0)
    assert len({each.pid for each in rounds}) == 1, "the healthy rank keeps its process"
    for index, fault in enumerate(faults):
        if fault != "sticky":  # a rank whose device has failed prevents the rescue
            assert rounds[index + 1].more["first"] == 3 * index + 3, f"{fault} has cost a step"
    return job


@pytest.mark.newest
def test_a_job_recovers_with_the_same_bits_and_names_each_cause(launch_on_gpus, tmp_path):
    job = recover(launch_on_gpus, tmp_path, ["exception", "hang", "sigkill", "sticky"])
    causes = job.log("recovered")
    assert [each["rank"] for each in causes] == [1, 1, 1, 1]
    assert "CUDA error: device-side assert triggered" in causes[3]["text"]
    assert "COMM_ERROR" not in job.output()
    (hang,) = job.log("hang")
    assert "rank 1 (n0/1) never entered all_reduce" in hang["text"]


SUBGROUPS = """
from gpu_trainer import announce_when_blocked
from torch.distributed.device_mesh import init_device_mesh

def meet_fault(round, index, function):
    if round.index != index:
        return
    if round.rank == 0:
        return announce_when_blocked(round, {function})
    wait_flag(f"blocked-{index}-0")
    raise ValueError("planned")

def read_sum(group):
    values = torch.ones(1, device="cuda")
    dist.all_reduce(values, group=group)
    return values.item()

@perdure.resilient
def train(round):
    emit("entered", round)
    connect(device_id=own_gpu())
    round.ping(round.index + 1)
    meet_fault(round, 0, "new_group")
    dist.new_group([0])
    meet_fault(round, 1, "split_group")
    group = init_device_mesh("cuda", (1, 2, 1), mesh_dim_names=("a", "b", "c")).get_group("b")
    last = dist.new_group([0, 1])
    assert read_sum(group) == read_sum(last) == 2
    meet_fault(round, 2, "read_sum")
    read_sum(last)
train()
"""


@pytest.mark.newest
def test_a_rank_that_creates_a_subgroup_or_waits_in_one_keeps_its_process(launch_on_gpus):
    """Subgroups are split from the default group. That cannot be aborted, and makes all their aborts share a lock."""
    job = launch_on_gpus(IMPORTS + SUBGROUPS, env=NCCL2)
    assert job.wait_end() == 0, job.output()
    job.assert_rounds(4)
    assert len({each.pid for each in job.events("entered")}) == 2, job.output()


OWN_GROUPS = """
@perdure.resilient
def train(round):
    connect(device_id=own_gpu())
    for _ in range(3):
        alone = dist.new_group([round.rank])
        dist.all_reduce(torch.ones(1, device="cuda"), group=alone)
    dist.barrier()
    assert dist.group.WORLD.get_group_store().add("perdure/arrivals", 0) == 3 * round.world_size
train()
"""


def test_ranks_that_create_groups_of_their_own_wait_equally_often(launch_on_gpus):
    job = launch_on_gpus(IMPORTS + OWN_GROUPS, env=NCCL2)
    assert job.wait_end() == 0, job.output()
    assert job.log("fault") == []


@pytest.mark.stub
@pytest.mark.cold
def test_a_network_error_is_no_hang_and_loses_no_step(launch_on_gpus, tmp_path):
    """The job is cold, so its processes exit as a user's do, here with a group that has not been destroyed."""
    job = recover(launch_on_gpus, tmp_path, ["network"])
    assert job.log("hang") == []
    # If the watcher sees the error before the interrupt does, it quotes NCCL's own warning.
    assert re.search("network|NET/IB", job.log("fault")[0]["text"])


@pytest.mark.parametrize("env", [{}, NCCL2], ids=["default", "nccl2"])
def test_whatever_was_received_long_after_an_interrupt_is_distrusted(run_on_gpus, env):
    """Another rank may have aborted its communicator by then, which can end the operation with wrong data."""
    run_on_gpus(
        """
        import time
        from perdure.worker_runtime.collectives.hooks import TorchHooks
        from perdure.worker_runtime.collectives.peer_aborts import FinishedCollectives, uncounted
        TorchHooks(makers=uncounted.makers).install()
        init_alone()
        values, other = torch.ones(4, device="cuda"), torch.ones(4, device="cuda")
        dist.all_reduce(values)
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph(), capture_error_mode="thread_local"):
            dist.all_reduce(values.mul_(1))
        def exchange():
            dist.batch_isend_irecv([dist.P2POp(dist.isend, values, 0), dist.P2POp(dist.irecv, other, 0)])
        finished, long_ago = FinishedCollectives(), time.monotonic() - 10
        for operation in (lambda: dist.all_reduce(values), exchange, graph.replay):
            assert finished.confirm(0) and finished.confirm(long_ago)
            operation()
            torch.cuda.synchronize()
            assert not finished.confirm(long_ago), operation
        graph.reset()
        dist.destroy_process_group()
        """,
        **env,
    )


SLOW = """
def train(ping):
    connect()
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(2))).cuda()
    if KIND == "ddp":
        model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=1e-5)
    elif KIND == "fsdp2":
        fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    # The ranks agree on the end through gloo, so that the GPUs wait only in the operation under test.
    hosts = dist.new_group(backend="gloo")
    for step in range(1, 10_000):
        torch.cuda._sleep(10**9 if dist.get_rank() == 1 else 10**8)  # long beside scheduling delays
        loss = model(torch.ones(1, 4, device="cuda")).sum()
        loss.backward()
        if KIND == "future":
            dist.all_reduce(loss.detach(), async_op=True).get_future().wait()
        optimizer.step()
        torch.cuda.synchronize()
        ping(step)
        released = torch.tensor(float(has_flag("release")))
        dist.all_reduce(released, group=hosts)
        if released:
            return dist.destroy_process_group()
"""


@pytest.mark.parametrize(
    ("kind", "is_unmodified"),
    [
        in_release("ddp", False),
        ("ddp", True),
        in_release("fsdp2", True),
        in_release("future", False),
    ],
)
def test_a_rank_with_a_slow_gpu_is_named(request, launch_on_gpus, kind, is_unmodified):
    if kind == "future":  # later versions wait in the future, which is not measured
        request.getfixturevalue("older_torch")
    source = f"KIND = {kind!r}" + IMPORTS + SLOW
    if is_unmodified:
        job = launch_on_gpus(source + "train(lambda step: None)", head=SCRIPT, env=NCCL2)
    else:
        job = launch_on_gpus(source + "perdure.resilient(lambda round: train(round.ping))()", env=NCCL2)
    assert job.wait_log("straggler", "as long as its peers")["ranks"] == [1]
    assert job.finish() == 0


RECORDED = """
from perdure.worker_runtime.collectives.operations import operations

torch.cuda.set_device(own_gpu())
dist.init_process_group("cpu:gloo,cuda:nccl", device_id=own_gpu())
part = dist.split_group(split_ranks=[[0, 1]], group_desc="part")
values, other = torch.ones(4, device="cuda"), torch.ones(4, device="cuda")

def pending():
    return [[each.label, each.name, each.number] for each in operations(0).begun]

def settle():
    torch.cuda.synchronize()
    while pending():
        time.sleep(0.01)

def collectives():
    dist.broadcast(values, 1)
    dist.all_reduce(values)

def batch():
    dist.batch_isend_irecv([dist.P2POp(dist.irecv, other, 1 - RANK), dist.P2POp(dist.isend, values, 1 - RANK)])

def split():
    dist.all_to_all_single(other, values, group=part)

for launch in (collectives, batch, split):
    launch()  # NCCL connects the ranks in their first operation
    dist.all_reduce(torch.ones(1))  # gloo counts its own collectives
    settle()
    if RANK == 1:
        wait_flag(launch.__name__)
    launch()
    if RANK == 0:
        emit("pending", operations=pending())
        set_flag(launch.__name__)
    settle()

with torch.cuda.graph(graph := torch.cuda.CUDAGraph(), capture_error_mode="thread_local"):
    dist.all_reduce(values)
graph.replay()
settle()
graph.reset()

before = torch.cuda.memory_allocated()
dist.all_reduce(torch.ones(1 << 20, device="cuda"))
for _ in range(2):  # the backend releases a finished operation in a later one
    settle()
    dist.all_reduce(values)
emit("kept", nbytes=torch.cuda.memory_allocated() - before)

optimizer = torch.optim.SGD([other], lr=0)
meet()
for _ in range(5):  # `soft_timeout` applies from the first step on
    optimizer.step()
if RANK == 1:
    wait_flag("never")
dist.all_reduce(values)
dist.broadcast(values, 0)
values[0].item()
"""


@pytest.mark.usefixtures("older_torch")
def test_the_first_pending_operation_of_an_unmodified_script_is_known(launch_on_gpus):
    job = launch_on_gpus(
        IMPORTS + RECORDED, head=SCRIPT, env=NCCL2, num_in_job_restarts=0, soft_timeout=5, hard_timeout=60
    )
    assert job.wait_end() != 0
    assert [each.more["operations"] for each in job.events("pending")] == [
        [["default", "broadcast", 3]],
        [["default", "recv", 0], ["default", "send", 0]],
        [["part", "all_to_all", 2]],
    ], job.output()
    assert [each.more["nbytes"] for each in job.events("kept")] == [0, 0]
    assert "rank 1 (n0/1) never entered all_reduce 9 of group default" in job.wait_log("hang")["text"]
