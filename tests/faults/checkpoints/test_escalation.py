"""Real ranks report whether they have read their checkpoint, and a lifted quarantine leaves no trace."""

import json

import pytest

from ...suites import in_release
from ...warm import run_warm
from ..harness import PERDURE

SOURCE = """
import resource, torch, perdure.checkpoint_io
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

@perdure.resilient
def train(round):
    state, save = {"weight": torch.zeros(2)}, round.checkpointer.settings.save
    for step in range(1 + (RESTORE if round.resume else 0), 26):
        round.ping(step)
        if step % 10 == 0:
            round.checkpointer.save(step, state).wait(60)
    wait_flag(f"fail-{round.index}")
    FAIL
train()
"""
CRASH = "os.kill(os.getpid(), signal.SIGSEGV)"


@pytest.mark.parametrize(
    ("restore", "fail", "quarantined"),
    [
        ("perdure.checkpoint_io.load(save, state, step=round.resume.step)", CRASH, [20]),
        in_release(CRASH, CRASH, []),
        ("perdure.checkpoint_io.load(save, state, step=10) + 10", "raise KeyError('label')", []),
    ],
    ids=["after the read", "before the read", "after reading another checkpoint"],
)
@pytest.mark.loses_work("suspect_state")
def test_a_failure_counts_only_against_a_checkpoint_that_was_read(launch, tmp_path, restore, fail, quarantined):
    source, save = SOURCE.replace("RESTORE", restore).replace("FAIL", fail), tmp_path / "save"
    job = launch(source, nproc=1, save=save, num_in_job_restarts=3)
    job.wait_for(lambda: len(job.log("checkpoint")) == 2, "the first commits", 120)
    for index in range(3):
        job.set_flag(f"fail-{index}")
    job.wait_for(lambda: len(job.log("checkpoint")) == 2 + len(quarantined), "all commits", 120)
    job.set_flag("fail-3")
    assert job.wait_end(120) == 93
    assert [each["step"] for each in job.log("struck")] == quarantined
    assert [each["step"] for each in job.log("quarantine_lifted")] == quarantined
    assert sorted(path.name for path in save.glob("iter_*")) == ["iter_0000010", "iter_0000020"]
    status = run_warm([PERDURE, "status", job.run_dir, "--json"])
    assert json.loads(status.stdout)["checkpoints"]["durable"]["step"] == 20
