"""An operator's commands on real jobs. tests/controller/core/phases has the variants."""

import json
import subprocess

import pytest

from ...warm import LightPopen
from ..cluster import core_of, kill_controller, replace_controller
from ..harness import PERDURE
from ..operator_commands import HEAD, STEPS, ask, assert_undisturbed, begin, committed_step, outcome, steps_in

pytestmark = pytest.mark.fault

OWN_LOOP = """
@perdure.resilient
def train(round):
    model, optimizer = build(round)
    state = perdure.exact_state(model=model, optimizer=optimizer)
    step = round.checkpointer.restore(state) or 0
    emit("resumed", round, step=step)
    while True:
        step += 1
        optimizer.zero_grad()
        model(torch.randn(2, 3)).square().mean().backward()
        with round.update(step, state):
            optimizer.step()
        round.ping(step)
        ends = is_last(round, step)
        if round.checkpointer.due(step) or ends:
            round.checkpointer.save(step, state, last=ends)
        if ends:
            return report(round, step, model)
        if round.should_stop(step):
            return

train()
"""


@pytest.mark.smoke
def test_a_job_on_two_nodes_obeys_all_commands_and_ends_with_the_bits_of_an_undisturbed_run(launch, tmp_path):
    old, new, source = tmp_path / "old", tmp_path / "new", HEAD + STEPS
    local = {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": 3}
    job = launch(source, nproc=1, nodes=("n0", "n1"), save=old, save_interval=10**5, most_recent_k=1, **local)
    job.wait_event("step")
    job.wait_log("running")

    kept = committed_step(ask(job, "checkpoint", "--keep"))
    assert steps_in(old) == [kept]

    job.set_flag("pause")
    job.wait_event("paused")
    assert "is_last" in ask(job, "stacks")
    waiting = begin(job, "checkpoint")
    job.wait_for(lambda: (core := core_of(job)) and core.state.operator.pending, "the request to be journaled")
    kill_controller(job)
    replace_controller(job)
    (job.folder / "said-pause").unlink()
    second = committed_step(outcome(waiting))
    assert steps_in(old) == [kept, second]

    assert "hard_timeout" in ask(job, "set", "soft_timeout=1h", "hard_timeout=1m", code=1)
    assert "save_interval = 4" in ask(job, "set", "save_interval=4", "rank-section-timeouts=step=2h")
    job.wait_for(lambda: steps_in(old)[1:] and steps_in(old)[-1] % 4 == 0 and second not in steps_in(old), "a save")
    moved = committed_step(ask(job, "set", f"save={new}"))
    assert kept in steps_in(old)
    assert max(steps_in(old)) < moved <= max(steps_in(new))
    assert not job.events("resumed", round=1), "no command so far needs a restart"

    assert "no usable checkpoint" in ask(job, "rollback", 10**6, code=1)
    assert f"round 1 resumes from step {kept}" in ask(job, "rollback", kept)
    assert job.wait_event("resumed", round=1).more["step"] == kept
    again = job.wait_event("step", round=1)
    assert again.pid == job.events("step", round=0, rank=again.rank)[0].pid
    ask(job, "set", "save_interval=off")
    newer = committed_step(ask(job, "checkpoint", "--keep"))
    assert f"round 2 resumes from step {newer}" in ask(job, "rollback", newer)

    listed = LightPopen([str(PERDURE), "jobs", "--json", str(job.run_dir)], env=job.env, stdout=subprocess.PIPE)
    assert json.loads(outcome(listed))
    assert_undisturbed(launch, source, job)
    assert not job.log("fault")
    assert len({each.more["attempt"] for each in job.events("resumed")}) == 1
    history = ask(job, "inspect")
    assert all(f"perdure {command}" in history for command in ("checkpoint", "stacks", "set", "rollback")), history


@pytest.fixture
def small_disk(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", disk], check=False, timeout=300).returncode:
        pytest.skip("mounting needs root")
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True, timeout=300)


@pytest.mark.release
def test_a_job_leaves_a_full_disk_without_losing_a_step_and_stays_away_after_a_requeue(launch, tmp_path, small_disk):
    old, new, source = small_disk / "saves", tmp_path / "new", HEAD + OWN_LOOP
    options = {"nproc": 2, "save": old, "save_interval": 5, "most_recent_k": 2, "run_dir": tmp_path / "run"}
    job = launch(source, **options)
    job.wait_log("checkpoint")

    def fill():
        subprocess.run(["dd", "if=/dev/zero", f"of={small_disk}/ballast", "oflag=append", "conv=notrunc"], check=False)
        return job.log("save_failed")

    job.wait_for(fill, "a checkpoint to fail")
    assert "No space left" in ask(job, "set", f"save={small_disk}/other", code=1)
    moved = committed_step(ask(job, "set", f"save={new}", "save_interval=auto", "completion_timeout=7m"))
    job.wait_for(lambda: max(steps_in(new)) > moved, "an automatic checkpoint")
    ask(job, "stop", "--requeue")
    assert job.wait_end() == 75
    assert not job.events("resumed", round=1)

    requeued = launch(source, **options)
    assert requeued.wait_event("resumed").more["step"] == max(each.more["step"] for each in job.events("step"))
    assert "completion_timeout = 420 s" in requeued.wait_log("settings", "earlier attempt")["text"]
    assert_undisturbed(launch, source, requeued)

    for free_space in (fill, (small_disk / "ballast").unlink):
        free_space()
        resubmitted = launch(source, nproc=2, save=old)
        assert resubmitted.wait_end() == 78
        assert f"pass --save {new}" in resubmitted.output()


@pytest.mark.release
def test_a_job_moves_to_a_bucket_and_rolls_back_there(s3, launch, tmp_path):
    source, url = HEAD + STEPS, f"{s3.url}/run"
    options = {"nproc": 2, "save": tmp_path / "old", "save_interval": 10**5, "run_dir": tmp_path / "run"}
    options["env"] = {"PERDURE_SIGNING_KEY": "the signing key of this test"}
    job = launch(source, **options)
    job.wait_event("step")
    ask(job, "checkpoint")
    moved = committed_step(ask(job, "set", f"save={url}"))
    kept = committed_step(ask(job, "checkpoint", "--keep"))
    assert [key for key in s3.keys(f"run/iter_{kept:07d}/") if key.endswith("/KEEP")]
    assert f"round 1 resumes from step {moved}" in ask(job, "rollback", moved)
    job.wait_event("step", round=1)
    ask(job, "stop", "--requeue")
    assert job.wait_end() == 75

    requeued = launch(source, **options)
    assert requeued.wait_event("resumed").more["step"] == max(each.more["step"] for each in job.events("step", round=1))
    assert_undisturbed(launch, source, requeued)
