"""The diagnosis of hangs in a pipeline that uses `batch_isend_irecv`, as Megatron does by default."""

import pytest

pytestmark = [pytest.mark.fault, pytest.mark.gpus(3)]

PIPELINE = """
import torch, torch.distributed as dist

def exchange(round):
    sent = torch.ones(1, device="cuda")
    transfers = []
    for peer in (round.rank - 1, round.rank + 1):
        if 0 <= peer < round.world_size:
            transfers.append(dist.P2POp(dist.isend, sent, peer))
            transfers.append(dist.P2POp(dist.irecv, torch.empty_like(sent), peer))
    for work in dist.batch_isend_irecv(transfers):
        work.wait()
    torch.cuda.synchronize()

@perdure.resilient
def train(round):
    torch.cuda.set_device(own_gpu())
    dist.init_process_group("nccl", device_id=own_gpu())
    for step in range(1, 12):
        if step == 7:
            disturb(round)
        exchange(round)
        round.ping(step)
"""
LIMITS = {"nproc": 3, "soft_timeout": 5, "hard_timeout": 60}

HANG = """
def disturb(round):
    if (round.index, round.rank) in [(0, 2), (1, 1)]:
        wait_flag("never")
train()
"""


def test_a_hang_names_the_stage_that_the_others_wait_for(launch_on_gpus):
    job = launch_on_gpus(PIPELINE + HANG, **LIMITS)
    assert job.wait_end() == 0, job.output()
    texts = [line["text"] for line in job.log("hang")]
    for rank in (2, 1):
        assert sum(f"rank {rank} (n0/{rank}) never " in text for text in texts) == 1, job.output()
    assert not any("order of their collectives" in text for text in texts)


PAUSE = """
def disturb(round):
    if round.rank == 0:
        with round.pause(max=120):
            time.sleep(12)
train()
"""


def test_a_pause_of_one_stage_covers_its_pipeline(launch_on_gpus):
    job = launch_on_gpus(PIPELINE + PAUSE, **LIMITS)
    assert job.wait_end() == 0, job.output()
    assert job.log("hang") == []


FIRST_CALL = """
import torch, torch.distributed as dist

@perdure.resilient
def train(round):
    torch.cuda.set_device(own_gpu())
    dist.init_process_group("nccl")
    used, unused = dist.new_group(), dist.new_group()
    ones = torch.ones(1, device="cuda")
    dist.all_reduce(ones, group=used)
    round.ping(1)
    dist.all_reduce(ones, group=used if round.rank == 0 else unused)
    ones.item()
train()
"""


def test_a_wait_for_a_groups_communicator_is_part_of_a_deadlock(launch_on_gpus):
    job = launch_on_gpus(FIRST_CALL, **LIMITS)
    assert job.wait_end() == 93, job.output()
    texts = [line["text"] for line in job.log("hang")]
    assert ["a deadlock in step 2" in text for text in texts] == [True, True], job.output()
