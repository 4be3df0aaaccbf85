"""Jobs that restart their processes, by setting or because in-process recovery fails."""

import pytest

from ...mentions import Mentions
from ...suites import in_release

RAISES = """
def fault(round, step):
    if round.rank == 1 and round.index < 2 and step == 3:
        raise ValueError("boom")
run(fault)
"""

DEAF = """
import contextlib, ctypes

def mask_signals():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - {signal.SIGTERM})

def block(library=ctypes.CDLL):
    mask_signals()
    library(None).sleep(1000)
"""


def test_process_mode_gives_every_round_new_processes(launch):
    """`respawn` concerns only dead processes, so the job keeps its size without it."""
    job = launch(RAISES, nproc=2, nodes=("n0", "n1"), active_world_size=3, restart_mode="process", respawn=False)
    rounds = [job.wait_round(index) for index in range(3)]
    assert job.finish() == 0
    assert [len(assigned) for assigned in rounds] == [3, 3, 3]
    assert len({each.key for assigned in rounds for each in assigned.values()}) == 9
    assert {line["rank"] for line in job.log("fault")} == {1}


@pytest.mark.fault
def test_processes_that_have_used_symmetric_memory_save_and_are_replaced_without_blame(launch, tmp_path):
    source = """
        import torch, torch.distributed as dist
        from torch.distributed._symmetric_memory import enable_symm_mem_for_group

        sys.modules["torchcomms"] = type(sys)("torchcomms")

        @perdure.resilient
        def train(round):
            dist.init_process_group("gloo")
            enable_symm_mem_for_group(dist.group.WORLD.group_name)
            model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            for step, _ in round.steps(4, model=model, optimizer=optimizer):
                dist.barrier()  # both ranks have finished the previous step
                if (round.index, round.rank, step) == (0, 1, 4):
                    raise RuntimeError("boom")
                emit("trained", round, number=step, aborts=os.environ["TORCHCOMM_ABORT_ON_ERROR"])
                model(torch.ones(2)).sum().backward()
                optimizer.step()

        train()
        """
    job = launch(source, nproc=2, torch=True, save=tmp_path / "save", save_interval=100)
    assert job.wait_end() == 0, job.output()
    assert [each.more for each in job.events("trained", round=1)] == [{"number": 4, "aborts": "0"}] * 2
    assert len({each.key for each in job.events("trained")}) == 4
    # Rank 0 may also report its broken connection, as a warning.
    assert [line["rank"] for line in job.log("fault") if line["level"] == "error"] == [1]
    (line,) = job.log("restart_mode")
    assert "torch's symmetric memory, which cannot be reset" in line["text"]


def test_a_blocked_rank_is_replaced_and_the_job_falls_back_if_that_repeats(launch):
    source = """
def fault(round, step):
    if round.index < 3 and round.rank == 0:
        mask_signals()
        set_flag(f"blocked-{round.index}")
        block()
    if round.index < 3 and round.rank == 1:
        wait_flag(f"blocked-{round.index}", round)
        raise ValueError("boom")
run(fault)
"""
    job = launch(DEAF + source, recovery_timeout=6, soft_timeout=70, hard_timeout=80, max_rank_faults=3)
    rounds = [job.wait_round(index, deadline_s=60) for index in range(4)]
    assert job.finish() == 0
    kept = [{rank for rank in range(3) if rounds[i][rank].key == rounds[i + 1][rank].key} for i in range(3)]
    assert kept == [{1, 2}, set(), set()]
    assert [line["rank"] for line in job.log("recovered")] == [1, 1, 1]
    assert all("(recovery_timeout)" in line["text"] for line in job.log("killed"))
    (line,) = job.log("restart_mode")
    assert "falling back to restarting processes" in line["text"]


@pytest.mark.release
def test_ranks_that_may_be_slow_to_leave_keep_their_processes(launch):
    """Each is in one native call for longer than recovery_timeout."""
    source = """
import ctypes

def slow():
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    set_flag(f"slow-{os.environ['RANK']}")
    wait_flag("raised")
    ctypes.CDLL(None).sleep(5)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)

@perdure.resilient(finalize=[lambda: os.environ["RANK"] == "3" and slow()])
def train(round):
    emit("entered", round)
    meet(round)
    if round.index > 0:
        return wait_flag("release", round)
    if round.rank == 3:
        for rank in range(3):
            wait_flag(f"slow-{rank}", round)
        set_flag("raised")
        raise ValueError("boom")
    with (round.atomic, lambda: round.section("setup"), lambda: round.pause(max=60))[round.rank]():
        slow()
    wait_flag("never", round)
train()
"""
    job = launch(source, nproc=4, recovery_timeout=3)
    assert job.survivors(job.wait_round(0), job.wait_round(1)) == 4
    assert job.finish() == 0


@pytest.mark.release
def test_an_unfit_process_that_does_not_exit_is_killed(launch):
    source = """
import atexit

def check():
    if os.environ["RANK"] == "1":
        atexit.register(block, ctypes.PyDLL)
        return False

@perdure.resilient(health_check=[check])
def train(round):
    emit("entered", round)
    meet(round)
    if (round.index, round.rank) == (0, 0):
        raise ValueError("boom")
    wait_flag("release", round)
train()
"""
    job = launch(DEAF + source, nproc=2, recovery_timeout=3)
    assert job.survivors(job.wait_round(0), job.wait_round(1, deadline_s=60), dead={1}) == 1
    assert job.finish() == 0
    assert job.log("kill")[0]["text"] == Mentions("exit", "health check", "within 3 s")


def test_a_process_that_keeps_failing_is_replaced_alone(launch):
    source = """
rounds = []

def enter(round):
    rounds.append(round.index)
    if len(rounds) > 1 and round.rank == 1:
        raise OSError("the last round has left something behind")

def fault(round, step):
    if (round.index, round.rank) == (0, 0):
        raise ValueError("boom")

run(fault, enter=enter)
"""
    job = launch(source)
    assert job.survivors(job.wait_round(0), job.wait_round(3), dead={1}) == 2
    assert job.finish() == 0
    assert [line["rank"] for line in job.log("recovered")] == [0, 1, 1]


@pytest.mark.parametrize(("faults", "ending"), [in_release(1, "restarting all processes once"), (2, "falling back")])
def test_processes_left_broken_by_a_round_are_replaced(launch, faults, ending):
    source = f"""
rounds = []

def enter(round):
    rounds.append(round.index)
    if len(rounds) > 1 and round.rank == round.index % 2:
        raise OSError("the last round has left something behind")

def fault(round, step):
    if round.rank == 0 and round.index < {3 * faults}:
        raise ValueError("boom")

run(fault, enter=enter)
"""
    job = launch(source, nproc=2)
    job.wait_round(3 * faults)
    assert job.finish() == 0
    assert len(job.log("restart_mode")) == faults
    assert ending in job.log("restart_mode")[-1]["text"]
