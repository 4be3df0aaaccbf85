"""A rollback to a checkpoint that cannot be used fails, and the job trains on."""

import pytest

from .test_operating import HEAD, STEPS, ask, committed_step

pytestmark = pytest.mark.fault


def test_a_rollback_to_a_damaged_checkpoint_fails_and_the_job_trains_on(launch, tmp_path):
    job = launch(HEAD + STEPS, nproc=2, save=tmp_path / "save", save_interval=10**5)
    job.wait_event("step")
    damaged = committed_step(ask(job, "checkpoint"))
    shard = tmp_path / "save" / f"iter_{damaged:07d}" / "__1_1.distcp"
    content = shard.read_bytes()
    shard.write_bytes(bytes([content[0] ^ 1]) + content[1:])

    assert "__1_1.distcp: bytes 0 to" in ask(job, "rollback", damaged, code=1)
    assert not job.log("rollback")
    assert job.finish() == 0, job.output()
    assert not job.events("resumed", round=1)
