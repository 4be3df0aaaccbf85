"""One node's mount of `save` becomes read-only during a DDP training, as after the eviction of a Lustre client."""

import os

import pytest

from ..cluster import reserves

pytestmark = [pytest.mark.fault, pytest.mark.skipif(os.geteuid() != 0, reason="needs root for mount namespaces")]

TRAINER = """
import subprocess
import torch, torch.distributed as dist

SHARED = os.environ["SHARED"]
BROKEN_NODE, BROKEN_STEP, STEPS = os.environ["BROKEN_NODE"], int(os.environ["BROKEN_STEP"]), 24

def build():
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    return model, torch.optim.AdamW(model.parameters())

def train_step(model, optimizer, step):
    optimizer.zero_grad()
    model(torch.full((2, 8), step + dist.get_rank() / 4)).square().mean().backward()
    optimizer.step()

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    model, optimizer = build()
    if round.index == 0:
        wait_flag("spare is ready")
    for step, _ in perdure.steps(STEPS, model=model, optimizer=optimizer):
        while step == BROKEN_STEP and os.environ["PERDURE_NODE"] == BROKEN_NODE and os.access(SHARED, os.W_OK):
            subprocess.run(["mount", "-o", "remount,bind,ro", SHARED])  # fails while a file is open for writing
        time.sleep(0.3 if round.index == 0 and step >= BROKEN_STEP else 0.02)
        train_step(model, optimizer, step)
        emit("stepped", round, step=step)
    reference, optimizer = build()
    for step in range(1, STEPS + 1):
        train_step(reference, optimizer, step)
    emit("finished", round, is_exact=all(map(torch.equal, model.parameters(), reference.parameters())))

train()
"""


def run_job(launch, tmp_path, node, step, *, has_local_tier, **settings):
    """Return the job once it has stored the last step, although `node` cannot write from `step` on."""
    shared = tmp_path / "shared"
    shared.mkdir()
    own_mount = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" "$0" && exec "$@"', str(shared)]
    if has_local_tier:
        settings |= {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": 1}
    job = launch(
        TRAINER,
        nodes=("n0", "n1", "n2"),
        nproc=1,
        prefix=own_mount,
        env={"SHARED": str(shared), "BROKEN_NODE": node, "BROKEN_STEP": str(step)},
        active_world_size=2,
        save=shared / "save",
        save_interval=2,
        **settings,
    )
    job.wait_for(lambda: reserves(job) == {"n2/0"}, "the hot spare")
    job.set_flag("spare is ready")
    assert job.wait_end() == 0
    assert (shared / "save" / "latest_checkpointed_iteration.txt").read_text().strip() == "24"
    assert {event.more["is_exact"] for event in job.events("finished")} == {True}
    return job


def steps_of(job, round):
    return [event.more["step"] for event in job.events("stepped") if event.round == round]


@pytest.mark.parametrize(
    ("node", "has_local_tier"),
    [
        ("n0", False),
        pytest.param("n1", False, marks=pytest.mark.release),
        pytest.param("n0", True, marks=pytest.mark.release),
    ],
)
def test_a_spare_takes_over_without_a_lost_step(launch, tmp_path, node, has_local_tier):
    job = run_job(launch, tmp_path, node, 6, has_local_tier=has_local_tier)
    assert {event.slot for event in job.events("finished")} == {"n0/0", "n1/0", "n2/0"} - {f"{node}/0"}
    assert max(steps_of(job, 0)) <= min(steps_of(job, 1)) < 24


@pytest.mark.release
def test_another_node_stores_its_copy_of_the_last_step(launch, tmp_path):
    run_job(launch, tmp_path, "n1", 24, has_local_tier=True, replication=1, save_timeout=6)
