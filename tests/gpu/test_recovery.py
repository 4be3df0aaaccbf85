"""Faults on simulated GPUs: healthy ranks keep their processes, the right rank is blamed, and the weights are exact."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.fault

WAITS = {"soft_timeout": 70, "hard_timeout": 80}
"""Far longer than any recovery: a rank that waits for one of these fails its test."""

BLOCKED_IN = {
    "collective": "barrier",
    "item": "_kernel",
    "save": "save",
    "atomic": "enter_atomic",
    "finally": "weights",
    "eager init": "init_process_group",
    "lazy init": "_verify_param_shape_across_processes",
}
"""For each place, a function that is on the stack of the waiting ranks."""


def run_plans(launch, machine, plans, *, nproc=3, env=(), set_device=True, **settings):
    """Run gpu_trainer.py to its end, check its weights, and return the job."""
    job = launch(
        f"import gpu_trainer; gpu_trainer.run({plans!r}, set_device={set_device})",
        nproc=nproc,
        torch=True,
        env=machine.environment(Path(__file__).parent) | dict(env),
        save=machine.directory.with_name("checkpoints"),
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
    assert job.events("went on") == []
    assert list(job.folder.glob("own-*.pt")) == [], "the trainer has saved the result of an aborted collective"
    for each in job.events("blocked"):
        assert BLOCKED_IN[plans[each.round][1]] in each.more["functions"], each
    finished = [each.more for each in job.events("finished")]
    assert [(each["step"], each["weights"]) for each in finished] == [(steps, finished[0]["reference"])] * nproc
    return job


def replaced(job):
    """Return, for each fault, the ranks whose process was replaced."""
    rounds = job.rounds()
    return [
        [rank for rank, each in sorted(rounds[index].items()) if each.key != rounds[index + 1][rank].key]
        for index in range(len(rounds) - 1)
    ]


def blamed(job):
    return [line["rank"] for line in job.log("recovered")]


@pytest.mark.parametrize("fault", ["exception", "sigkill", "hang"])
def test_survivors_keep_their_processes_wherever_they_wait(launch, machine, fault):
    places = [("collective", 1), ("item", 0), ("save", 2), ("atomic", 0)]
    job = run_plans(launch, machine, [(fault, place, culprit) for place, culprit in places])
    culprits = [culprit for _, culprit in places]
    assert blamed(job) == culprits
    assert replaced(job) == [[culprit] if fault == "sigkill" else [] for culprit in culprits]
    if fault == "hang":
        named = re.findall(r"never entered (\w+)", " ".join(line["text"] for line in job.log("hang")))
        assert named == ["all_reduce_barrier", *["all_reduce"] * 3]


def test_errors_of_cuda_and_nccl_are_the_ranks_own(launch, machine):
    """Only a sticky error costs a process. The trainer never sets its device, and saves in a `finally` block."""
    plans = [("memory", "item", 2), ("nccl", "finally", 1), ("sticky", "save", 2)]
    job = run_plans(launch, machine, plans, set_device=False)
    assert blamed(job) == [2, 1, 2]
    assert replaced(job) == [[], [], [2]]
    assert "Cuda failure 2 'out of memory'" in job.output()
    assert "rank 1 failed in round 1:\nTraceback" in job.output()
    slots = {each.pid: int(each.slot.rpartition("/")[2]) for each in job.events("entered")}

    assert {(call["pid"], call["gpu"]) for call in machine.calls("context")} == set(slots.items())


def test_a_hang_is_explained_without_the_flight_recorder(launch, machine):
    job = run_plans(launch, machine, [("hang", "item", 1)], nproc=2, env={"TORCH_FR_BUFFER_SIZE": "0"})
    assert "never entered collective" in job.log("hang")[0]["text"]
    assert (blamed(job), replaced(job)) == ([1], [[]])


@pytest.mark.parametrize(
    ("fault", "place", "env"),
    [
        ("exception", "eager init", {"TORCH_NCCL_USE_COMM_NONBLOCKING": "1"}),
        ("hang", "eager init", {}),
        ("sigkill", "lazy init", {}),
    ],
)
def test_ranks_whose_connect_cannot_be_aborted_are_replaced(launch, machine, fault, place, env):
    job = run_plans(launch, machine, [(fault, place, 1)], nproc=2, env=env, recovery_timeout=5)
    assert blamed(job) == [1]
    assert 0 in replaced(job)[0]
    if fault == "hang":
        assert "never entered init_process_group" in job.log("hang")[0]["text"]


def test_the_trainer_is_interrupted_before_the_abort_returns(launch, machine):
    """It would otherwise run on the results of aborted collectives meanwhile."""
    machine.abort_hangs(0)
    job = launch(
        """
        import torch, torch.distributed as dist
        @perdure.resilient
        def train(round):
            emit("entered", round)
            dist.init_process_group("nccl", device_id=torch.device("cuda", round.local_rank))
            try:
                meet(round)
                if (round.index, round.rank) == (0, 1):
                    raise ValueError("planned")
                wait_flag("release")
            finally:
                emit("left", round)
        train()
        """,
        nproc=2,
        env=machine.environment(),
        recovery_timeout=60,
        **WAITS,
    )
    job.wait_event("left", deadline_s=50, round=0, rank=0)
    machine.abort_hangs(0, on=False)
    assert job.survivors(job.wait_round(0), job.wait_round(1)) == 2
    assert job.finish() == 0


def test_gloo_and_nccl_in_one_group_are_counted_separately(run_script):
    run_script(
        """
        from perdure.worker_runtime.collectives.operations import operations
        dist.init_process_group("cpu:gloo,cuda:nccl", rank=0, world_size=1, store=dist.HashStore())
        dist.all_reduce(torch.ones(1, device="cuda"))
        machine.network_down()
        dist.all_reduce(torch.ones(1, device="cuda"))
        for _ in range(3):
            dist.all_reduce(torch.ones(1))
        assert dict(operations(0).entered) == {"": 1, "0": 2, "cpu:0": 3}
        dist.group.WORLD.abort()
        torch.cuda.synchronize()
        """,
        GLOO_SOCKET_IFNAME="lo",
    )
