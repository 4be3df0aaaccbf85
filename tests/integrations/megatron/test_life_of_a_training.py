"""A Bridge training goes through the tasks of docs/training.md, with that page's scripts.

The milestones and the evaluation from an event have their own tests.
"""

import shutil
from functools import partial
from pathlib import Path

import pytest
from safetensors.torch import load_file

from ...faults.harness import PERDURE
from ...faults.operator_commands import ask, begin, outcome, steps_in
from ...mentions import Mentions
from ...training_recipes import MEGATRON, Recipes, find_block
from ...warm import run_warm
from .held_jobs import release
from .jobs import DEADLINE_S, reports, resumed_from
from .writer_jobs import lines

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge"), pytest.mark.release]

SCRIPT = Path(__file__).with_name("life_job.py")
TRAINING = {"blocks": {"train": {"train_iters": 2000}}}
"""No job reaches the end. Each is stopped, or has an `exit_interval`."""


def test_the_recipes_work_in_turn(pretrain, plain, tmp_path, monkeypatch):
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.chdir(home)
    sizes = {"--nproc 8": "--nproc 1", "--nproc 4": "--nproc 2", "--nproc-per-node 8": "--nproc-per-node 1"}
    steps = {"iter_0041000": "iter_0000004", "41000": 4, "41001-41200": "5-6"}
    recipes = Recipes(MEGATRON, sizes | steps | {"meta-llama/Llama-3.1-8B": "qwen", "/data/": f"{home}/"})
    save, script = home / "llama", tmp_path / "pretrain.py"
    shutil.copy(SCRIPT, script)
    jobs, appended = [], []

    def train(words, until=1):
        """until: the job exits at the next multiple of this step"""
        _option, nproc, _script, *overrides = words
        given = TRAINING | {"overrides": [*appended, *overrides, f"train.exit_interval={until}"]}
        jobs.append(pretrain(given, nproc=int(nproc), script=script))
        assert jobs[-1].wait_end(DEADLINE_S) == 0, jobs[-1].output()[-6000:]

    def held_before(step):
        job = pretrain(TRAINING | {"overrides": appended, "faults": [f"hold:0:{step}"]}, nproc=1, script=script)
        job.wait_for((home / f"hold:0:{step}").exists, f"step {step}", DEADLINE_S)
        return job

    first = held_before(5)
    first.wait_log("checkpoint", "step 4 ")

    # An evaluation and a branch, while the job runs
    recipes.run("Evaluations", "skip_train", run=train)
    assert "validation loss at iteration 4 " in jobs[-1].output()
    recipes.run("A branch from an older step", "checkpoints keep", run=partial(train, until=8))
    assert (resumed_from(first), steps_in(home / "branch"), steps_in(save)) == ([0, 4], [8], [4])

    # A lower rate, a spike and another blend
    release(first, 5)
    recipes.run("A lower learning rate", "reload", first)
    appended += find_block("A lower learning rate", "reload").partition(" -- ")[2].split()
    assert "skips steps 5-6" in recipes.run("A loss spike", "--skip", first)
    assert resumed_from(first)[-1] == 4
    for name in ("web", "code"):
        for suffix in ("bin", "idx"):
            shutil.copy(f"corpus.{suffix}", f"{name}.{suffix}")
    script.write_text(script.read_text().replace("# The edits go here.\n", recipes.python("Another blend of data")))
    ask(first, "reload")
    assert lines(first, "the training data has changed") == [Mentions("the blend has other datasets")]

    recipes.run("Other GPUs", "stop", first, run=train)
    assert first.wait_end(DEADLINE_S) == 143
    newest = first.log("stopped")[0]["step"] + 1
    assert resumed_from(first)[-1] == newest - 1

    # Handing over, and leaving
    last = newest + 3
    recipes.run("Handing a training over", "cp -a", run=partial(train, until=last))
    handed_over = reports(first, "step")[-1]["weights"]
    assert (resumed_from(first)[-1], last in steps_in(home / "copy")) == (newest, True)
    leaving = held_before(newest + 1)

    def stop_the_held_job(_words):
        command = begin(leaving, "stop")
        leaving.wait_log("stop_step")
        release(leaving, newest + 1)
        outcome(command)

    def train_without_perdure(words):
        _option, nproc, _script = words
        keeps_schedule = "scheduler.override_opt_param_scheduler=false"  # or Bridge counts the skipped steps in it
        given = TRAINING | {"overrides": [*appended, keeps_schedule, f"train.exit_interval={last}"]}
        plain(given, nproc=int(nproc), home="home", script=script)

    recipes.run("Leaving perdure", "torchrun", leaving, stop=stop_the_held_job, torchrun=train_without_perdure)
    assert leaving.wait_end(DEADLINE_S) == 143
    assert resumed_from(first)[-2:] == [newest, newest + 1]
    assert reports(first, "step")[-1]["weights"] == handed_over

    # A conversion, which has the weights of perdure's own export
    plain({"converts": recipes.python("Exporting or converting the model")}, nproc=1, home="home", script=script)
    done = run_warm([PERDURE, "checkpoints", "export", "--save", save, "--step", "4", "exported"], torch=False)
    assert done.returncode == 0, done.stdout + done.stderr
    converted, exported = (load_file(home / name / "model.safetensors") for name in ("my-model", "exported"))
    assert converted.keys() == load_file("qwen/model.safetensors").keys()
    assert converted["model.embed_tokens.weight"].equal(exported["embedding.word_embeddings.weight"])
