"""On GPUs: health checks, CUDA graphs, and processes that cannot recover in place."""

import pytest

TRAINER = """
import torch, torch.distributed as dist
from unittest import mock
kept = []

def fail_instead_of_connecting(round, device):
    def fail(*arguments):
        wait_flag("fail", round)
        raise ValueError("boom")

    with mock.patch.object(dist.ProcessGroupNCCL, "eager_connect_single_device", fail):
        dist.init_process_group("nccl", device_id=device)

@perdure.resilient
def train(round):
    emit("entered", round)
    device = torch.device("cuda", round.local_rank)
    if OPTION == "reversed":
        device = torch.device("cuda", 2 - round.local_rank)
    if OPTION != "no set_device":
        torch.cuda.set_device(device)
    with round.section("setup"):
        if OPTION == "connecting" and (round.index, round.rank) == (0, 1):
            fail_instead_of_connecting(round, device)
        dist.init_process_group("nccl", device_id=device)
    one = torch.ones(1, device=device)
    dist.barrier()  # NCCL connects in the first collective, which blocks the host until all ranks have entered it
    if OPTION == "graph":
        kept.append(torch.cuda.CUDAGraph())
        with torch.cuda.graph(kept[-1]):
            dist.all_reduce(torch.ones(1, device=device))
    emit("connected", round)
    for step in range(1, 100_000):
        with round.section("step"):
            if (round.index, round.rank) == (0, 1) and has_flag("fail"):
                if OPTION == "queued":  # an earlier interrupt would find no work on the GPU of rank 0
                    wait_flag(f"queued-{step}")
                if OPTION == "sticky":
                    torch._assert_async(torch.zeros(1, device=device))
                    one.item()
                raise ValueError("boom")
            flag = one * has_flag("release")
            dist.all_reduce(flag)
            if OPTION == "queued" and round.rank == 0:
                set_flag(f"queued-{step}")
            if flag.item():
                return
        time.sleep(0.02)

train()
"""


@pytest.fixture
def train(launch_on_gpus):
    def start(option="", *, before="", nproc=3, **knobs):
        source = f"OPTION = {option!r}\n{before}\n{TRAINER}"
        return launch_on_gpus(source, nproc=nproc, **knobs)

    return start


def recover(job):
    """Make rank 1 fail. Returns the ranks of the next round, and those of the first whose processes are in it."""
    before = job.wait_round(0)
    job.set_flag("fail")
    after = job.wait_round(1, "connected", deadline_s=60)
    assert job.finish() == 0
    job.assert_rounds(2)
    return after, {rank for rank, each in before.items() if each.key in {other.key for other in after.values()}}


@pytest.mark.stub
@pytest.mark.parametrize(
    ("fault", "option", "visible"),
    [("needs_reset", "reversed", "0,1,3"), ("link_down", "", "3,1,0"), ("lost", "", "3,1,0")],
)
def test_only_the_slot_of_a_broken_gpu_is_left_out(train, gpus, fault, option, visible):
    job = train(option, env={"CUDA_VISIBLE_DEVICES": visible}, min_world_size=2)
    job.wait_round(0, "connected")
    getattr(gpus, fault)(0)
    after, kept = recover(job)
    assert (len(after), kept) == (2, {0, 1})
    (line,) = job.log("slot_empty")
    assert line["slot"] == "n0/2"


@pytest.mark.stub
def test_links_that_were_never_up_and_gpus_of_others_do_not_count(train, gpus):
    gpus.link_down(1)
    gpus.needs_reset(3)
    job = train("no set_device")
    first = job.wait_round(0, "connected")
    assert recover(job)[1] == {0, 1, 2}
    for rank, each in first.items():
        assert {call["gpu"] for call in gpus.calls("context", pid=each.pid)} == {rank}
    assert job.log("slot_empty") == []


@pytest.mark.stub
@pytest.mark.parametrize("checks", [True, False])
def test_a_spare_replaces_a_gpu_that_is_broken_at_the_start(train, gpus, checks):
    gpus.needs_reset(1)
    job = train(gpu_health_check=checks, active_world_size=2)
    slots = {each.slot for each in job.wait_round(0, "connected").values()}
    assert job.finish() == 0
    assert slots == ({"n0/0", "n0/2"} if checks else {"n0/0", "n0/1"})
    assert [gpus.uuid(1) in line["text"] for line in job.log("node_health")] == [True] * checks


@pytest.mark.stub
def test_a_script_that_uses_no_gpu_keeps_its_ranks_beside_a_lost_one(launch_on_gpus, gpus):
    gpus.lost(1)
    script = "import os\nassert os.environ['WORLD_SIZE'] == '2'\nassert os.environ['PERDURE_ROUND'] == '1'"
    job = launch_on_gpus(script, head="", nproc=2, granularity="node")
    assert job.wait_end() == 0
    assert job.log("slot_empty") == []


@pytest.mark.stub
def test_a_job_that_ends_for_lack_of_gpus_names_the_broken_one(train, gpus):
    gpus.lost(1)
    job = train(granularity="node")
    assert job.wait_end() == 91
    assert "GPU 1 has fallen off the bus" in job.reason()
    assert "respawn=true" not in job.reason()


@pytest.mark.stub
def test_a_node_with_a_broken_gpu_is_replaced_by_a_spare_node(launch_on_gpus, gpus):
    gpus.lost(1)
    node_env = {"n0": {"CUDA_VISIBLE_DEVICES": "0,1"}, "n1": {"CUDA_VISIBLE_DEVICES": "2,3"}}
    options = {"nodes": ("n0", "n1"), "node_env": node_env, "granularity": "node", "active_world_size": 2}
    early_use = "import torch; torch.ones(1, device=int(os.environ['LOCAL_RANK']))"
    job = launch_on_gpus(f"OPTION = ''\n{early_use}\n{TRAINER}", **options)
    assert {each.slot for each in job.wait_round(0, "connected").values()} == {"n1/0", "n1/1"}
    assert job.finish() == 0


UNMODIFIED = """
import os
if os.environ["LOCAL_RANK"] == "1":
    from stubcuda import machine
    machine.xid(1, {xid})
    raise RuntimeError("CUDA error: unspecified launch failure")
"""


@pytest.mark.stub
def test_an_unmodified_script_leaves_a_gpu_after_a_critical_xid(launch_on_gpus):
    job = launch_on_gpus(UNMODIFIED.format(xid=95), head="", nproc=3, active_world_size=2)
    assert job.wait_end() == 0
    (line,) = job.log("recovered")
    assert (line["rank"], line["kind"]) == (1, "health_check")
    assert "Xid 95" in line["text"]
    assert "n0/2" in line["text"]


KILLED_ON_GPU_3 = """
import os, torch
from stubcuda import machine
if os.environ["LOCAL_RANK"] == "0":
    torch.optim.SGD([torch.ones(1, device="cuda:3", requires_grad=True)]).step()
    machine.xid(3, 95)
    os.kill(os.getpid(), 9)
"""


@pytest.mark.stub
def test_an_unmodified_script_loses_the_gpu_that_it_has_really_used(launch_on_gpus):
    job = launch_on_gpus(KILLED_ON_GPU_3, head="", nproc=2, active_world_size=1)
    assert job.wait_end() == 0
    assert [line["slot"] for line in job.log("slot_empty")] == ["n0/0"]


@pytest.mark.stub
def test_an_xid_of_the_application_is_named_and_excludes_nothing(launch_on_gpus):
    job = launch_on_gpus(UNMODIFIED.format(xid=13), head="", nproc=2, num_in_job_restarts=0)
    assert job.wait_end() != 0
    assert "GPU 1 had Xid 13: RuntimeError" in job.reason()
    assert job.log("slot_empty") == []


def test_a_sticky_error_costs_the_process_and_not_the_slot(train):
    job = train("sticky", nproc=2)
    job.wait_round(0, "connected")
    after, kept = recover(job)
    assert (len(after), kept) == (2, {0})


@pytest.mark.stub
def test_without_nvml_the_job_runs_and_warns_once(launch_on_gpus, gpus, tmp_path):
    (tmp_path / "pynvml.py").write_text("raise ModuleNotFoundError('pynvml')")
    job = launch_on_gpus("pass", head="", cold=True, nodes=("n0", "n1"), env=gpus.environment(tmp_path))
    assert job.wait_end() == 0
    (line,) = job.log("compatibility")
    assert "pynvml" in line["text"]


def test_a_graph_that_the_script_keeps_does_not_block_the_abort(train):
    job = train("graph", nproc=2)
    job.wait_round(0, "connected")
    assert recover(job)[1] == {0, 1}


@pytest.mark.stub
def test_a_rank_whose_abort_hangs_is_replaced_and_not_blamed(train, gpus):
    job = train(recovery_timeout=5)
    job.wait_round(0, "connected")
    gpus.abort_hangs(2)
    assert recover(job)[1] == {0, 1}
    assert job.log("recovered")[0]["rank"] == 1
    assert "the abort of its communicators did not finish within 5 s" in job.log("killed")[0]["text"]


@pytest.mark.parametrize(
    ("abort", "why"),
    [("None", "the GPU work that was queued"), ("1 / 0", "the abort of its communicators failed")],
    ids=["has no effect", "raises"],
)
def test_a_rank_whose_abort_does_not_work_is_replaced(train, abort, why):
    broken = f"""
import torch
if os.environ["PERDURE_SLOT"] == "n0/0":
    torch.distributed.ProcessGroupNCCL.abort = lambda self: {abort}
"""
    job = train("queued", before=broken, nproc=2, recovery_timeout=5)
    job.wait_round(0, "connected")
    assert recover(job)[1] == {1}
    assert why in job.log("killed")[0]["text"]


@pytest.mark.stub
def test_a_rank_that_stays_in_the_initialisation_of_a_communicator_is_replaced(train, gpus):
    job = train("connecting", env={"TORCH_NCCL_USE_COMM_NONBLOCKING": "0"}, nproc=2, recovery_timeout=5)
    job.wait_for(lambda: gpus.calls("connect", rank=0, size=2), "rank 0 to connect")
    assert recover(job)[1] == {1}
    assert "(recovery_timeout)" in job.log("killed")[0]["text"]
