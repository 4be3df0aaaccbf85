"""Unedited Hugging Face scripts get the right level, and survive an exception, a SIGKILL and a stop at either.

The reference is the same script without perdure. With these models, the trainer's own resume is exact too.
"""

import json
import shutil
import sys

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...mentions import Mentions
from ...suites import in_release
from ...warm import WITH_TORCH, WarmPopen
from ..decorated_trainers import PRELOADED
from ..framework_scripts import DEADLINE_S, OFFLINE, SCRIPTS, Script, library_variables  # noqa: F401
from ..unedited_trainers import script as script

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]
uses_trl = pytest.mark.xdist_group("trl")
"""Tests with the same template share a worker, because each worker would otherwise import the libraries."""


def levels(job):
    return {line["text"] for line in job.log() if " level: " in line["text"]}


def assert_level(job, level, reason):
    (line,) = levels(job)
    assert f"{level} level: " in line
    assert reason in line


def trl_command(run, name, data, *more):
    words = f"--model_name_or_path={run.folder}/model --dataset_name={run.folder}/{data} --output_dir=out --use_cpu"
    words += " --bf16=false --max_steps=14 --per_device_train_batch_size=2 --learning_rate=0.01 --report_to=none"
    return [sys.executable, "-m", f"trl.scripts.{name}", *words.split(), "--disable_tqdm=true", *more]


@uses_trl
def test_trls_sft_with_lora_loses_no_step(script):
    run = script("trl")
    run.command = trl_command(run, "sft", "texts", "--use_peft", "--logging_steps=14")
    job, first = run.survives()
    assert_level(job, "exact", "perdure's checkpoints")
    assert first == [1, 6, 10]
    states = (
        json.loads((each / "out/checkpoint-14/trainer_state.json").read_text())
        for each in (run.work, run.folder / "alone")
    )
    resumed, undisturbed = (state["log_history"][0] for state in states)
    assert resumed == undisturbed
    assert {"num_tokens", "mean_token_accuracy", "loss"} <= resumed.keys()


@pytest.mark.release
@uses_trl
def test_trls_dpo_loses_no_step(script):
    run = script("trl", 1)
    run.command = trl_command(run, "dpo", "pairs")
    assert_level(run.run_job({"step 6": "raise 0"}), "exact", "perdure's checkpoints")
    assert run.first_steps() == [1, 6]
    assert run.digests() == run.run_alone()


@pytest.mark.release
@uses_trl
def test_grpo_at_the_fallback_level_saves_and_stops_only_between_generations(script):
    """Three steps share a generation, so save_interval and save_steps both fall within one."""
    run = script("trl")
    args = {"num_iterations": 3, "save_steps": 5, "max_steps": 17, "use_adaptive_entropy": True}
    run.configure(model=str(run.folder / "model"), args=args)
    job, first = run.survives({"step 8": "raise 1", "step 11": "kill 1", "step 13": "preempt 0"})
    assert_level(job, "fallback", "use_adaptive_entropy")
    assert first == [1, 7, 10]
    assert [line["step"] for line in job.log("checkpoint")] == [5, 6, 9, 12, 15]


@uses_trl
def test_grpo_keeps_its_reference_model_and_the_order_of_its_prompts(script):
    """An epoch has 3 steps, so each resume is in a later one. The last is that of a checkpoint of 0.10.0."""
    run = script("trl")
    args = {"sync_ref_model": True, "ref_model_sync_steps": 3, "beta": 0.5}
    run.configure(model=str(run.folder / "model"), prompts=6, args=args)
    job, first = run.survives()
    assert_level(job, "fallback", "sync_ref_model")
    assert first == [1, 5, 9]
    shutil.rmtree(run.work / "out/checkpoint-14/perdure_reference")
    run.configure(model=str(run.folder / "model"), prompts=6, args=args | {"max_steps": 16})
    assert run.run_job({}, ExitCode.STATE_MISMATCH).reason() == Mentions("checkpoint-14", "sync_ref_model")


@uses_trl
def test_grpo_loses_no_step_within_a_generation(script):
    """Three steps share a generation. The dead rank's generations come from its replica."""
    run = script("trl")
    run.configure(model=str(run.folder / "model"), args={"num_iterations": 3, "max_steps": 8})
    job = run.run_job({"step 3": "raise 0", "step 6": "kill 1"})
    assert_level(job, "exact", "perdure's checkpoints")
    assert run.first_steps() == [1, 3, 6]
    assert run.digests() == run.run_alone()


@pytest.mark.parametrize("stage", [in_release(1), in_release(2), 3])
@pytest.mark.xdist_group("deepspeed")
def test_deepspeed(script, stage):
    run = script("deepspeed", zero=stage)
    job, first = run.survives()
    assert_level(job, "fallback", "DeepSpeed")
    assert first == [1, 5, 9]


@pytest.mark.release
@pytest.mark.parametrize(
    ("version", "level", "reason", "first_steps"),
    [("4.57", "fallback", "transformers 4.57", [1, 5, 9]), ("5.15", "exact", "perdure's checkpoints", [1, 6, 10])],
)
def test_an_older_transformers(script, version, level, reason, first_steps):
    run = script(f"transformers-{version}", args={"save_total_limit": 2})
    job, first = run.survives()
    assert_level(job, level, reason)
    assert first == first_steps
    assert run.checkpoints() == [14], "no extra checkpoint remains"


def test_a_subclass_keeps_its_state_and_its_unfinished_checkpoint_is_not_loaded(script):
    """The kill precedes the subclass's part of a checkpoint. An epoch's evaluation draws a random number."""
    run = script(subclass=True, resumes=True, args={"save_total_limit": 1, "eval_strategy": "epoch"})
    job, first = run.survives({"save 6": "kill 0", "step 8": "raise 1", "step 11": "preempt 0"}, save_interval=3)
    assert_level(job, "fallback", "Annealing overrides _save_checkpoint and train")
    assert first == [1, 4, 7]
    assert run.checkpoints() == [14]


@pytest.mark.parametrize("strategy", ["steps", in_release("best")])
def test_extra_checkpoints_change_neither_the_best_model_nor_early_stopping_nor_what_is_kept(script, strategy):
    """The first evaluation is the best. With `steps`, the script has no checkpoint of it."""
    args = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 4, "save_strategy": strategy}
    args |= {"load_best_model_at_end": True, "greater_is_better": True, "save_total_limit": 2}
    run = script(ranks=1, subclass=True, patience=5, args=args)
    run.run_job({"step 8": "raise 0"}, save_interval=2)
    assert (run.last_step(), run.first_steps()) == (12, [1, 7])
    assert run.digests() == run.run_alone()
    assert run.checkpoints() == ([8, 12] if strategy == "steps" else [2, 12])
    if strategy == "steps":
        run.run_job({})
        assert not (run.work / "steps").exists(), "early stopping is final"


def test_a_script_cannot_delete_the_checkpoint_for_a_restart(script):
    options = {"subclass": True, "args": {"save_only_model": True, "save_steps": 2, "save_total_limit": 1}}
    run = script(ranks=1, **options)
    job = run.run_job({"step 7": "raise 0"}, exit_interval=9)
    assert f"resuming from the framework's checkpoint {run.work}/out/checkpoint-4" in job.output()
    assert run.first_steps() == [1, 5]
    run.configure(overwrites=True, **options)
    run.run_job({})
    assert run.first_steps() == [10]
    assert run.digests() == run.run_alone()


@pytest.mark.parametrize("subclass", [in_release(False), True])
def test_a_callbacks_time_limit_ends_only_its_own_job(script, subclass):
    """The exact level's script also calls `train` again if the trainer finds no checkpoint."""
    run = script(ranks=1, subclass=subclass, limit=5, tries=not subclass)
    job = run.run_job({"end 0": "raise 0"})
    assert "second time" not in job.output()
    assert (run.last_step(), run.first_steps()) == (5, [1])
    run.run_job({})
    assert run.first_steps() == [6]
    run.configure(subclass=subclass)
    assert run.digests() == run.run_alone()


def test_a_later_fold_does_not_get_the_weights_of_a_skipped_one(script):
    run = script(ranks=1, folds="fold{}")
    job = run.run_job({"trained 0": "raise 0", "trained 1": "raise 0"})
    assert "may have skipped the first of its trainings" in job.output()
    assert len((run.work / "steps").read_text().splitlines()) == 4 * 14, "both folds are repeated, as without perdure"
    assert run.digests() == run.run_alone()


@pytest.mark.release
@pytest.mark.parametrize("subclass", [False, True])
def test_folds_with_one_directory_do_not_get_each_others_checkpoints(script, subclass):
    """The first fault follows the first fold, which the script then skips, and precedes the second."""
    run = script(ranks=1, folds="out", subclass=subclass)
    run.run_job({"fold 1": "raise 0", "trained 1": "raise 0"})
    assert len((run.work / "steps").read_text().splitlines()) == 3 * 14
    assert run.digests() == run.run_alone()


def test_a_fold_that_would_resume_from_an_extra_checkpoint_of_another_is_refused(script):
    run = script(ranks=1, folds="out", subclass=True, resumes=True, args={"save_strategy": "no"})
    assert "checkpoint-14, which perdure has added" in run.run_job({}, ExitCode.FAILED).reason()


@pytest.mark.release
def test_a_job_with_perdures_checkpoint_continues_at_the_fallback_level_and_back(script):
    run = script(ranks=1)
    run.run_job({}, exit_interval=3)
    run.configure(subclass=True, args={"save_only_model": True, "save_strategy": "no"})
    job = run.run_job({"step 7": "raise 0"}, exit_interval=10, save_interval=2, most_recent_k=2)
    assert "the resume may not be exact" in job.output()
    assert run.checkpoints() == [8, 10]
    run.configure()
    run.run_job({"step 12": "raise 0"})
    steps = [int(line.split()[1]) for line in (run.work / "steps").read_text().splitlines()]
    assert steps == sorted([*range(1, 15), 7, 12]), "only the steps with a fault have begun twice"


OUTSIDE = """
import torch, transformers

@perdure.huggingface.resilient
def main(args):
    transformers.Trainer(torch.nn.Linear(2, 2), args)

main(transformers.TrainingArguments("out", use_cpu=True))
"""


def test_arguments_from_outside_the_function_are_refused_at_once(launch, monkeypatch):
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    job = launch(OUTSIDE, nproc=2, env=OFFLINE)
    assert job.wait_end(DEADLINE_S) == ExitCode.FAILED, job.output()
    assert "TrainingArguments were created outside the decorated function" in job.reason()


def test_a_script_that_refuses_a_used_output_directory_resumes_or_gets_the_fix(script):
    run = script(ranks=1, checks=True, args={"save_strategy": "no"})
    job, _ = run.survives({"step 1": "raise 0", "step 6": "kill 0", "step 11": "preempt 0"})
    assert all(text.startswith("exact level") for text in levels(job))
    assert run.checkpoints() == []
    run.configure(checks="strictly")
    job = run.run_job({}, ExitCode.FAILED)
    assert "create the directory with exist_ok=True" in job.output()
