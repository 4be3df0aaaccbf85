"""What a Bridge job loads after a fault or a requeue, with either writer."""

import os
import re
import shutil
import signal
import sys

import pytest
import torch

from ...suites import in_release
from ...warm import run_warm
from .jobs import BRIDGES, IN_PROCESS, SHORT, logged, options, resumed_from, tracked_step, weights
from .writer_jobs import LOCAL, SCRIPT, largest_shard, lines, release, run, steps

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
_base_models = []


def variants(*usual):
    """Run a test with Bridge's own writer, and with perdure's."""
    kinds = {"current": BRIDGES, "writer": {}}
    cases = [pytest.param(kind, id=name, marks=() if name in usual else release) for name, kind in kinds.items()]
    return pytest.mark.parametrize("writer", cases)


@pytest.fixture
def nproc(request):
    """Return the number of ranks: one in CI, and two in the variants that run only before a release."""
    return 2 if request.node.get_closest_marker("release") else 1


def base_model(plain):
    """Return a directory with a checkpoint of step 2 that Bridge has written without perdure. Tests share it."""
    if not _base_models:
        _base_models.append(plain(options(train={"exit_interval": 2}), nproc=1, home="base").home)
    return str(_base_models[0] / "checkpoints")


@variants("writer")
def test_options_for_the_first_load_apply_once(pretrain, plain, writer):
    first = {"pretrained_checkpoint": base_model(plain), "load": None, "load_optim": False, "load_rng": False}
    faults = ("raise:0:1", "raise_once_saved:0:4", "raise:0:9", "preempt:0:11")
    train = {"train_iters": 12}
    checkpoint = {**first, **LOCAL, **writer, "finetune": True}
    given = options("dp", faults, train=train, checkpoint=checkpoint, inprocess_restart=IN_PROCESS)
    job = run(pretrain, given, 128 + signal.SIGTERM, nproc=1)
    assert logged(job, "stopped") == ["step 11 is committed: a later attempt resumes from it"]
    assert [line["step"] for line in job.log("checkpoint")] == [4, 8, 11]
    status = run_warm([sys.executable, "-m", "perdure", "status", job.run_dir], torch=False)
    assert re.search(r"^ *checkpoints .*step 11", status.stdout, re.MULTILINE), status
    job = run(pretrain, given, nproc=1)
    assert resumed_from(job) == [0, 0, 3, 8, 11]
    assert lines(job, "To start over")
    assert weights(job) == weights(plain(options(train=train, checkpoint={**first, "save": None}), nproc=1))


@variants("current")
def test_lora_resumes_from_local_and_durable_checkpoints(pretrain, plain, writer, nproc):
    first = {"pretrained_checkpoint": base_model(plain)}
    train = {"train_iters": 15}
    faults = ("raise_once_saved:0:4", "raise:0:9", "raise:0:15")
    given = options("dp", faults, train=train, checkpoint=first | LOCAL | writer, inprocess_restart=IN_PROCESS)
    job = run(pretrain, given | {"lora": True}, nproc=nproc)
    assert resumed_from(job) == [0, 3, 8, 12 if writer else 14]
    assert weights(job) == weights(
        plain(options(train=train, checkpoint=first | {"save": None}) | {"lora": True}, nproc=nproc)
    )


def test_lora_on_hugging_face_weights_resumes_before_its_first_save(pretrain, plain):
    first = {"pretrained_checkpoint": "qwen", "load": None}
    train = {"train_iters": 4}
    given = options("dp", ("raise:0:3",), train=train, checkpoint=first, inprocess_restart=IN_PROCESS)
    job = run(pretrain, given | {"lora": True}, nproc=1, max_iterations=2)
    assert resumed_from(job) == [0, 2]
    reference = options(train=train, checkpoint=first | {"save": None}) | {"lora": True}
    assert weights(job) == weights(plain(reference, nproc=1))


@variants()
def test_ckpt_step_rolls_back_once(pretrain, undisturbed, writer):
    train = {"train_iters": 12}
    run(pretrain, options(train=train, checkpoint=LOCAL | writer), nproc=1)
    faults = ("raise:0:5", "raise:0:9", "preempt:0:11")
    given = options("dp", faults, train=train, checkpoint={**LOCAL, **writer, "ckpt_step": 4})
    assert tracked_step(run(pretrain, given, 128 + signal.SIGTERM, nproc=1)) == 11
    job = run(pretrain, given, nproc=1)
    assert (resumed_from(job), weights(job)) == ([0, 4, 4, 8, 11], undisturbed(nproc=1, train=train))


@variants("writer")
def test_damaged_checkpoints_of_bridge_fall_back(pretrain, plain, undisturbed, writer, nproc):
    often = {"save_interval": 2}
    job = plain(options(train=SHORT | {"exit_interval": 8}, checkpoint=often), nproc=nproc, home="home")
    os.truncate(largest_shard(job, 8), 1000)
    (job.home / "checkpoints/iter_0000006/train_state.pt").unlink()
    largest_shard(job, 4).write_bytes(bytes(largest_shard(job, 4).stat().st_size))
    (job.home / "checkpoints/iter_0000002/.perdure-load-failed").touch()
    job = run(pretrain, options(train=SHORT, checkpoint=writer | often), nproc=nproc)
    assert (resumed_from(job), tracked_step(job)) == ([0, 2], 10)
    assert weights(job) == undisturbed(nproc=nproc, train=SHORT)
    assert [line["step"] for line in job.log("framework_checkpoint")][-1] == 2

    for step in steps(job):
        os.truncate(largest_shard(job, step), 1000)
    job = run(pretrain, options(train=SHORT, checkpoint=BRIDGES), 1, nproc=nproc)
    assert "every checkpoint of this training is damaged" in job.reason()


def test_a_load_that_ends_at_another_step_is_refused(pretrain, plain, tmp_path):
    path = shutil.copytree(base_model(plain), tmp_path / "home/checkpoints") / "iter_0000002"
    torch.save(torch.load(path / "train_state.pt") | {"step": torch.tensor(1)}, path / "train_state.pt")
    job = run(pretrain, options(), None, nproc=1, max_iterations=1)
    assert lines(job, "rank 0 is at step 1 after Bridge's load")


@release
def test_global_non_persistent_checkpoints_resume(pretrain, undisturbed):
    checkpoint = {"non_persistent_ckpt_type": "global", "non_persistent_save_interval": 3, "load": None}
    job = run(pretrain, options("dp", ("raise:0:8", "raise:0:9"), checkpoint=checkpoint), nproc=1)
    assert (resumed_from(job), weights(job)) == ([0, 6, 8], undisturbed(nproc=1))


@variants()
def test_two_stages_resume_from_their_own_checkpoints(pretrain, plain, writer):
    def stages(writer, *faults):
        second = {**writer, "pretrained_checkpoint": "checkpoints", "save": "tuned", "load": "tuned"}
        first = options(checkpoint={**writer, "async_save": True}, train={"train_iters": 6})
        return {"stages": [first, options("dp", faults, train=SHORT, checkpoint=second)]}

    given = stages(writer, "raise:0:2", "kill:0:6", "preempt:0:9")
    run(pretrain, given, 128 + signal.SIGTERM, nproc=1)
    job = run(pretrain, given, nproc=1)
    assert [each for each in resumed_from(job) if each != 6] == [0, 0, 0, 4, 9]
    assert (steps(job), steps(job, "tuned")) == ([4, 6], [4, 8, 9, 10])
    assert weights(job) == weights(plain(stages({}), nproc=1, script=SCRIPT))


@pytest.mark.parametrize(
    ("later_seeds", "resumed"), [([], [0]), in_release([{}, {"seed": 7}], [0, 9, 0])], ids=["export", "experiments"]
)
def test_an_export_and_a_finished_experiment_do_not_replace_a_training(pretrain, later_seeds, resumed):
    blocks = {"checkpoint": {"load": None, "async_save": True}, "train": {"train_iters": 9}}
    job = run(pretrain, options("dp", ("export:0:9",), **blocks), nproc=1)
    assert (steps(job), steps(job, "best")) == ([4, 8, 9], [9])
    assert not lines(run(pretrain, options(**blocks, validation={"skip_train": True}), nproc=1), "Bridge resumes")
    for seed in later_seeds:
        run(pretrain, options(**blocks, rng=seed), nproc=1)
    assert resumed_from(job) == resumed
