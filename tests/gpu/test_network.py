"""Network errors, and the effects of one rank's abort on the others."""

import pytest

pytestmark = [pytest.mark.fault, pytest.mark.stub]

TRAINER = """
import torch, torch.distributed as dist
from stubcuda import machine

@perdure.resilient
def train(round):
    torch.cuda.set_device(own_gpu())
    dist.init_process_group("nccl")
    state = {"weight": torch.zeros(1 << 15, device="cuda")}
    emit("entered", round, step=round.checkpointer.restore(state), weight=state["weight"][0].item())
    for step in () if round.index else (1, 2, 3):
        gradient = torch.ones(1 << 15, device="cuda")
        if step == 3:
            meet(round)
            fault(round, gradient)
        dist.all_reduce(gradient)
        with round.update(step, state):
            state["weight"] += gradient
        round.ping(step)
train()
"""


@pytest.fixture
def run(launch_on_gpus, tmp_path):
    def run(source, nproc=2, **settings):
        settings |= {"save": tmp_path / "save", "save_interval": 1000, "soft_timeout": 70, "hard_timeout": 80}
        job = launch_on_gpus(source + TRAINER, nproc=nproc, **settings)
        assert job.wait_end() == 0, job.output()
        job.assert_rounds(2)
        return job

    return run


def test_a_network_error_is_no_hang_and_loses_no_step(run):
    job = run("""
def fault(round, gradient):
    machine.network_down()
    dist.all_reduce(gradient)
    torch.cuda.current_stream().synchronize()  # the launch of a further collective could raise the error itself
""")
    assert job.log("hang") == []
    assert "COMM_ERROR" in job.output()
    assert [each.more["weight"] for each in job.events("entered", round=1)] == [4.0, 4.0]


def test_a_collective_that_a_peer_has_aborted_is_not_saved(run, gpus):
    """Rank 0 defers its interrupt, as in an update. Rank 1 aborts the collective that rank 2 never enters."""
    gpus.abort_releases_peers()
    source = """
def fault(round, gradient):
    if round.rank == 2:
        wait_flag("never")
    dist.all_reduce(gradient)
    if round.rank == 1:
        wait_flag("shielded")
        raise ValueError("planned")
    round._call.shield(60)
    set_flag("shielded")
    emit("computed", round, value=gradient[0].item())
    with round.atomic():
        emit("saved", round)
"""
    job = run(source, nproc=3)
    (computed,) = job.events("computed")
    assert computed.more["value"] != 3.0, "the collective has ended with wrong data and without an error"
    assert job.events("saved") == []


def test_a_rank_whose_abort_waits_for_a_busy_neighbour_is_replaced(run, gpus):
    gpus.abort_waits_for_peers()
    source = """
def fault(round, gradient):
    if round.rank == 1:
        wait_flag("busy")
        raise ValueError("planned")
    with round.atomic():
        set_flag("busy")
        while not (aborts := machine.calls("abort")) or os.path.exists(f"/proc/{aborts[0]['pid']}"):
            time.sleep(0.05)
"""
    job = run(source, recovery_timeout=6)
    assert "the abort of its communicators did not finish" in job.output()
