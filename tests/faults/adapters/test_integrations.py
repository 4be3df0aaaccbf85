"""Hugging Face, Lightning and torchtitan with one added line: faults do not change a bit of the result.

The reference is the same script without perdure's launcher.
"""

import json
import os
import re
import shutil
import sys
from itertools import chain

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...suites import in_release
from ...tree import ROOT
from ..cluster import core_of
from ..decorated_trainers import ON_GPUS
from ..decorated_trainers import _preload as _preload
from ..decorated_trainers import script as script
from ..framework_scripts import DEADLINE_S, OFFLINE
from ..operator_commands import ask, begin, committed_step, outcome, steps_in
from ..restart_parts import assert_divided, restarts_in

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

EXAMPLES = ROOT / "examples"
STORED = ROOT / "tests" / "stored"
release = pytest.mark.release


def frameworks(usual, *others):
    """Run a test with the framework `usual`, and before a release also with the others."""
    cases = [usual]
    for name in others:
        marks = [release, *ON_GPUS] if name == "torchtitan" else [release]
        cases.append(pytest.param(name, marks=marks))
    return pytest.mark.parametrize("framework", cases)


@pytest.mark.parametrize(
    ("framework", "ranks"), [("huggingface", 3), ("lightning", 3), pytest.param("torchtitan", 2, marks=ON_GPUS)]
)
@pytest.mark.smoke
def test_faults_and_a_preemption_change_no_bit(script, framework, ranks):
    """Three ranks make DDP's bucket layout matter. Steps 6 and 12 end an epoch."""
    run = script(framework, ranks)
    faults = {"step 5": "raise 1", "evaluation 6": "slow 1", "step 8": "kill 1", "save 10": "kill 0"}
    faults |= {"step 14": "hang 1", "step 16": "preempt 1"}
    job = run.run_job(faults, ExitCode.TERMINATED, soft_timeout=5, async_save=True)
    hangs = [line["text"] for line in job.log("hang")]
    assert len(hangs) == 1, "the evaluation, which takes longer than soft_timeout, is no hang"
    assert not list(run.work.glob("digest-*")), "the rest of the script does not run after a stop"
    stopped = run.last_step()
    first = run.first_steps()
    assert len(first) == 5
    assert_divided(restarts_in(job)[-1])
    assert (first[:2], first[4]) == ([1, 5], 14), "the exception and the hang repeat no finished step"
    assert first[2] == 8 or framework == "torchtitan", "with DDP, a replica has the state of the killed rank"
    assert first[3] <= 10, "a step is finished only after its save"
    assert "verified" in [line["result"] for line in job.log("resume_check")]
    run.run_job({"end 0": "raise 0"})
    assert run.first_steps() == [stopped + 1], "neither the stop nor the fault after the training repeats a step"
    assert run.digests() == run.run_alone()


@pytest.mark.not_exact
@pytest.mark.parametrize("save", [True, in_release(False)])
def test_a_counter_in_a_closure_makes_a_trainers_resume_not_exact_at_either_level(script, save):
    run = script("huggingface", 1, hidden_counter=True, args={"max_steps": 8, "save_steps": 6, "eval_strategy": "no"})
    job = run.run_job({"step 8": "raise 0"}, save=save)
    checks = [(line["result"], line["comparison"]) for line in job.log("resume_check")]
    assert checks[-1] == ("not_exact", "other_loss")
    if save:
        assert checks[0] == ("retried", "other_loss")


@pytest.mark.not_exact
@pytest.mark.parametrize("setting", ["auto", in_release("allow")])
def test_an_edited_file_costs_none_of_the_trainers_own_checkpoints(script, setting):
    """The trainer saves each step and keeps one, so it would delete the good checkpoint after the first wrong step."""
    args = {"max_steps": 9, "save_steps": 1, "save_total_limit": 1, "eval_strategy": "no"}
    run = script("huggingface", 1, scale_file=True, args=args)
    (run.work / "scale.txt").write_text("1")
    (run.work / "edited.txt").write_text("30")
    job = run.start_job({"step 7": "edit 0"}, save=False, inexact_data=setting)  # a new epoch repeats its batches
    code = job.wait_end(DEADLINE_S)
    saved = sorted(path.name for path in run.work.glob("out/checkpoint-*"))
    if setting == "auto":
        # Step 5 stays too, because no step has ended after the checkpoint of step 6.
        assert (code, saved) == (ExitCode.STATE_MISMATCH, ["checkpoint-5", "checkpoint-6"]), job.output()
        assert "scale.txt" in job.reason()
    else:
        assert (code, saved) == (0, ["checkpoint-6", "checkpoint-9"]), job.output()


@release
@frameworks("huggingface", "lightning", "torchtitan")
def test_an_operators_commands_change_no_bit(script, framework):
    """The rollback goes back over an evaluation, the end of an epoch and the framework's own checkpoint."""
    run = script(framework)
    root, held = run.folder / "saved", (4, 8, 16)
    job = run.start_job({f"step {step}": "hold 0" for step in held}, save_interval=100)

    def wait_in(step):
        job.wait_for((run.work / f"fault-step-{step}").exists, f"step {step}", DEADLINE_S)

    wait_in(4)
    command = begin(job, "checkpoint", "--keep")
    job.wait_for(lambda: (core := core_of(job)) and core.state.round.orders.order, "the order")
    (run.work / "release-4").touch()
    kept = committed_step(outcome(command))
    wait_in(8)
    assert "framework_kit.py" in ask(job, "stacks")
    ask(job, "set", "save_interval=7", "most_recent_k=1")
    (run.work / "release-8").touch()
    wait_in(16)
    job.wait_for(lambda: steps_in(root) == [kept, 14], "the retention")
    command = begin(job, "rollback", kept)
    job.wait_for(lambda: (core := core_of(job)) and core.state.round.orders.order.step >= 16, "the order")
    (run.work / "release-16").touch()
    present = int(re.search(r"step (\d+) is saved", outcome(command))[1])
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-9000:]
    assert (run.first_steps(), steps_in(root)) == ([1, kept + 1], [kept, present, 20])
    assert run.digests() == run.run_alone()


@pytest.mark.release
@frameworks("lightning", "huggingface")
def test_the_checkpoints_can_be_in_a_bucket(s3, script, framework, tmp_path):
    run = script(framework, 1)
    run.env["PERDURE_SIGNING_KEY"] = "the signing key of this test"
    job = run.run_job({"step 5": "raise 0"}, save=s3.url, exit_interval=8)
    assert [line["result"] for line in job.log("resume_check")] == ["verified"]
    run.run_job({}, save=s3.url)
    assert run.digests() == run.run_alone()
    assert (run.first_steps(), list(tmp_path.rglob("s3:*"))) == ([1, 5], [])
    assert s3.keys("iter_0000008/manifest.json")


@pytest.mark.parametrize(
    ("framework", "ranks"),
    [in_release("huggingface", 2), ("lightning", 1), pytest.param("torchtitan", 1, marks=[release, *ON_GPUS])],
)
def test_the_frameworks_own_checkpoints_are_resumed_and_never_half_written(script, framework, ranks):
    """The reference is the framework's own resume, which is not exact."""
    run = script(framework, ranks)
    run.run_alone()
    (saved,) = (run.folder / "alone" / "out").glob("*10*")
    for folder in (run.work, run.folder / "resumed"):
        (folder / "out").mkdir(parents=True)
        (shutil.copytree if saved.is_dir() else shutil.copy)(saved, folder / "out" / saved.name)
    run.run_job({"save 20": "kill 0"}, save=False)
    assert run.first_steps() == [11, 11]
    assert run.digests() == run.run_alone("resumed")


EPOCHS = {"max_steps": -1, "max_epochs": 3}
BEST = {"load_best_model_at_end": True, "save_strategy": "epoch", "metric_for_best_model": "loss"}
WORKERS = {"dataloader_num_workers": 2, "dataloader_persistent_workers": True}
BY_LENGTH = {"train_sampling_strategy": "group_by_length"}
SHARDED = {"accelerator_config": {"dispatch_batches": False}}
LOADER = {"num_workers": 2, "persistent_workers": True}
CONFIGURATIONS = {
    "huggingface-fsdp-sharded-stream": {"fsdp": True, "stream": True, "args": SHARDED | {"save_strategy": "no"}},
    "huggingface-by-length-best-workers": {"patience": 2, "args": BY_LENGTH | BEST | WORKERS},
    "huggingface-lora-stream": {"lora": True, "stream": True, "args": {"eval_strategy": "steps", "eval_steps": 4}},
    "huggingface-lora-renamed": {"lora": "renamed", "args": {"save_strategy": "no"}},
    "lightning-fsdp-workers": {"fsdp": True, "loader": LOADER, "args": EPOCHS},
    "lightning-stream": {"stream": True, "package": "pytorch_lightning", "scaler": True},
    "lightning-cycle": {"combined": "max_size_cycle", "average": True, "args": {"val_check_interval": 4}},
    "lightning-longest": {"combined": "max_size", "patience": 2},
}
"""The scripts' options. A name begins with its framework. Independent options share a job."""
USUAL_CONFIGURATIONS = (
    "huggingface-fsdp-sharded-stream",
    "huggingface-lora-renamed",
    "lightning-fsdp-workers",
    "lightning-stream",
)


@pytest.mark.parametrize(
    "name", [name if name in USUAL_CONFIGURATIONS else in_release(name) for name in CONFIGURATIONS]
)
def test_other_configurations_resume_exactly(script, name):
    options = CONFIGURATIONS[name]
    run = script(name.partition("-")[0], **options)
    run.run_job({"step 5": "raise 1", "step 8": "raise 0", "step 16": "raise 1", "end 0": "raise 1"})
    if options.get("average"):
        # There is no rescue, so a round continues from a checkpoint, or from a standby that happens to be newer.
        assert run.first_steps() in [[1, second, third, 16] for second in (4, 5) for third in (7, 8)]
    else:
        assert run.first_steps() == [1, 5, 8, 16]
    assert run.digests() == run.run_alone()


@pytest.mark.cuda
@pytest.mark.xdist_group("torchtitan")
@release
@pytest.mark.parametrize("degree", ["tensor_parallel_degree", "data_parallel_replicate_degree"])
def test_other_parallelisms_of_torchtitan_resume_exactly(script, degree):
    run = script(
        "torchtitan", args=[f"--parallelism.{degree}=2", "--training.global_batch_size=4", "--training.steps=8"]
    )
    run.run_job({"step 5": "raise 1", "step 8": "raise 0", "end 0": "raise 1"})
    assert run.first_steps() == [1, 5, 8]
    assert run.digests() == run.run_alone()


@frameworks("huggingface", "lightning", "torchtitan")
@pytest.mark.not_exact
def test_without_a_directory_restarts_and_stops_use_the_frameworks_checkpoints(script, framework):
    """The script never asks for a resume, and the step section has a timeout."""
    run = script(framework, resumes=False)
    faults = {"step 13": "hang 1", "step 15": "preempt 0"}
    job = run.run_job(faults, ExitCode.TERMINATED, save=False, rank_section_timeouts="step=5")
    assert "in section 'step'" in job.output()
    assert run.first_steps() == [1, 11]
    assert_divided(restarts_in(job)[-1])
    assert [*run.work.glob("out/*1[56]"), *run.work.glob("stopped.ckpt")]


@release
@pytest.mark.parametrize("framework", ["huggingface", "lightning"])
def test_a_smaller_world_continues(script, framework):
    run = script(framework, 3)
    run.run_job({"step 8": "preempt 0"}, ExitCode.TERMINATED)
    stopped = run.last_step()
    run.first_steps()
    run.ranks = 2
    run.run_job({})
    assert run.last_step() == 20
    assert run.first_steps() == [stopped + 1]


@pytest.mark.parametrize(
    "options",
    [
        in_release({"name": "lightning"}),
        in_release({"name": "huggingface"}),
        in_release({"name": "huggingface", "stream": True, "args": {"max_steps": 24}}),
    ],
    ids=["lightning", "huggingface", "huggingface-stream"],
)
def test_another_world_keeps_the_global_batch_the_schedule_and_the_samples(script, options):
    rates, samples = script("resized", **options).resized((2, 5), (1, 100))
    assert rates == pytest.approx([1 - step / 24 for step in range(24)])
    assert {len(each) for each in samples} == {8}
    assert sorted(chain(*samples[:12])) == sorted(chain(*samples[12:])) == list(range(96))


@pytest.mark.parametrize(
    "options",
    [
        {"name": "huggingface"},
        in_release({"name": "lightning"}),
        in_release({"name": "huggingface", "scheduler": True}),
    ],
    ids=["huggingface", "lightning", "huggingface-scheduler"],
)
def test_another_world_with_another_global_batch_trains_on_all_samples(script, options):
    rates, samples = script("resized", **options).resized((1, 7), (3, 9), (1, 100))
    seen = list(chain(*samples))
    assert sorted(seen[:96]) == sorted(seen[96:]) == list(range(96))
    assert (len(samples[8]), len(samples[-1])) == (12, 4)
    assert rates == sorted(rates, reverse=True)
    assert rates[8] == pytest.approx(1 - 10 / 48, abs=0.005), "step 8 has had the samples of three steps"
    assert rates[-1] == pytest.approx(rates[-2] / 2), "the schedule reaches zero with the last step"


@release
def test_a_state_that_one_rank_cannot_save_falls_back_to_the_frameworks_checkpoints(script):
    run = script("lightning", sparse=True, resumes=False)
    job = run.run_job({"step 13": "raise 1"})
    assert "restarts use the checkpoints of Lightning" in job.output()
    assert (run.last_step(), run.first_steps()) == (20, [1, 13])
    assert not list((run.folder / "saved").glob("iter_*"))
    assert run.digests() == run.run_alone()


@pytest.mark.cuda
@pytest.mark.xdist_group("torchtitan")
@release
def test_another_world_continues_torchtitans_batches(script):
    run = script("torchtitan", args=["--training.global_batch_size=-1"])
    assert run.resized((2, 2), (1, 4), (2, 5)) == run.resized((2, 5))


@release
@pytest.mark.parametrize("framework", ["huggingface", "lightning"])
def test_the_example_runs(launch, tmp_path, framework):
    command = [sys.executable, str(EXAMPLES / f"train_{framework}.py")]
    options = {"save": tmp_path / "saved", "save_interval": 10, "soft_timeout": 60, "hard_timeout": 80}
    job = launch("", command=command, nproc=2, env=OFFLINE, torch=True, **options)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert list(job.folder.glob("out/*.ckpt")) or (job.folder / "out" / "model.safetensors").exists()


@release
@frameworks("lightning", "huggingface", "torchtitan")
@pytest.mark.timed
def test_a_slow_rank_is_named(script, framework):
    """The work of a step varies with the machine's load. The fixed times of both ranks outweigh that."""
    steady = {
        "huggingface": {"step_s": [0.2, 1], "args": {"eval_strategy": "no", "save_strategy": "no"}},
        "lightning": {"step_s": [0.2, 1]},
        "torchtitan": {"step_s": [0.5, 2], "args": ["--validation.freq=100"]},
    }
    job = script(framework, **steady[framework]).run_job({}, save=False, heartbeat_interval=0.5)
    assert job.stragglers() == {1}


@pytest.mark.cuda
@pytest.mark.xdist_group("torchtitan")
@release
def test_torchtitans_unfinished_checkpoints_mislead_no_later_load(script):
    run = script("torchtitan", 1)
    run.run_alone()
    saved = run.folder / "alone" / "out"
    run.env["SCRIPT_OPTIONS"] = json.dumps({"args": [f"--checkpoint.initial_load_path={saved / 'step-10'}"]})
    run.run_job({"save 10": "kill 0"}, save=False)
    assert run.digests() == run.run_alone("initialized"), "the second round has loaded the initial weights too"

    run.env["SCRIPT_OPTIONS"] = json.dumps({"args": ["--checkpoint.load_step=10"]})
    assert (run.work / "out" / "step-20" / ".metadata").exists()
    run.run_job({"save 20": "kill 0"}, ExitCode.BUDGET_SPENT, save=False, num_in_job_restarts=0)
    assert not (run.work / "out" / "step-20" / ".metadata").exists(), "a half-overwritten checkpoint is incomplete"


def test_lightning_repeats_averaging_reloads_and_its_own_saves_exactly(script):
    """The first fault follows Lightning's save of step 6, and precedes perdure's."""
    reloads = {"reload_dataloaders_every_n_epochs": 2, "max_steps": -1, "max_epochs": 4}
    run = script("lightning", 1, swa=True, resampled=True, last=True, args=reloads, rescue=False)
    run.run_job({"evaluation 6": "raise 0", "step 11": "raise 0", "step 19": "raise 0", "step 23": "raise 0"})
    assert run.first_steps() == [1, 4, 10, 19, 22]
    assert run.digests() == run.run_alone()
    assert sorted(os.listdir(run.work / "last")) == ["epoch=3-step=24.ckpt", "last.ckpt"]


def test_lightnings_should_stop_ends_only_its_own_job_and_the_next_continues_the_epoch(script):
    """The first stop is in the middle of the first epoch, and the second at its end."""
    args = {"max_steps": -1, "max_epochs": 2, "limit_val_batches": 0}
    run = script("lightning", 1, limit=8, args=args)
    run.run_job({"end 0": "raise 0"})
    assert (run.last_step(), run.first_steps()) == (4, [1])
    run.env["SCRIPT_OPTIONS"] = json.dumps({"limit": 3, "args": args})
    run.run_job({})
    assert (run.last_step(), run.first_steps()) == (6, [5])
    run.env["SCRIPT_OPTIONS"] = json.dumps({"args": args})
    run.run_job({})
    assert run.digests() == run.run_alone()


@pytest.mark.parametrize(
    "options",
    [
        in_release({"own_strategy": True, "limit": 8}),
        in_release({"old": True, "limit": 8}),
        pytest.param({"limit": 7}, id="pending-gradients"),
    ],
)
def test_a_fault_after_lightnings_should_stop_trains_no_further_but_the_next_job_does(script, options):
    run = script("lightning", resumes=False, **options)
    run.run_job({"end 0": "raise 0"})
    stopped = run.last_step()
    assert run.first_steps() == [1]
    run.run_job({})
    assert run.first_steps() == [stopped + 1]


@pytest.mark.parametrize("options", [{}, in_release({"own_strategy": True})])
def test_lightnings_early_stopping_is_final(script, options):
    run = script("lightning", 2 if options else 1, resumes=False, patience=1, **options)
    run.run_job({})
    assert run.first_steps() == [1]
    run.run_job({})
    assert not (run.work / "steps").exists()


def test_lightning_saves_its_last_epoch_durably_if_only_the_local_tier_is_due(script):
    run = script("lightning", 1, args={"max_steps": -1, "max_epochs": 1})
    run.run_job(
        {}, save_interval=100, non_persistent_save_interval=3, non_persistent_local_ckpt_dir=run.folder / "local"
    )
    assert [path.name for path in (run.folder / "saved").glob("iter_*")] == [f"iter_{run.last_step():07d}"]


@pytest.mark.parametrize("framework", ["huggingface", "lightning"])
def test_a_stored_progress_still_resumes(script, framework):
    """The sample is the checkpoint of step 9, in the middle of the second epoch."""
    run = script(framework, 1)
    shutil.unpack_archive(STORED / f"progress-1-{framework}.tar.xz", run.folder / "saved", filter="data")
    run.run_job({})
    assert [int(line.split()[1]) for line in (run.work / "steps").read_text().splitlines()] == list(range(10, 21))
    # The generators and so the data order are the same on all machines, but the weights are not.
    assert run.digests()[0].split()[-1] == (run.folder / "saved" / "noise").read_text()


@pytest.mark.release
@pytest.mark.parametrize(
    ("framework", "options"),
    [
        ("lightning", {"rescue": False}),
        *(in_release(each, {}) for each in ("huggingface", "lightning")),
        pytest.param("torchtitan", {}, marks=[release, *ON_GPUS]),
    ],
)
def test_automatic_local_checkpoints_overlap_training_and_resume_exactly(script, framework, options):
    run = script(framework, overlap=True, **options)
    local = {"non_persistent_local_ckpt_dir": run.folder / "local", "non_persistent_save_interval": "auto"}
    job = run.run_job({"step 8": "kill 1", "step 16": "raise 0"}, async_save=True, save_interval=9, **local)
    assert run.digests() == run.run_alone()
    assert (run.work / "overlapped").exists()
    assert {9, run.last_step()} <= {each["step"] for each in job.log("checkpoint")}
    assert all(first >= least for first, least in zip(run.first_steps(), (1, 6, 14), strict=True))
