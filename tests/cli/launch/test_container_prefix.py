"""What a job says if its container lacks Slurm's variables or commands. Apptainer and /proc are simulated."""

import os
import re
import shlex

import pytest

from perdure.cli.launch import container_prefix, run_command
from perdure.cli.launch.launch_liveness import LaunchLiveness
from perdure.cli.main import main
from perdure.protocol.exit_codes import ExitCode

from ...mentions import Mentions

IMAGE = {"APPTAINER_CONTAINER": "/my images/nemo.sif", "SINGULARITY_CONTAINER": "/my images/nemo.sif"}
BATCH_JOB = {"SLURM_JOB_ID": "7", "ENVIRONMENT": "BATCH"}
STEP = "0::/system.slice/slurmstepd.scope/job_7/step_0/user/task_0"
WORKSTATION = "0::/user.slice/user-1000.slice/session-1.scope"


@pytest.fixture
def perdure(tmp_path, monkeypatch, capsys):
    """Return a function that returns a command's code and stderr. It finds no scontrol, and starts no agent."""
    monkeypatch.setattr(os, "environ", {"PATH": str(tmp_path)})
    monkeypatch.setattr(run_command, "run_agent", lambda options: 0)
    monkeypatch.setattr(run_command.early_signals, "hold", list)
    monkeypatch.setattr(LaunchLiveness, "keep_beating", lambda *arguments: None)  # its thread would outlive the test
    monkeypatch.setattr(container_prefix, "PROC", tmp_path / "proc")
    monkeypatch.chdir(tmp_path)

    def run(line, environ, cgroup=WORKSTATION, ancestor="sshd"):
        for pid, command, parent in (("self", "perdure", 9), ("9", "Apptainer runtime parent", 8), ("8", ancestor, 0)):
            folder = tmp_path / "proc" / pid
            folder.mkdir(parents=True, exist_ok=True)
            (folder / "cmdline").write_text(command)
            (folder / "stat").write_text(f"1 (a) b) S {parent} 1")
            (folder / "cgroup").write_text(cgroup)
        os.environ.update(environ)
        return main(shlex.split(line)), capsys.readouterr().err

    return run


@pytest.mark.parametrize(
    ("environ", "words"),
    [
        (IMAGE, ["apptainer", "exec", "--nv", "/my images/nemo.sif"]),
        (
            {"SINGULARITY_CONTAINER": "/a.sif", "SINGULARITY_BIND": "/x,/y"},
            ["singularity", "exec", "--nv", "--bind", "/x,/y", "/a.sif"],
        ),
    ],
)
def test_a_script_from_a_container_comes_with_the_exact_prefix(perdure, environ, words):
    _, said = perdure("slurm train.py", environ)
    (option,) = re.findall(r"add (--prefix .*), with any --env", said)
    assert shlex.split(shlex.split(option)[1]) == words
    assert "login node" not in said
    for given in (option, "--srun mpi=none"):
        assert "--prefix" not in perdure(f"slurm {given} train.py", environ)[1]


@pytest.mark.parametrize(
    ("prefix", "warns"),
    [("apptainer exec --cleanenv i", True), ("env A=1 /bin/singularity exec -C i", True), ("podman run -e A i", False)],
)
def test_a_prefix_that_cleans_the_environment_is_reported(perdure, prefix, warns):
    code, said = perdure(f"slurm --prefix '{prefix}' train.py", {})
    assert (code, "removes Slurm's variables" in said) == (0, warns)


def test_a_generated_scripts_task_does_not_train_without_its_variables(perdure):
    assert perdure("run --require-dir . -- /bin/true", {}) == (ExitCode.USAGE, Mentions("--cleanenv"))
    assert perdure("run --require-dir . -- /bin/true", BATCH_JOB) == (0, Mentions("settings", "PERDURE_*"))


@pytest.mark.parametrize(
    "evidence",
    [{"cgroup": STEP}, {"cgroup": "4:freezer:/slurm/uid_1/job_7/step_batch"}, {"ancestor": "slurmstepd: [7.0]"}],
)
def test_a_task_of_slurm_names_its_lost_variables(perdure, evidence):
    assert perdure("run -- /bin/true", IMAGE, **evidence) == (0, Mentions("trains alone", "--cleanenv"))
    code, said = perdure("run --active-world-size 16 -- /bin/true", IMAGE, **evidence)
    assert (code, said) == (ExitCode.USAGE, Mentions("--cleanenv"))
    assert "lower" not in said


@pytest.mark.parametrize(
    ("environ", "evidence"),
    [
        (IMAGE, {}),
        (IMAGE, {"cgroup": STEP.replace("step_0", "step_extern"), "ancestor": "slurmstepd: [7.extern]"}),  # ssh
        (IMAGE | {"SLURMD_NODENAME": "n0"}, {"cgroup": STEP}),  # a rehearsal
        ({}, {"cgroup": STEP}),
    ],
)
def test_other_jobs_without_slurms_variables_are_left_alone(perdure, environ, evidence):
    assert perdure("run -- /bin/true", environ, **evidence) == (0, "")
    assert "lower active_world_size" in perdure("run --active-world-size 16 -- /bin/true", environ, **evidence)[1]


@pytest.mark.parametrize(
    ("options", "environ", "has_scontrol", "warns"),
    [
        ("", IMAGE | BATCH_JOB, False, True),
        ("", IMAGE | BATCH_JOB, True, False),
        ("--require-dir .", IMAGE | BATCH_JOB, False, False),  # a generated script
        ("", BATCH_JOB, False, False),  # pyxis
        ("", IMAGE | {"SLURM_JOB_ID": "7"}, False, False),  # salloc
    ],
)
def test_a_script_that_may_requeue_from_the_image_is_warned(perdure, tmp_path, options, environ, has_scontrol, warns):
    if has_scontrol:
        (tmp_path / "scontrol").touch(0o755)
    code, said = perdure(f"run {options} -- /bin/true", environ)
    assert (code, "`perdure requeue` on the host" in said, "--prefix" in said) == (0, warns, warns)


@pytest.mark.parametrize(
    ("option", "code", "is_said"), [("--exit-code 75", 75, True), ("", 127, True), ("--exit-code 93", 93, False)]
)
def test_a_requeue_without_scontrol_says_where_it_must_run(perdure, option, code, is_said):
    said = Mentions("cannot requeue", "on the host", "--prefix") if is_said else ""
    assert perdure(f"requeue {option}", BATCH_JOB) == (code, said)
