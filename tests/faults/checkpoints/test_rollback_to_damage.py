"""A rollback to a checkpoint that cannot be used fails, and the job trains on."""

import pytest

from ..operator_commands import HEAD, STEPS, ask, assert_undisturbed, committed_step

pytestmark = pytest.mark.fault

# The state of round 1 has an entry that the checkpoints lack, as after an edit of the script.
CHANGED = STEPS.replace("loader=loader)", "loader=loader, **({'head': nn.Linear(2, 2)} if round.index == 1 else {}))")


def test_a_rollback_to_a_damaged_or_unfit_checkpoint_fails_and_the_job_trains_on(launch, tmp_path):
    job = launch(HEAD + CHANGED, nproc=2, save=tmp_path / "save", save_interval=10**5)
    job.wait_event("step")
    damaged, unfit, newest = (committed_step(ask(job, "checkpoint")) for _ in range(3))
    shard = tmp_path / "save" / f"iter_{damaged:07d}" / "__1_1.distcp"
    content = shard.read_bytes()
    shard.write_bytes(bytes([content[0] ^ 1]) + content[1:])

    assert "__1_1.distcp: bytes 0 to" in ask(job, "rollback", damaged, code=1)
    assert not job.log("rollback")

    assert "the rollback is undone" in ask(job, "rollback", unfit, code=1)
    assert job.wait_event("resumed", round=2).more["step"] > newest, "the rollback has saved the present step"
    job.wait_event("step", round=2)
    assert_undisturbed(launch, HEAD + STEPS, job)
