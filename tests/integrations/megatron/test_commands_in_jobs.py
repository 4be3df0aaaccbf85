"""An operator's commands on real jobs of Megatron. The ranks are held, so each command has a known step."""

import pytest

from ...faults.operator_commands import ask, steps_in
from ...stubcuda.machine import NEW_RECOVERY_ACTION
from ...suites import in_release
from . import fp8_jobs
from .held_jobs import holds, release, save, saved, wait_before
from .jobs import BRIDGES, DEADLINE_S, SHORT, options, resumed_from, weights
from .manual import assert_shown

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

LOCAL = {
    "non_persistent_ckpt_type": "local",
    "non_persistent_local_ckpt_dir": "local",
    "non_persistent_save_interval": 3,
}


def test_bridge_obeys_all_commands_and_ends_with_the_bits_of_an_undisturbed_run(pretrain, undisturbed, tmp_path):
    root = tmp_path / "home" / "checkpoints"
    job = pretrain(options("dp", holds(3, 6, 13), checkpoint={"save": None, "load": None, **LOCAL}), save=root)
    wait_before(job, 3)
    assert "step 3 is committed" in save(job, 3, "--keep")

    wait_before(job, 6)
    assert "on_train_step_start" in ask(job, "stacks")
    refusal = ask(job, "set", f"save={tmp_path}/new", code=1)
    assert "Megatron reads and writes that directory" in refusal
    assert "leave the job running" in refusal
    assert "needs a number" in ask(job, "set", "save_interval=auto", code=1)
    assert "from step 6 on" in ask(job, "set", "save_interval=10", "non_persistent_save_interval=7", "most_recent_k=1")
    release(job, 6)

    wait_before(job, 13)
    job.wait_for(lambda: steps_in(root) == [3, 10], "the retention")
    assert "round 1 resumes from step 3" in save(job, 13, 3, action="rollback")
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert (resumed_from(job), weights(job)) == ([0, 3], undisturbed())
    assert (saved(job, "checkpoint"), steps_in(root)) == ([3, 4, 10, 13, 10, 20], [3, 13, 20])
    assert {7, 14} <= set(saved(job, "local_save")) <= {3, 4, 7, 10, 13, 14, 20}
    assert_shown(job, "local checkpoints")


@pytest.mark.release
@pytest.mark.parametrize(("has_save", "is_async"), [(True, False), in_release(False, True)])
def test_bridges_own_writer_saves_on_request(pretrain, undisturbed, tmp_path, has_save, is_async):
    root = tmp_path / "home" / "checkpoints"
    checkpoint = {**BRIDGES, **LOCAL, "async_save": is_async, "save_interval": 4}
    job = pretrain(options("dp", holds(3), checkpoint=checkpoint), **({"save": root} if has_save else {}))
    wait_before(job, 3)
    assert "no checkpoint of that step" in ask(job, "rollback", 3, code=1)
    ask(job, "set", "save_interval=7", "most_recent_k=2")
    assert "the framework has saved step" in save(job, 3, "--keep")
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert weights(job) == undisturbed()
    assert (saved(job, "checkpoint"), steps_in(root)) == ([3, 7, 14, 20], [3, 14, 20])


@pytest.mark.release
@pytest.mark.parametrize("arguments", ["", "--async-save --use-persistent-ckpt-worker"])
def test_megatron_lms_own_writer_saves_on_request(pretrain, plain, tmp_path, arguments):
    root, script = tmp_path / "home" / "checkpoints", "tiny_megatron_lm.py"
    given = {
        "arguments": f"--save checkpoints --save-interval 4 --no-ckpt-fully-parallel-save {arguments}",
        "faults": [*holds(3), *([] if arguments else ["kill:1:5"])],
    }
    job = pretrain(given, script=script, standby_interval="off")
    wait_before(job, 3)
    assert "no checkpoint of that step" in ask(job, "rollback", 3, code=1)
    ask(job, "set", "save_interval=7", "most_recent_k=2")
    assert "the framework has saved step" in save(job, 3)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert (saved(job, "checkpoint"), steps_in(root)) == ([3, 7, 12], [7, 12])
    assert resumed_from(job) == ([0] if arguments else [0, 3])
    assert weights(job) == weights(plain({"arguments": ""}, script=script))


@pytest.mark.release
def test_an_fp8_job_goes_back_with_bridges_writer_and_keeps_its_bits(pretrain, plain_states, tmp_path):
    root = tmp_path / "home" / "checkpoints"
    checkpoint = {"save_interval": 2, "most_recent_k": 3}
    given = fp8_jobs.fp8_options("delayed", ["hold:0:7"], checkpoint=checkpoint, train={"train_iters": 9})
    job = pretrain(given, script=fp8_jobs.SCRIPT, nproc=1, standby_interval=1)
    job.wait_for((job.home / "hold:0:7").exists, "step 7", DEADLINE_S)
    assert "the nearest are 2, 4, 6" in ask(job, "rollback", 3, code=1)
    assert "round 1 resumes from step 2; step 7 is saved" in save(job, 7, 2, action="rollback")
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert (resumed_from(job), fp8_jobs.states(job)) == ([0, 2], plain_states(given, nproc=1))
    assert (saved(job, "checkpoint"), steps_in(root)) == ([2, 4, 6, 7, 4, 6, 8, 9], [6, 7, 8, 9])
    assert [path.parent.name for path in root.rglob("ABANDONED")] == ["iter_0000007"]


@pytest.mark.release
def test_bridges_writer_undoes_a_rollback_that_fails_and_stays_on_the_new_branch(pretrain, undisturbed, tmp_path):
    home = tmp_path / "home"
    failure, kill = home / "raise:1:5", home / "kill:1:8"
    home.mkdir()
    for fault in (failure, kill):  # a fault occurs only while its file is missing
        fault.touch()
    checkpoint = BRIDGES | {"async_save": True, "save_interval": 4}
    given = options("dp", [*holds(5, 6, 9), "barrier:5", failure.name, kill.name], train=SHORT, checkpoint=checkpoint)
    job = pretrain(given, standby_interval=1)
    wait_before(job, 5)
    save(job, 5)  # held ranks cannot finish the asynchronous save of step 4, but this command waits for it
    wait_before(job, 6)
    assert saved(job, "checkpoint") == [4, 5]
    failure.unlink()
    assert "the rollback is undone" in save(job, 6, 4, action="rollback", code=1)
    wait_before(job, 9)
    kill.unlink()
    assert "resumes from step 4; step 9 is saved" in save(job, 9, 4, action="rollback")
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    *before_kill, after_kill = resumed_from(job)
    assert (before_kill, weights(job)) == ([0, 4, 6, 4], undisturbed(train=SHORT))
    assert 4 <= after_kill <= 7


@pytest.mark.release
def test_megatron_lm_goes_back_with_its_own_writer_and_without_standbys(pretrain, plain, tmp_path):
    root, script = tmp_path / "home" / "checkpoints", "tiny_megatron_lm.py"
    arguments = "--save checkpoints --save-interval 4 --no-ckpt-fully-parallel-save --save-retain-interval 12"
    job = pretrain({"arguments": arguments, "faults": holds(7)}, script=script, standby_interval="off")
    wait_before(job, 7)
    assert "round 1 resumes from step 4; step 7 is saved" in save(job, 7, 4, action="rollback")
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert (resumed_from(job), steps_in(root)) == ([0, 4], [7, 12])
    assert weights(job) == weights(plain({"arguments": ""}, script=script))


@pytest.mark.release
def test_a_rollback_that_bridge_would_not_follow_is_refused(pretrain, undisturbed):
    often = {"save_interval": 2}
    for until, writer in ((2, {}), (4, BRIDGES), (6, {})):
        given = options(train=SHORT | {"exit_interval": until}, checkpoint=often | writer)
        assert pretrain(given).wait_end(DEADLINE_S) == 0
    job = pretrain(options("dp", holds(10), train=SHORT, checkpoint=often))
    wait_before(job, 10)
    assert "would not resume from step 2" in ask(job, "rollback", 2, code=1)
    save(job, 10, 6, action="rollback")
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert (resumed_from(job), weights(job)) == ([0, 2, 4, 6, 6], undisturbed(train=SHORT))


@pytest.mark.stub
@pytest.mark.parametrize("writer", [in_release({}), BRIDGES], ids=["perdure", "bridge"])
def test_bridge_leaves_a_gpu_that_needs_a_reset_and_repeats_no_step(pretrain, undisturbed, gpus, writer):
    job = pretrain(options("dp", holds(13), checkpoint=writer), nproc=3, active_world_size=2, granularity="rank")
    wait_before(job, 13)
    gpus.needs_reset(1)
    gpus.xid(1, NEW_RECOVERY_ACTION)
    job.wait_log("stop_step", deadline_s=DEADLINE_S)
    release(job, 13)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    gpus.needs_reset(1, on=False)
    assert [line["step"] for line in job.log("moved")] == [13]
    assert (resumed_from(job), weights(job)) == ([0, 13], undisturbed())
