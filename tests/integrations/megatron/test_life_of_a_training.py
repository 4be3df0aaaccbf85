"""A Bridge training goes through the tasks of docs/training.md, with that page's commands.

The spike, the rate, the milestones and the evaluation from an event have their own tests.
"""

import shutil
import subprocess
from pathlib import Path

import pytest
from safetensors.torch import load_file

from ...faults.harness import PERDURE
from ...faults.operator_commands import begin, outcome, steps_in
from ...mentions import Mentions
from ...training_recipes import Recipes
from ...warm import run_warm
from .held_jobs import release
from .jobs import DEADLINE_S, resumed_from, weights
from .writer_jobs import lines

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge"), pytest.mark.release]

SCRIPT = Path(__file__).with_name("life_job.py")
TRAINING = {"blocks": {"train": {"train_iters": 12}}, "faults": ["hold:0:5", "hold:0:7"]}


def test_the_recipes_work_in_turn(pretrain, plain, tmp_path, monkeypatch):
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.chdir(home)
    sizes = {"--nproc 8": "--nproc 1", "--nproc 4": "--nproc 2", "--nproc-per-node 8": "--nproc-per-node 1"}
    names = {"iter_0041000": "iter_0000004", "41000": 4, "meta-llama/Llama-3.1-8B": "qwen", "/data/": f"{home}/"}
    recipes = Recipes(sizes | names)
    save, script = home / "llama", tmp_path / "pretrain.py"
    shutil.copy(SCRIPT, script)

    def train(title, *more):
        _perdure, _run, _option, nproc, _script, *overrides = recipes.command(title, "pretrain.py")
        given = TRAINING | {"overrides": [*overrides, *more], "faults": []}
        job = pretrain(given, nproc=int(nproc), script=script)
        assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
        return job

    def run_command(*words):
        done = run_warm([PERDURE, *words], torch=False)
        assert done.returncode == 0, done.stdout + done.stderr

    def ask_before(step, action):
        first.wait_for((home / f"hold:0:{step}").exists, f"step {step}", DEADLINE_S)
        earlier = len(first.log("stop_step"))
        command = begin(first, action)
        first.wait_for(lambda: len(first.log("stop_step")) > earlier, "the order")
        release(first, step)
        outcome(command)

    first = pretrain(TRAINING, nproc=1, script=script)
    first.wait_for((home / "hold:0:5").exists, "step 5", DEADLINE_S)
    first.wait_log("checkpoint", "step 4 ")

    # An evaluation and a branch, while the job runs
    evaluation = train("Evaluations")
    assert "validation loss at iteration 4 " in evaluation.output()
    run_command(*recipes.command("A branch from an older step", "keep")[1:])
    branch = train("A branch from an older step")
    assert (resumed_from(branch), steps_in(home / "branch"), steps_in(save)) == ([0, 4], [8, 12], [4])

    # Another blend
    for name in ("web", "code"):
        for suffix in ("bin", "idx"):
            shutil.copy(f"corpus.{suffix}", f"{name}.{suffix}")
    script.write_text(script.read_text().replace("# The edits go here.\n", recipes.python("Another blend of data")))
    ask_before(5, "reload")
    ask_before(7, "stop")
    first.wait_end(DEADLINE_S)
    assert lines(first, "the training data has changed") == [Mentions("the blend has other datasets")]

    assert resumed_from(train("Other GPUs", "train.exit_interval=10")) == [0, 4, 5, 7]

    # Handing over, and leaving
    subprocess.run(recipes.command("Handing a training over", "cp -a"), check=True)
    handed_over = weights(train("Handing a training over"))[0]
    assert (steps_in(home / "copy")[-1], steps_in(save)[-1]) == (12, 10)
    run_command(*recipes.command("Leaving perdure", "verify")[1:])
    _torchrun, _option, nproc, _script = recipes.command("Leaving perdure", "torchrun")
    without_perdure = plain(TRAINING, nproc=int(nproc), home="home", script=script)
    assert resumed_from(without_perdure) == [0, 4, 5, 7, 10, 10]
    assert weights(without_perdure)[0] == handed_over

    # A conversion, which has the weights of perdure's own export
    plain({"converts": recipes.python("Exporting or converting the model")}, nproc=1, home="home", script=script)
    run_command("checkpoints", "export", "--save", save, "--step", "4", home / "exported")
    converted, exported = (load_file(home / name / "model.safetensors") for name in ("my-model", "exported"))
    assert converted.keys() == load_file("qwen/model.safetensors").keys()
    assert converted["model.embed_tokens.weight"].equal(exported["embedding.word_embeddings.weight"])
