"""perdure's writer and the rescue behind Bridge, through the real `pretrain()`."""

import shutil
import signal

import pytest

from perdure.checkpoint_io.directory.verify import verify_save
from perdure.cli.checkpoints.copying import copy, open_source

from ...faults.restart_parts import assert_divided, restarts_in
from ...suites import in_release
from .jobs import (
    BRIDGES,
    IN_PROCESS,
    LAYOUTS,
    SHORT,
    options,
    reports,
    resumed_from,
    size_of,
    tracked_step,
    weights,
)
from .writer_jobs import LOCAL, SCRIPT, WRITER, lines, release, risk_warnings, run, steps, tracked_in_callbacks

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]


def problems(checkpoint):
    return [each.problem for each in verify_save(checkpoint) if each.problem]


@pytest.mark.timed
def test_an_exception_a_hang_and_a_kill_lose_no_step_and_plain_bridge_continues(pretrain, plain, undisturbed, tmp_path):
    faults = ("raise_in_first_layer:1:3", "hang:0:4", "barrier:6", "kill:1:6", "preempt:0:9")
    given = options("dp", faults, train=SHORT, checkpoint={**WRITER, "load": None, "most_recent_k": 2})
    job = run(pretrain, given | {"reports_saves": True}, 128 + signal.SIGTERM, soft_timeout=10, standby_interval=1)
    assert resumed_from(job) == [0, 2, 3, 5]
    assert tracked_in_callbacks(job) == [4, 8, 9]
    assert_divided(restarts_in(job)[-1])
    assert steps(job, having="manifest.json") == [8, 9]

    copied = copy(open_source(job.home / "checkpoints/iter_0000008"), tmp_path / "copy", lambda nbytes: None)
    assert not problems(copied)
    strict_load = {"load": str(copied), "save": None, "dist_ckpt_strictness": "raise_all"}
    continued = plain(options(train=SHORT, checkpoint=strict_load), home="periodic")
    assert (resumed_from(continued), weights(continued)) == ([8], undisturbed(train=SHORT))
    (copied / "run_config.yaml").write_text("changed")
    assert problems(copied) == ["run_config.yaml is corrupt: its digest differs"]

    given = options(train=SHORT, checkpoint=WRITER) | {"stages": [{"enable": True}]}
    continued = plain(given, home="home", script=SCRIPT)
    assert (resumed_from(continued)[-1], weights(continued)) == (9, undisturbed(train=SHORT))


@pytest.mark.parametrize(("last_step", "is_async"), [(3, True), pytest.param(4, False, marks=release)])
def test_a_failed_last_checkpoint_is_saved_again_before_pretrain_returns(pretrain, last_step, is_async):
    faults = (f"kill_writer_in_save:1:{last_step}",)
    given = options("dp", faults, train={"train_iters": last_step}, checkpoint={**WRITER, "async_save": is_async})
    job = run(pretrain, given | {"reports_saves": True})
    assert job.log("save_failed")
    assert (resumed_from(job), tracked_in_callbacks(job)) == ([0], [last_step])
    assert not problems(job.home / f"checkpoints/iter_{last_step:07d}")


@pytest.mark.release
def test_plain_bridge_reads_a_rescue_also_in_other_layouts(pretrain, plain, undisturbed):
    given = options("dp", ("raise:1:7",), train=SHORT, checkpoint={"async_save": True})
    job = run(pretrain, given, None, max_iterations=1)
    assert tracked_step(job) == 6
    control = plain(options(train=SHORT | {"exit_interval": 6}), home="control")

    def continued(source, layout, nproc, **checkpoint):
        checkpoint |= {"load": str(source.home / "checkpoints"), "save": None}
        given = options(layout, train=SHORT, checkpoint=checkpoint)
        result = plain(given, nproc=nproc, home=f"{source.home.name}-{layout}{nproc}")
        assert resumed_from(result) == [6]
        return weights(result)

    assert continued(job, "dp", 2) == undisturbed(train=SHORT)
    assert continued(job, "tp", 2, load_optim=False) == continued(control, "tp", 2, load_optim=False)
    smaller = continued(control, "dp", 1)
    assert continued(job, "dp", 1) == smaller
    job = run(pretrain, given, nproc=1)
    assert (resumed_from(job), weights(job), tracked_step(job)) == ([0, 6], smaller, 10)


@pytest.mark.release
def test_switching_the_writer_between_jobs_loses_nothing(pretrain, plain, undisturbed):
    first = plain(options(train={"exit_interval": 4}), home="home")
    unfinished = first.home / "checkpoints/iter_0000008"
    shutil.copytree(first.home / "checkpoints/iter_0000004", unfinished, ignore=shutil.ignore_patterns(".metadata"))
    for writer, fault in (({}, "raise:1:11"), (BRIDGES, "raise_once_saved:0:16")):
        job = run(pretrain, options("dp", (fault,), checkpoint=LOCAL | writer), None, max_iterations=1)
    assert set(steps(job)) - set(steps(job, having="manifest.json")) == {4, 12}
    job = run(pretrain, options(checkpoint=LOCAL | {"most_recent_k": 3}))
    assert (resumed_from(job), weights(job)) == ([0, 4, 10, 15], undisturbed())
    assert {16, 20} <= set(steps(job, having="manifest.json"))
    assert set(steps(job)) - set(steps(job, having="manifest.json")) == {12}

    (job.home / "checkpoints/iter_0000020/__0_0.distcp").unlink()
    job = run(pretrain, options(checkpoint=LOCAL))
    assert (resumed_from(job)[-1], problems(job.home / "checkpoints/iter_0000020")) == (20, [])


@release
def test_a_rollback_over_the_checkpoints_of_both_writers(pretrain, plain, undisturbed):
    plain(options(train={"exit_interval": 8}), nproc=1, home="home")
    run(pretrain, options(train={"exit_interval": 12}), nproc=1)
    job = run(pretrain, options("dp", ("raise:0:14", "raise:0:19"), checkpoint={"ckpt_step": 4}), nproc=1)
    assert (resumed_from(job), weights(job)) == ([0, 8, 4, 12, 18], undisturbed(nproc=1))
    assert steps(job) == [4, 8, 12, 16, 20]


@pytest.mark.release
@pytest.mark.parametrize(
    "layout",
    [
        "ep",
        in_release("pp"),  # test_framework_on_slurm.py has rescues in this layout
        in_release("tp"),  # test_bridge.py has rescues in this layout
        *(pytest.param(each, marks=[release, pytest.mark.gpus(4)]) for each in ("tp-dp", "pp-dp")),
    ],
)
def test_rescues_are_exact_in_parallel_layouts(pretrain, plain, layout):
    model = {**LAYOUTS[layout], "gated_linear_unit": True, "batch_p2p_sync": False}
    if layout == "ep":
        model |= {"moe_router_enable_expert_bias": True, "moe_router_score_function": "sigmoid"}
    blocks, size = {"model": model, "train": SHORT, "ddp": {"bucket_size": 5000}}, size_of(layout)
    checkpoint = {**LOCAL, "async_save": True, "save_rng_state_per_dp_rank": True}
    faults = ("raise_after_backward:1:6", "raise_in_first_layer:0:8")
    job = run(
        pretrain, options(layout, faults, checkpoint=checkpoint, inprocess_restart=IN_PROCESS, **blocks), nproc=size
    )
    assert (resumed_from(job), tracked_step(job)) == ([0, 5, 7], 10)
    periodic = str(job.home / "checkpoints/iter_0000008")
    for home, load in (("control", None), ("continued", periodic)):
        given = options(layout, checkpoint={"save": None, "load": load}, **blocks)
        other = plain(given, nproc=size, home=home, script=SCRIPT)
        assert weights(other) == weights(job)
        assert sorted(map(str, reports(other, "rest"))) == sorted(map(str, reports(job, "rest")))


@release
@pytest.mark.parametrize(
    "blocks",
    [
        {"ddp": {"overlap_param_gather": False, "overlap_grad_reduce": False}},
        {"dataset": {"dataloader_type": "cyclic"}},
        {"dataset": {"dataloader_type": "batch"}},
        {"train": {"iterations_to_skip": [5]}},
    ],
    ids=["no-overlap", "cyclic", "batch", "skipped-step"],
)
def test_rescues_are_exact_in_other_configurations(pretrain, undisturbed, blocks):
    job = run(pretrain, options("dp", ("raise_after_backward:1:7",), **blocks))
    assert (resumed_from(job), weights(job)) == ([0, 6], undisturbed(**blocks))


def calls(folder):
    return {"notify_on": "checkpoint", "notify_command": f'echo "$NOTIFY_STEP $NOTIFY_PATH" >>{folder}/calls'}


def called_steps(job, folder):
    called = [line.split() for line in (folder / "calls").read_text().splitlines()]
    assert [path for _, path in called] == [f"{job.home}/checkpoints/iter_{int(step):07d}" for step, _ in called]
    return [int(step) for step, _ in called]


@release
def test_an_uncovered_configuration_is_left_to_bridge_with_one_line(pretrain, tmp_path):
    checkpoint = {**WRITER, "dist_ckpt_optim_fully_reshardable": True, "async_save": True, "most_recent_k": 2}
    settings = {"save": tmp_path / "home/checkpoints", "save_retain_interval": 12, **calls(tmp_path)}
    job = run(pretrain, options(checkpoint=checkpoint) | {"reports_saves": True}, nproc=1, **settings)
    [line] = risk_warnings(job, "Bridge writes the checkpoints itself")
    assert "checkpoint.dist_ckpt_optim_fully_reshardable = True" in line
    assert (steps(job), steps(job, having="manifest.json")) == ([12, 16, 20], [])
    assert tracked_in_callbacks(job) == called_steps(job, tmp_path) == [4, 8, 12, 16, 20]


@release
@pytest.mark.parametrize("writer", [BRIDGES, {}], ids=["Bridge's", "perdure's"])
def test_the_jobs_most_recent_k_spares_the_scripts_milestones(pretrain, tmp_path, writer):
    checkpoint = writer | {"save_retain_interval": 8, "most_recent_k": -1}
    settings = {"save": tmp_path / "home/checkpoints", "most_recent_k": 3}
    job = run(pretrain, options(checkpoint=checkpoint, train={"train_iters": 24}), nproc=1, **settings)
    assert steps(job) == [8, 16, 20, 24]


@release
def test_save_retain_interval_has_megatrons_meaning_with_perdures_writer(pretrain, tmp_path):
    checkpoint = {"save_retain_interval": 12, "most_recent_k": -1}
    job = run(pretrain, options(checkpoint=checkpoint), nproc=1, **calls(tmp_path))
    assert steps(job) == steps(job, having="manifest.json") == [12, 20]
    assert called_steps(job, tmp_path) == [4, 8, 12, 16, 20]


@pytest.mark.release
def test_a_state_with_the_structure_of_transformer_engine_resumes_exactly(pretrain, plain):
    def fused(*faults, **checkpoint):
        return options("dp", faults, train=SHORT, checkpoint=checkpoint) | {"fused": True}

    expected = weights(plain(fused(save=None, load=None), script=SCRIPT))
    given = fused("raise_after_backward:1:3", "barrier:6", "kill:0:6", async_save=False)
    job = run(pretrain, given, standby_interval=1)
    assert (resumed_from(job), weights(job)) == ([0, 2, 5], expected)
    given = fused(save=None, load=str(job.home / "checkpoints/iter_0000008"))
    assert weights(plain(given, home="continued", script=SCRIPT)) == expected


def test_a_state_that_one_rank_cannot_save_is_left_to_bridge(pretrain, undisturbed):
    job = run(pretrain, options("dp", ("unsavable:1:1", "raise:0:7"), train=SHORT, checkpoint={"async_save": False}))
    [line] = lines(job, "local save, because Bridge writes the checkpoints itself")
    assert "notes" in line
    assert (resumed_from(job), weights(job)) == ([0, 4], undisturbed(train=SHORT))
