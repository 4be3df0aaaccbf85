"""Real jobs that keep standby checkpoints although Megatron writes their durable ones."""

import json
import shutil
import tarfile

import pytest

from ...mentions import Mentions
from . import held_jobs
from .conftest import HERE
from .fp8_jobs import SCRIPT as FP8_SCRIPT
from .fp8_jobs import fp8_options, states
from .jobs import (
    DEADLINE_S,
    IN_PROCESS,
    LAYOUTS,
    ONE_STAGE,
    SHORT,
    options,
    resume_results,
    resumed_from,
    tracked_step,
    weights,
)
from .lm_jobs import OVERLAPS, SCRIPT
from .lm_jobs import run as run_megatron_lm
from .test_checkpoint_features import VIRTUAL, WHOLE, WHOLE_GRAPH, case, needing, results
from .test_checkpoint_loads import base_model
from .writer_jobs import LOCAL, lines, run, steps

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
release = pytest.mark.release

FEATURES = "features_job.py"
TUNED = {"fully_parallel_save": False, "async_save": False}
"""Checkpoint options that keep Bridge's writer."""
RARE = TUNED | {"save_interval": 500}
KILL = ("barrier:8", "kill:0:8")


def copies(job):
    return sorted(int(each.stem.removeprefix("standby_")) for each in job.home.glob("checkpoints/standby_*"))


def run_features(pretrain, given, **settings):
    job = pretrain(given, script=FEATURES, **settings)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    return job


@pytest.mark.parametrize("old", [False, pytest.param("0.6", marks=release)])
def test_a_killed_rank_resumes_exactly_from_the_state_of_bridges_local_save(pretrain, undisturbed, old):
    checkpoint = {"dist_ckpt_optim_fully_reshardable": True, "async_save": False, "save_interval": 500}
    job = run(pretrain, options("dp", KILL, train=SHORT, checkpoint=checkpoint), standby_interval=2, old=old)
    assert resumed_from(job) == [0, 6]
    assert weights(job) == undisturbed(train=SHORT, old=old)
    assert resume_results(job) == ["verified"]
    assert "memory" in job.log("restored")[0]["sources"]
    assert job.log("at_risk")[0]["process_steps"] <= 3
    assert job.output().count("saving checkpoint at iteration") == 1, "Bridge logs only its final save"
    assert (steps(job), copies(job)) == ([10], [])


def test_an_fp8_job_needs_no_setting(pretrain, plain_states):
    given = fp8_options("mxfp8", ["raise:0:2"], train={"train_iters": 3})
    job = pretrain(given, nproc=1, script=FP8_SCRIPT)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert (resumed_from(job), states(job)) == ([0, 1], plain_states(given, nproc=1))


@pytest.mark.parametrize("writer", [RARE, {"save_interval": 500}], ids=["bridge", "perdure"])
def test_only_a_checkpoint_creates_the_save_of_a_fine_tuning(pretrain, plain, writer):
    first = {"pretrained_checkpoint": base_model(plain), "load": None}
    train = {"train_iters": 5}
    given = options("dp", (*held_jobs.holds(3), "barrier:4", "kill:0:4"), train=train, checkpoint=first | writer)
    job = pretrain(given | {"lora": True})
    held_jobs.wait_before(job, 3)
    assert not (job.home / "checkpoints").exists()
    held_jobs.release(job, 3)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert resumed_from(job)[1] >= 1
    assert resume_results(job) == ["verified"]
    assert (job.home / "checkpoints/.perdure-training.json").exists()
    assert not lines(job, "checkpoint daemon")
    assert weights(job) == weights(plain(options(train=train, checkpoint=first | {"save": None}) | {"lora": True}))


@release
def test_a_fine_tuning_that_cannot_use_its_only_checkpoint_never_starts_from_random_weights(pretrain, plain):
    first = {"pretrained_checkpoint": base_model(plain), "load": None}
    run(pretrain, options("dp", ("raise:0:2",), checkpoint=first | RARE), code=None, nproc=1, max_iterations=1)
    job = run(pretrain, options(checkpoint=RARE), code=1, nproc=2)
    assert job.reason() == Mentions("only a standby checkpoint", first["pretrained_checkpoint"])


@release
def test_they_need_no_setting_also_with_the_launchers_directory(pretrain, tmp_path):
    given = options("dp", ("kill:0:2",), train={"train_iters": 3}, checkpoint=RARE)
    job = run(pretrain, given, nproc=1, save=tmp_path / "launchers")
    assert resumed_from(job) == [0, 1]


@release
def test_megatron_lm_resumes_exactly(pretrain, plain):
    arguments = f"{OVERLAPS} --save checkpoints --save-interval 4 --dist-ckpt-optim-fully-reshardable"
    job = run_megatron_lm(pretrain, {"arguments": arguments, "faults": KILL}, standby_interval=1)
    assert resumed_from(job) == [0, 7]
    assert weights(job) == weights(plain({"arguments": OVERLAPS}, script=SCRIPT))
    assert job.output().count("saving checkpoint at iteration") == 3


@release
@pytest.mark.parametrize(
    ("needs", "blocks"),
    [
        case("virtual-in-process", model=VIRTUAL, inprocess_restart=IN_PROCESS),
        case(
            "experts-interleaved", model=LAYOUTS["ep"] | {"gated_linear_unit": True, "moe_mlp_glu_interleave_size": 8}
        ),
        case("tensor-fp16", "fp16", model=LAYOUTS["tp"], ddp={"check_for_nan_in_grad": False}),
        case(
            "context-precision-tracker",
            *("context_parallel_attention", "fused_adam", "engine_tracker"),
            model=ONE_STAGE | {"context_parallel_size": 2},
            optimizer={"use_precision_aware_optimizer": True},
            rng={"te_rng_tracker": True},
        ),
        case(
            "graphs-muon",
            "muon",
            model=ONE_STAGE | WHOLE_GRAPH,
            optimizer=WHOLE | {"optimizer": "dist_muon"},
            ddp={"check_for_nan_in_grad": False},
            rerun_state_machine={"check_for_nan_in_loss": False},
        ),
    ],
)
def test_the_options_of_large_recipes_resume_exactly(pretrain, plain, needs, blocks):
    checkpoint = TUNED | {"save_interval": 0}
    given = options("dp", KILL, train=SHORT, checkpoint=checkpoint, **blocks) | needing(*needs)
    job = run_features(pretrain, given, standby_interval=1)
    assert resumed_from(job) == [0, 7]
    given["blocks"].pop("inprocess_restart", None)
    assert results(job) == results(plain(given | {"faults": []}, script=FEATURES))


def assert_each_rank_received_only_its_tensors(job):
    counts = [json.loads(path.read_text()) for path in job.home.glob("restore-*.json")]
    assert len(counts) == 4
    assert all(moved == needed > 0 for moved, needed in counts), counts


@pytest.mark.parametrize(
    ("needs", "model", "old"),
    [
        pytest.param([], {}, False, id="experts"),
        pytest.param([], {}, "0.6", id="earlier-bridge", marks=release),
        pytest.param(["frozen_experts"], {}, False, id="frozen", marks=release),
        pytest.param(
            [], {"expert_model_parallel_size": 1, "expert_tensor_parallel_size": 2}, False, id="tensor", marks=release
        ),
    ],
)
def test_a_restore_sends_experts_only_within_their_group(pretrain, plain, needs, model, old):
    blocks = {"train": {"train_iters": 3, "global_batch_size": 8}, "model": LAYOUTS["ep"] | model}
    checkpoint = {"dist_ckpt_optim_fully_reshardable": True, "async_save": False, "save_interval": 500}
    given = options("ep", ("barrier:3", "kill:0:3"), checkpoint=checkpoint, **blocks)
    given |= needing("counted_restore", *needs)
    job = run_features(pretrain, given, nproc=4, standby_interval=1, old=old)
    assert resumed_from(job) == [0, 2]
    assert_each_rank_received_only_its_tensors(job)
    assert weights(job) == weights(plain(given | {"faults": []}, script=FEATURES, nproc=4, old=old))


@release
def test_megatron_lm_sends_experts_only_within_their_group(pretrain):
    experts = (
        "--num-experts 4 --expert-model-parallel-size 2 --disable-bias-linear --moe-token-dispatcher-type alltoall"
    )
    saves = "--save checkpoints --save-interval 4 --dist-ckpt-optim-fully-reshardable"
    arguments = f"{experts} --global-batch-size 8 {saves}"
    given = {"arguments": arguments, "faults": KILL} | needing("counted_restore")
    job = run_features(pretrain, given, nproc=4, standby_interval=1)
    assert resumed_from(job) == [0, 7]
    assert_each_rank_received_only_its_tensors(job)


@release
@pytest.mark.parametrize(
    ("need", "nproc", "changed"),
    [("save_changes_weights", 2, "changed"), ("save_draws_random_numbers", 1, "generator")],
)
def test_a_save_that_changes_the_training_is_switched_off(pretrain, undisturbed, need, nproc, changed):
    job = run_features(pretrain, options(train=SHORT, checkpoint=RARE) | needing(need), nproc=nproc)
    assert lines(job, "standby checkpoints are switched off") == [Mentions(changed)]
    assert job.log("at_risk")[0]["process_steps"] >= 500
    if need == "save_draws_random_numbers":
        assert weights(job) == undisturbed(nproc=1, train=SHORT)


@release
@pytest.mark.switches_off
@pytest.mark.loses_work("damaged_checkpoint", "suspect_state")
def test_one_that_cannot_be_loaded_gives_way_to_bridges_checkpoint(pretrain, undisturbed):
    given = options("dp", KILL, train=SHORT, checkpoint=TUNED) | needing("failing_local_load")
    job = run_features(pretrain, given, nproc=1, standby_interval=1)
    assert (resumed_from(job), weights(job)) == ([0, 4], undisturbed(nproc=1, train=SHORT))
    assert len(job.log("recovered")) <= 3, "the job waits for no outage"


@release
@pytest.mark.parametrize("interval", ["auto", 3])
def test_they_work_beside_local_checkpoints(pretrain, undisturbed, interval):
    checkpoint = RARE | LOCAL | {"non_persistent_save_interval": interval}
    job = run(pretrain, options("dp", KILL, train=SHORT, checkpoint=checkpoint), nproc=1, standby_interval=1)
    assert job.log("local_save")[0]["step"] < 7
    assert (resumed_from(job), weights(job)) == ([0, 7], undisturbed(nproc=1, train=SHORT))


@release
def test_the_newest_local_checkpoint_reaches_save_outside_the_tracker(pretrain, undisturbed):
    given = options("dp", ("raise_once_saved:0:7",), train=SHORT, checkpoint=TUNED | LOCAL)
    job = run(pretrain, given, code=None, nproc=1, standby_interval="off", max_iterations=1)
    assert (tracked_step(job), copies(job)) == (4, [6])
    shutil.rmtree(job.home / "local")
    job = run(pretrain, given, nproc=1, standby_interval="off")
    assert (resumed_from(job), weights(job)) == ([0, 6], undisturbed(nproc=1, train=SHORT))


@release
def test_the_copy_in_save_serves_only_the_same_training(pretrain, plain, undisturbed, tmp_path):
    given = options("dp", KILL, train=SHORT, checkpoint=TUNED)
    job = run(pretrain, given, code=None, nproc=1, standby_interval=1, max_iterations=1)
    assert (tracked_step(job), copies(job)) == (4, [7])
    assert [each.name for each in job.home.rglob("iter_*")] == ["iter_0000004"], "Bridge 0.6 counts all of these"
    for home in ("rollback", "resized", "plain"):
        shutil.copytree(job.home, tmp_path / home)

    job = run(pretrain, given, nproc=1)
    assert (resumed_from(job), weights(job)) == ([0, 7], undisturbed(nproc=1, train=SHORT))
    assert copies(job) == []

    job = run(pretrain, given, nproc=1, home="rollback", ckpt_step=4, save=tmp_path / "rollback" / "checkpoints")
    assert resumed_from(job) == [0, 4]
    assert lines(job, "is not used") == [Mentions("step 7", "other options")]

    job = run(pretrain, given | {"faults": ["barrier:7", "kill:0:7"]}, nproc=2, home="resized", standby_interval=1)
    assert resumed_from(job) == [0, 4, 6]
    assert lines(job, "is not used") == [Mentions("step 7", "world size")]

    plain(options(train={"train_iters": 5}, checkpoint=TUNED), nproc=1)
    job = run(pretrain, given, nproc=1, home="plain")
    assert resumed_from(job) == [0, 4, 5]
    assert lines(job, "is not used") == [Mentions("step 7", "has changed")]


@release
@pytest.mark.stub
def test_a_stored_copy_still_resumes(pretrain, plain, tmp_path):
    with tarfile.open(HERE.parents[1] / "stored" / "megatron-standby-1.tar.xz") as archive:
        archive.extractall(tmp_path / "home" / "checkpoints", filter="data")
    # The sample's data had another path, so it counts as another recipe's unless the job names its step.
    named = {"save": tmp_path / "home" / "checkpoints", "ckpt_step": 7}
    # The sample was computed with AVX-512. A CPU with AMX rounds the products of bf16 matrices differently.
    kernels = {"ONEDNN_MAX_CPU_ISA": "AVX512_CORE"}
    given = options(train=SHORT, checkpoint=TUNED)
    job = run(pretrain, given, nproc=1, env=kernels, **named)
    assert (resumed_from(job), weights(job)) == ([7], weights(plain(given, nproc=1, env=kernels)))


@release
@pytest.mark.parametrize(("retain_interval", "resumed", "saved"), [(None, 7, [8, 10]), (5, 4, [5, 10])])
def test_an_interrupted_save_is_made_up_for(pretrain, retain_interval, resumed, saved):
    checkpoint = TUNED | {"async_save": True, "save_interval": 5, "save_retain_interval": retain_interval}
    given = options("dp", KILL, train=SHORT, checkpoint=checkpoint) | needing("endless_write_in_first_round")
    job = run_features(pretrain, given, nproc=1, standby_interval=1)
    assert (resumed_from(job), steps(job)) == ([0, resumed], saved)
    assert len(list(job.home.glob("checkpoints/iter_*"))) == len(saved), "the unfinished one is set aside"
