"""A Bridge job on Slurm trains as it was started, while its owner keeps working in its checkout."""

import json
import shutil
import subprocess

import pytest

from ...slurm.harness import heal, slurm, until
from .conftest import HERE
from .jobs import reports
from .slurm_jobs import WITHIN_S, job_in, lose_node, node_of, run_as_it_is, wheel_environment

pytestmark = [pytest.mark.slurm, pytest.mark.timed, pytest.mark.stub, pytest.mark.release]

BATCH_SCRIPT = r"""#!/bin/bash
#SBATCH --nodes=3 --ntasks-per-node=1 --no-kill --requeue --open-mode=append
srun --no-kill --kill-on-bad-exit=0 \
    perdure run --nproc 1 --active-world-size 2 --standby-interval 1 \
    --run-dir run --network-interface lo train.py "$1" || perdure requeue --run-dir run --exit-code $?
"""
EVENTS = ["hold:1:3", "kill:1:4", "hold:0:7", "hold:1:7", "hold:0:10", "hold:0:14"]
EDITED_FILES = ("train.py", "scaling.py", "options.yaml")


def git(job, *arguments):
    slurm("git", "-C", str(job.folder), "-c", "user.name=owner", "-c", "user.email=owner@example.com", *arguments)


def write_files(job, scale, factor, dropout):
    script = (HERE / "train_edited_on_slurm.py").read_text()
    (job.folder / "train.py").write_text(script.replace("SCALE = 1.0", f"SCALE = {scale}"))
    (job.folder / "scaling.py").write_text(f"FACTOR = {factor}\n")
    (job.folder / "options.yaml").write_text(f"model:\n  hidden_dropout: {dropout}\n")


def checkout(folder):
    """Return a job in a checkout whose branch `next` has another script, module and YAML file."""
    job = job_in(folder, "train_edited_on_slurm.py")
    shutil.copy(HERE / "train_on_slurm.py", folder / "recipe.py")
    git(job, "init", "-q", "-b", "next")
    write_files(job, 3.0, 7.0, 0.3)
    git(job, "add", *EDITED_FILES)
    git(job, "commit", "-q", "-m", "The next experiment")
    git(job, "checkout", "-q", "-b", "main")
    write_files(job, 1.0, 1.0, 0.1)
    git(job, "commit", "-q", "-a", "-m", "The first experiment")
    return job


def compared_weights(job):
    return {each["rank"]: each["weights"] for each in reports(job, "compared")}


def values(job):
    return [each["values"] for each in reports(job, "values")]


def test_edits_change_nothing_until_a_reload(gpus, temporary, tmp_path):
    env = wheel_environment(gpus, temporary, tmp_path)
    job = checkout(tmp_path / "job")
    (job.folder / "job.sbatch").write_text(BATCH_SCRIPT)
    command = "sbatch", "--parsable", f"--output={job.output}", "job.sbatch", json.dumps(EVENTS)
    job_env = env | {"IN_PROCESS": "1"}
    job.id = subprocess.check_output(command, cwd=job.folder, env=job_env, text=True, timeout=WITHIN_S).strip()
    lost = []
    try:
        node_of(job, "hold:1:3")
        write_files(job, 2.0, 5.0, 0.2)
        (job.folder / "continue:3").touch()

        node_of(job, "hold:1:7")
        git(job, "checkout", "-q", "--force", "next")
        lose_node(job, lost, step=7)
        (job.folder / "continue:7").touch()

        node_of(job, "hold:0:10")
        assert [line["kind"] for line in job.log("recovered")] == ["signal", "node_lost"], job.describe()
        assert len({each["pid"] for each in reports(job, "values")}) == 4, "each restart keeps one process"
        slurm("scontrol", "requeue", job.id)
        until(lambda: job.log("stopping"), job.describe)
        (job.folder / "continue:10").touch()

        until(lambda: (job.folder / "hold:0:14").exists(), job.describe, WITHIN_S)
        assert job.slurm_state()["Restarts"] == "1"
        assert values(job) == [[1.0, 1.0, 0.1]] * 8, job.describe()
        assert "model.hidden_dropout = 0.3 instead of 0.1" in job.output.read_text()

        reload = str(tmp_path / "venv/bin/perdure"), "reload", "--run-dir", str(job.run_dir)
        with subprocess.Popen(reload) as process:
            try:
                until(lambda: job.log("stop_step"), job.describe)
            finally:
                (job.folder / "continue:14").touch()
            assert process.wait(WITHIN_S) == 0, job.describe()
        until(lambda: reports(job, "end"), job.describe, WITHIN_S)
        assert job.wait_end() == ("COMPLETED", "0:0"), job.describe()
    finally:
        job.clean_up()
        heal(lost)
    assert values(job)[8:] == [[3.0, 7.0, 0.3]] * 2
    undisturbed = run_as_it_is(checkout(tmp_path / "plain"), env)
    assert len(compared_weights(job)) == 2
    assert compared_weights(job) == compared_weights(undisturbed)
