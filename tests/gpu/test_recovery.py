"""Faults on GPUs: healthy ranks keep their processes, the right rank is blamed, and the weights are exact."""

import re

import pytest

from ..suites import in_release
from .machines import CudaPopen, torch_version
from .recoveries import blamed, replaced

pytestmark = pytest.mark.fault

WAITS = {"soft_timeout": 70, "hard_timeout": 80}
"""Far longer than any recovery: a rank that waits for one of these fails its test."""


@pytest.fixture
def run_plans(launch_on_gpus, tmp_path):
    """Return a function that runs gpu_trainer.py to its end, checks its weights, and returns the job."""

    def run(plans, *, nproc=2, set_device=True, **settings):
        job = launch_on_gpus(
            f"import gpu_trainer; gpu_trainer.run({plans!r}, set_device={set_device})",
            nproc=nproc,
            save=tmp_path / "checkpoints",
            rank_section_timeouts="stall=0.5,checkpointing=100",
            num_in_job_restarts=20,
            section_warmup_timeout=0,
            **WAITS | settings,
        )
        steps = 2 + sum(2 for _, place, _ in plans if "init" not in place)
        for step in range(2, steps + 1, 2):
            job.wait_log("checkpoint", f"step {step} (")
            job.set_flag(f"published-{step}")
        assert job.wait_end() == 0, job.output()
        job.assert_rounds(len(plans) + 1)
        assert len(job.events("blocked")) == len(plans) * (nproc - 1), "a rank has not waited at the planned place"
        assert job.events("went on") == []
        assert list(job.folder.glob("own-*.pt")) == [], "the trainer has saved the result of an aborted collective"
        finished = [each.more for each in job.events("finished")]
        assert [(each["step"], each["weights"]) for each in finished] == [(steps, finished[0]["reference"])] * nproc
        return job

    return run


@pytest.fixture
def nproc(gpus):
    """Return the number of ranks: three if possible, so that several ranks wait for the culprit.

    With three ranks, the real NCCL adds in an order that depends on the layout of DistributedDataParallel's buckets.
    That layout differs between the first step of a round and the same step of the reference.
    """
    if gpus.is_real:
        return 2
    return 3


@pytest.mark.parametrize("fault", [in_release("exception"), in_release("sigkill"), "hang"])
def test_survivors_keep_their_processes_wherever_they_wait(run_plans, nproc, fault):
    places = [("collective", 1), ("item", 0), ("save", nproc - 1), ("atomic", 0)]
    job = run_plans([(fault, place, culprit) for place, culprit in places], nproc=nproc)
    culprits = [culprit for _, culprit in places]
    assert blamed(job) == culprits
    assert replaced(job) == [[culprit] if fault == "sigkill" else [] for culprit in culprits]
    if fault == "hang":
        named = re.findall(r"never entered (\w+)", " ".join(line["text"] for line in job.log("hang")))
        assert named[0] in ("barrier", "all_reduce_barrier")  # the name depends on the backend
        assert named[1:] == ["all_reduce"] * 3


def test_errors_of_cuda_and_nccl_are_the_ranks_own(run_plans, gpus, nproc):
    """Only a sticky error costs a process. The trainer never sets its device, and saves in a `finally` block."""
    last = nproc - 1
    plans = [("memory", "item", last), ("nccl", "finally", 1), ("sticky", "save", last)]
    job = run_plans(plans, nproc=nproc, set_device=False)
    assert blamed(job) == [last, 1, last]
    assert replaced(job) == [[], [], [last]]
    assert "Cuda failure 2 'out of memory'" in job.output()
    assert "rank 1 failed in round 1:\nTraceback" in job.output()
    if not gpus.is_real:
        slots = {each.pid: int(each.slot.rpartition("/")[2]) for each in job.events("entered")}
        assert {(call["pid"], call["gpu"]) for call in gpus.calls("context")} == set(slots.items())


def test_a_hang_is_explained_without_the_flight_recorder(run_plans):
    job = run_plans([("hang", "item", 1)], env={"TORCH_FR_BUFFER_SIZE": "0"})
    assert "never entered collective" in job.log("hang")[0]["text"]
    assert (blamed(job), replaced(job)) == ([1], [[]])


@pytest.mark.parametrize(
    ("fault", "place", "env"),
    [
        ("exception", "eager init", {"TORCH_NCCL_USE_COMM_NONBLOCKING": "1"}),
        ("hang", "lazy init", {}),
        in_release("sigkill", "lazy init", {}),
    ],
)
@pytest.mark.usefixtures("older_torch")
def test_ranks_whose_connect_cannot_be_aborted_are_replaced(run_plans, fault, place, env):
    if place == "eager init" and torch_version(CudaPopen.python) <= (2, 11, 0):
        pytest.skip("a non-blocking init_process_group of torch 2.11 returns before the ranks have connected")
    job = run_plans([(fault, place, 1)], env=env, recovery_timeout=5)
    assert blamed(job) == [1]
    assert 0 in replaced(job)[0]


def test_ranks_that_wait_for_a_peer_before_they_connect_keep_their_processes(run_plans):
    job = run_plans([("hang", "before init", 1), ("exception", "before init", 0), ("sigkill", "before init", 1)])
    assert blamed(job) == [1, 0, 1]
    assert replaced(job) == [[], [], [1]]
    assert "never entered init_process_group" in job.log("hang")[0]["text"]


@pytest.mark.stub
def test_the_trainer_is_interrupted_before_the_abort_returns(launch_on_gpus, gpus):
    """It would otherwise run on the results of aborted collectives meanwhile."""
    gpus.abort_hangs(0)
    job = launch_on_gpus(
        """
        import torch, torch.distributed as dist
        @perdure.resilient
        def train(round):
            emit("entered", round)
            dist.init_process_group("nccl", device_id=own_gpu())
            try:
                meet(round)
                if (round.index, round.rank) == (0, 1):
                    raise ValueError("planned")
                wait_flag("release")
            finally:
                emit("left", round)
        train()
        """,
        recovery_timeout=60,
        **WAITS,
    )
    job.wait_event("left", deadline_s=50, round=0, rank=0)
    gpus.abort_hangs(0, on=False)
    assert job.survivors(job.wait_round(0), job.wait_round(1)) == 2
    assert job.finish() == 0


@pytest.mark.usefixtures("older_torch")
def test_gloo_and_nccl_in_one_group_are_counted_separately(run_on_gpus):
    run_on_gpus(
        """
        from perdure.worker_runtime.collectives.operations import operations
        dist.init_process_group("cpu:gloo,cuda:nccl", rank=0, world_size=1, store=dist.HashStore())
        dist.all_reduce(torch.ones(1, device="cuda"))
        torch.cuda._sleep(10**9)  # the second collective is still pending when it is counted
        dist.all_reduce(torch.ones(1, device="cuda"))
        for _ in range(3):
            dist.all_reduce(torch.ones(1))
        assert dict(operations(0).entered) == {"": 1, "0": 2, "cpu:0": 3}
        dist.group.WORLD.abort()
        torch.cuda.synchronize()
        """,
        GLOO_SOCKET_IFNAME="lo",
    )
