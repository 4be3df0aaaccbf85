"""Scripts in the shape of Bridge's functional tests: their own process group, and two calls of `pretrain()`."""

from pathlib import Path

import pytest

from .jobs import DEADLINE_S, IN_PROCESS, logged, options, resumed_from, weights

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

SCRIPT = "own_group_job.py"
ONLY_LOCAL = {
    "save_interval": 0,
    "non_persistent_ckpt_type": "local",
    "non_persistent_local_ckpt_dir": "local",
    "non_persistent_local_ckpt_algo": "atomic",
    "non_persistent_save_interval": 3,
}


def stages(*faults, both=None, second=None, steps=10):
    checkpoint = ONLY_LOCAL | (both or {})
    return {
        "stages": [
            options(train={"train_iters": 3}, checkpoint=checkpoint | {"load": None}),
            options("dp", faults, train={"train_iters": steps}, checkpoint=checkpoint | (second or {})),
        ]
    }


@pytest.mark.gpus(3)
def test_a_second_call_continues_the_local_checkpoints_on_a_hot_spare(pretrain, plain):
    given = stages("barrier:5", "kill:1:5", steps=5)
    job = pretrain(given, script=SCRIPT, nproc=3, active_world_size=2, granularity="rank", respawn=False)
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) == [0, 3, 3]
    assert not any("unmodified" in text for text in logged(job, "program"))
    reference = plain(stages(steps=5), script=SCRIPT)
    assert resumed_from(reference) == [0, 3]
    assert weights(job) == weights(reference)


@pytest.mark.release
@pytest.mark.parametrize(
    ("both", "fault", "resumed"),
    [({}, "raise_after_local_save:0:12", [0, 3, 9, 9]), ({"save_interval": 100}, "preempt:0:10", [0, 3, 3, 10])],
    ids=["local", "writer"],
)
def test_a_later_job_keeps_the_steps_of_the_second_call(pretrain, plain, both, fault, resumed):
    given = stages(fault, both=both, steps=14)
    assert pretrain(given, script=SCRIPT, nproc=1, max_iterations=2).wait_end(DEADLINE_S) != 0
    job = pretrain(given, script=SCRIPT, nproc=1)
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) == resumed
    assert weights(job) == weights(plain(stages(both=both, steps=14), script=SCRIPT, nproc=1))


@pytest.mark.release
@pytest.mark.parametrize(
    "second",
    [{"load": None}, {"save": "second"}, {"finetune": True, "non_persistent_save_interval": 100}],
    ids=["no_load", "other_save", "finetune"],
)
def test_a_second_call_starts_where_plain_bridge_does(pretrain, plain, second):
    given = stages(second=second, steps=5)
    reference = plain(given, script=SCRIPT, nproc=1)
    job = pretrain(given, script=SCRIPT, nproc=1)
    assert job.wait_end(DEADLINE_S) == 0
    assert (resumed_from(job), weights(job)) == (resumed_from(reference), weights(reference))


@pytest.mark.release
@pytest.mark.parametrize("without", [0, 1])
def test_only_one_of_two_calls_has_local_checkpoints(pretrain, without):
    given = stages(both={"save_interval": 100}, steps=7)
    given["stages"][without]["blocks"]["checkpoint"] = {"save_interval": 100}
    job = pretrain(given, script=SCRIPT, nproc=1)
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) == [0, 3]


@pytest.mark.release
def test_a_fine_tuning_call_prefers_its_own_lower_step(pretrain):
    given = stages("raise:0:3", second={"finetune": True, "non_persistent_save_interval": 2}, steps=3)
    job = pretrain(given, script=SCRIPT, nproc=1)
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) == [0, 0, 2]


def test_an_own_group_is_refused_with_in_process_restarts(pretrain):
    job = pretrain({"stages": [options(inprocess_restart=IN_PROCESS)]}, script=SCRIPT, nproc=1)
    assert job.wait_end(DEADLINE_S) == 1
    assert "remove that call, or turn inprocess_restart off" in job.reason()
    assert not job.log("program")


@pytest.mark.release
def test_megatron_lm_with_an_own_group_loses_no_step(pretrain, plain, tmp_path):
    script = tmp_path / "own_group.py"
    script.write_text(
        "import os, runpy, torch, perdure.megatron\n"
        "perdure.megatron.enable()\n"
        "torch.cuda.set_device(int(os.environ['LOCAL_RANK']))\n"
        "torch.distributed.init_process_group('nccl')\n"
        f"runpy.run_path({str(Path(__file__).with_name('tiny_megatron_lm.py'))!r}, run_name='__main__')\n"
    )
    given = {"arguments": "--train-iters 6 --save checkpoints --load checkpoints --save-interval 100"}
    job = pretrain(given | {"faults": ["raise:1:4"]}, script=script)
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) == [0, 3]
    assert weights(job) == weights(plain(given, script=script))
