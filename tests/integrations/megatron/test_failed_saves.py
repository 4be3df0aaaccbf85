"""Real jobs in which the storage refuses the checkpoints that Megatron writes itself, or blocks them."""

import os

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from perdure.cli.main import main

from ...controller.conftest import mounted
from ...mentions import Mentions
from .fp8_jobs import fp8_options, states
from .jobs import DEADLINE_S, SHORT, logged, options, reports, resumed_from, tracked_step, weights
from .lm_jobs import OVERLAPS
from .lm_jobs import SCRIPT as MEGATRON_LM
from .writer_jobs import LOCAL, lines, steps, tracked_in_callbacks

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
release = pytest.mark.release

FULL = "No space left on device"
FULL_QUOTA = ["empty_progress:0:6", "fill:0:6", "fill_inodes:0:6", "kill:1:7", "free:0:10"]


@pytest.fixture
def save(tmp_path):
    """Give the job's `save` a small file system of its own."""
    (tmp_path / "home").mkdir()
    with mounted(tmp_path / "home/checkpoints", "tmpfs", "size=48m"):
        yield tmp_path / "home/checkpoints"


@pytest.fixture
def experiment(tmp_path):
    """Put a recipe's default directory on a small file system, and the first job's output into it."""
    for name in ("home", "job0"):
        (tmp_path / name).mkdir()
    with mounted(tmp_path / "home/nemo_experiments", "tmpfs", "size=48m,nr_inodes=500"):
        directory = tmp_path / "home/nemo_experiments/default"
        directory.mkdir()
        (tmp_path / "job0/n0.output").symlink_to(directory / "slurm.out")
        yield directory


def start(pretrain, given, script="checkpoint_job.py", **settings):
    return pretrain(given | {"script": script}, script="full_disk_job.py", **settings)


def run(pretrain, given, code=0, **arguments):
    job = start(pretrain, given, **arguments)
    assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
    return job


def own_writer(*, is_async, **more):
    return {"fully_parallel_save": False, "async_save": is_async, **more}


def failed_steps(job):
    return [line["step"] for line in job.log("save_failed")]


def directories(save):
    return sorted(int(each.name[5:]) for each in save.glob("iter_*"))


def assert_files_are_whole(experiment, last_step, *, stays_full=True):
    save = experiment / "checkpoints"
    assert int((save / "latest_checkpointed_iteration.txt").read_text()) == last_step
    plotted = {each.step for each in EventAccumulator(str(experiment / "tb_logs")).Reload().Scalars("lm loss")}
    assert {1, last_step} <= plotted
    progress = (save / "progress.txt").read_text()
    assert f"Iteration: {last_step}" in progress
    if stays_full:
        assert 8 not in plotted
        assert "Cumulative throughput: nan" in progress


@pytest.mark.parametrize("writer", ["megatron", pytest.param("perdure", marks=release)])
def test_a_job_trains_and_restarts_while_its_whole_experiment_is_full(experiment, pretrain, undisturbed, writer):
    """One quota covers the checkpoints, TensorBoard's files, the progress log, the run directory and the output."""
    save = experiment / "checkpoints"
    checkpoint = {"save": str(save), "load": str(save)}
    if writer == "megatron":
        checkpoint |= own_writer(is_async=False)
    else:
        checkpoint["async_save"] = True  # a synchronous save would wait for space until save_timeout
    train = {"train_iters": 11}
    given = options("dp", FULL_QUOTA, train=train, checkpoint=checkpoint, logger={"log_progress": True})
    job = run(pretrain, given | {"save": str(save)}, run_dir=experiment / "run")
    assert len(resumed_from(job)) == 2
    assert weights(job) == undisturbed(train=train)
    # perdure's writer works in the background, and may release some space while the disk is meant to be full.
    assert_files_are_whole(experiment, last_step=11, stays_full=writer == "megatron")


@release
def test_megatron_lm_outlasts_a_full_experiment_too(experiment, pretrain):
    save = experiment / "checkpoints"
    saves = f"--save {save} --load {save} --save-interval 4 --no-ckpt-fully-parallel-save"
    arguments = f"{saves} --log-progress --tensorboard-dir {experiment / 'tb_logs'}"
    given = {"arguments": arguments, "faults": FULL_QUOTA, "save": str(save)}
    job = run(pretrain, given, script=MEGATRON_LM, run_dir=experiment / "run")
    assert len(resumed_from(job)) == 2
    assert_files_are_whole(experiment, last_step=12)


def test_an_fp8_job_trains_through_three_saves_on_a_full_disk(pretrain, plain_states, save):
    faults = ["fill_but_little:0:3", "fill:0:6", "free:0:10"]
    checkpoint = {"save_interval": 2, "async_save": True, "most_recent_k": 1}
    given = fp8_options("current", faults, checkpoint=checkpoint)
    job = run(pretrain, given, script="fp8_job.py", standby_interval=2)
    assert resumed_from(job) == [0]
    assert states(job) == plain_states(given)
    assert {4, 6, 8} <= set(failed_steps(job))
    assert logged(job, "save_failed") == [Mentions(str(save), FULL, "of step 2")] * len(failed_steps(job))
    assert directories(save) == [tracked_step(job)] == [max(step for _, step in states(job))]


@release
@pytest.mark.gpus(3)
def test_a_spare_replaces_a_node_whose_mount_is_read_only(pretrain, undisturbed, save):
    """The job has no checkpoint daemon, and keeps no step in memory. So the move follows the failed last save."""
    train = {"train_iters": 10}
    given = options("dp", ["read_only:1:5"], train=train, checkpoint=own_writer(is_async=False, save_interval=2))
    nodes = {"nodes": ("n0", "n1", "n2"), "nproc": 1, "active_world_size": 2, "prefix": ["unshare", "--mount"]}
    job = run(pretrain, given, standby_interval="off", **nodes)
    assert logged(job, "unwritable_node")[-1] == Mentions("n1", "Read-only file system", "takes over")
    assert (resumed_from(job), tracked_step(job)) == ([0, 4], 10)
    assert weights(job) == undisturbed(train=train)


@pytest.mark.parametrize(
    ("is_async", "old"),
    [
        (False, False),
        pytest.param(True, False, marks=release),
        pytest.param(False, "0.6", marks=release),
        pytest.param(True, "0.6", marks=release),
    ],
)
def test_a_failed_save_changes_nothing_and_is_retried(pretrain, undisturbed, save, is_async, old):
    """The shards of step 8 do not fit. Those of the retry do, but a later file fails on rank 0 alone."""
    faults = ["fill_but_little:0:5", "free:0:9", "break_tail:0:10"]
    checkpoint = own_writer(is_async=is_async, save_interval=4, most_recent_k=2)
    train = {"train_iters": 11}
    given = options("dp", faults, train=train, checkpoint=checkpoint, logger={"log_progress": True})
    job = run(pretrain, given | {"reports_saves": True}, old=old)
    assert (resumed_from(job), weights(job)) == ([0], undisturbed(train=train, old=old))
    assert logged(job, "save_failed") == [Mentions("step 8", str(save), FULL), Mentions("step 10", str(save))]
    assert directories(save) == steps(job) == [4, 11]
    assert job.output().count("successfully saved checkpoint") == 2
    assert tracked_in_callbacks(job) == [4, 11]
    assert lines(job, "2 of 4 checkpoints committed")
    assert not list(save.glob("*uncommitted*"))


@release
@pytest.mark.parametrize("how", ["", "--async-save --use-persistent-ckpt-worker"])
def test_megatron_lm_does_the_same(pretrain, plain, save, how):
    saves = f"--save checkpoints --save-interval 4 --save-retain-interval 8 --dist-ckpt-optim-fully-reshardable {how}"
    faults = ["fill_but_little:0:5", "free:0:9", "break_tail:0:10"]
    given = {"arguments": f"{OVERLAPS} {saves}", "faults": faults, "reports_saves": True}
    job = run(pretrain, given, script=MEGATRON_LM)
    assert (resumed_from(job), failed_steps(job)) == ([0], [8, 10])
    assert [each["step"] for each in reports(job, "saved")] == [4, 12]
    assert lines(job, "in its place") == [Mentions("step 8", "step 12")]
    assert weights(job) == weights(plain({"arguments": OVERLAPS}, script=MEGATRON_LM))


@pytest.mark.parametrize(
    ("train", "is_async"),
    [
        ({"train_iters": 6}, False),
        ({"train_iters": 6}, True),
        ({"train_iters": 9, "exit_interval": 6}, True),
        pytest.param({"train_iters": 9, "exit_interval": 6}, False, marks=release),
    ],
)
def test_a_failed_save_that_no_step_follows_is_repeated(pretrain, plain, save, train, is_async):
    """The storage fails once. Without the repetition, the job would lose the steps since its save of step 4."""
    checkpoint = own_writer(is_async=is_async, save_interval=4)
    job = run(pretrain, options("dp", ["break_shard:0:6"], train=train, checkpoint=checkpoint))
    assert (resumed_from(job), failed_steps(job)) == ([0], [6])
    assert (tracked_step(job), steps(job)) == (6, [4, 6])
    further = {"train_iters": train["train_iters"]}
    continued = plain(options("dp", train=further), home="home")
    assert weights(continued) == weights(plain(options("dp", train=further)))


def test_a_dropped_error_of_a_writer_thread_costs_neither_a_commit_nor_a_retained_step(pretrain, tmp_path):
    """`save` is relative, and has a `..` after a link. torch drops the error of a thread that writes step 4."""
    for name in ("home/data", "home/elsewhere"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "home/elsewhere/link").symlink_to(tmp_path / "home/data")
    path = "elsewhere/link/../checkpoints"
    checkpoint = {"save": path, "load": path, "save_interval": 2, "save_retain_interval": 4, "most_recent_k": -1}
    checkpoint |= own_writer(is_async=False, storage_writers_per_rank=4)
    job = run(pretrain, options("dp", ["break_shard:0:4"], train={"train_iters": 7}, checkpoint=checkpoint), nproc=1)
    assert logged(job, "save_failed") == [Mentions("step 4", FULL)]
    assert lines(job, "in its place") == [Mentions("step 4", "step 5")]
    assert (directories(job.home / "checkpoints"), tracked_step(job)) == ([5, 7], 7)
    assert os.listdir(job.home / "elsewhere") == ["link"]


@release
def test_a_result_that_is_not_stored_ends_the_job_with_99(pretrain, save):
    """The local checkpoint of the last step is no substitute."""
    checkpoint = own_writer(is_async=False, save_interval=4) | LOCAL
    given = options("dp", ["fill:0:5"], train={"train_iters": 6}, checkpoint=checkpoint)
    job = run(pretrain, given, code=99, nproc=1, save=save, save_timeout=10)
    assert job.reason() == Mentions("not stored", FULL)
    assert tracked_step(job) == 4


@release
@pytest.mark.parametrize("is_async", [False, True])
def test_the_local_tier_keeps_the_step_of_a_stop_that_megatron_cannot_store(pretrain, undisturbed, save, is_async):
    checkpoint = own_writer(is_async=is_async, save_interval=500)
    settings = {"non_persistent_local_ckpt_dir": save.parent / "local", "non_persistent_save_interval": "auto"}
    settings["save_timeout"] = 10  # the final copy waits that long for space
    given = options("dp", ["await_key:0:3", "fill:0:3", "preempt:0:4", "free:0:10"], train=SHORT, checkpoint=checkpoint)
    stopped = run(pretrain, given, code=143, **settings)
    stop_step = failed_steps(stopped)[0]
    job = run(pretrain, given, **settings)
    assert resumed_from(job) == [0, stop_step]
    assert weights(job) == undisturbed(train=SHORT)


@release
def test_a_blocked_save_gets_a_warning_and_the_hang_in_the_wait_names_it(pretrain, save, capsys):
    checkpoint = own_writer(is_async=True, save_interval=4)
    given = options("dp", ["block_write:0:4"], train={"train_iters": 6}, checkpoint=checkpoint)
    job = start(pretrain, given, nproc=1, save=save, save_timeout=10, rank_section_timeouts="checkpointing=30")
    assert job.wait_log("save_stalled", deadline_s=DEADLINE_S)["text"] == Mentions("step 4", "save_timeout=10")

    def is_in_status():
        main(["status", str(job.run_dir)])
        return "save of step 4" in capsys.readouterr().out or None

    job.wait_for(is_in_status, "the save in the status")
    assert job.wait_log("hang", deadline_s=DEADLINE_S)["text"] == Mentions("save of step 4", "has not finished")
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert tracked_step(job) == 6
