"""Milestones and the manual's recipe for evaluations, on real jobs."""

import os
import re
import tomllib

import pytest

from ...tree import ROOT
from ..cluster import kill_controller, replace_controller
from ..harness import PERDURE
from ..operator_commands import HEAD, STEPS, ask, perdure, steps_in

pytestmark = pytest.mark.fault


def block(language):
    section = (ROOT / "docs/training.md").read_text().partition("### From an event")[2].partition("\n## ")[0]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


def write_program(path, text):
    path.write_text(text)
    path.chmod(0o755)


def test_each_multiple_is_saved_with_an_automatic_interval_and_prune_spares_it(launch, tmp_path):
    save = tmp_path / "save"
    job = launch(HEAD + STEPS, nproc=1, env={"END": "24"}, save=save, save_interval="auto", save_retain_interval=7)
    assert job.wait_end() == 0, job.output()
    assert steps_in(save) == [7, 14, 21, 24]
    assert perdure(job, "checkpoints", "prune", "--keep", "1", "--yes", save) == (0, "there is nothing to delete\n")


@pytest.mark.release
def test_milestones_outlast_a_kill_and_a_rollback(launch, tmp_path):
    save = tmp_path / "save"
    job = launch(HEAD + STEPS, nproc=2, save=save, save_interval=4, save_retain_interval=10)
    job.wait_log("checkpoint", "step 20 ")
    job.kill(job.wait_event("step", rank=1))
    job.wait_log("checkpoint", "step 40 ")
    ask(job, "rollback", 10)
    job.wait_log("checkpoint", "step 30 (round 2)")
    assert job.finish() == 0, job.output()
    (last,) = {each.more["step"] for each in job.events("result")}
    assert [step for step in steps_in(save) if step <= last] == [*range(10, last, 10), last]
    assert len(list(save.glob("kept_0000020.*"))) == 1


def test_the_recipe_evaluates_each_checkpoint_once_through_a_failover(launch, tmp_path):
    save, programs, submitted = tmp_path / "save", tmp_path / "bin", tmp_path / "submitted"
    (on_checkpoint,) = block("bash")
    settings = tomllib.loads(block("toml")[0])
    programs.mkdir()
    write_program(programs / "on-checkpoint.sh", on_checkpoint.replace("% 5000", "% 1"))
    write_program(programs / "sbatch", f'#!/bin/bash\nshift\necho "$@" >>{submitted}\n')
    settings["notify_command"] = str(programs / os.path.basename(settings["notify_command"]))
    env = {"PATH": f"{programs}:{PERDURE.parent}:{os.environ['PATH']}"}
    options = {"save": save, "save_interval": 10**5, "most_recent_k": 1, "nodes": ("n0", "n1")}
    job = launch(HEAD + STEPS, nproc=1, env=env, **options, **settings)

    def submissions():
        return [line.split() for line in submitted.read_text().splitlines()] if submitted.exists() else []

    def save_and_await_the_call():
        count = len(submissions())
        assert perdure(job, "checkpoint", "--run-dir", job.run_dir)[0] == 0
        job.wait_for(lambda: len(submissions()) > count, "the next submission")

    job.wait_event("step")
    job.wait_running()
    for _ in range(2):
        save_and_await_the_call()
    kill_controller(job)
    replace_controller(job)
    save_and_await_the_call()
    assert perdure(job, "checkpoints", "unkeep", submissions()[0][1], job.run_dir)[0] == 0
    save_and_await_the_call()
    assert job.finish() == 0, job.output()

    committed = [line["step"] for line in job.log("checkpoint")]
    assert len(committed) == 5
    assert submissions() == [["evaluate.sbatch", str(step), f"{save}/iter_{step:07d}"] for step in committed]
    assert steps_in(save) == committed[1:]
