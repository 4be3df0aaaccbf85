"""A job that a release stopped halfway shows the same history, and continues to that release's final weights."""

import json
import os
import shutil
import sys
import tarfile
from pathlib import Path

import pytest

from perdure.cli.main import main

from ..faults.harness import PERDURE
from ..mentions import Mentions
from ..warm import run_warm
from .comparing import differences

UNDISTURBED = {
    "job-3a87bab": ("rank 0 ends with 3590326b02444254", "rank 1 ends with 650333fa19968bcd"),
    "job-056f9a7": ("rank 0 ends with 59813975c8137011", "rank 1 ends with cef6d65b148111c2"),
    "job-c926813d": ("rank 0 ends with ece16da21aa48726", "rank 1 ends with c330bb2338f614f1"),
    "job-b7e95cd0": ("rank 0 ends with 11cf47f7aa2bcb14", "rank 1 ends with e66d8b80597b0dcd"),
    "job-3eb456e3": ("rank 0 ends with 393badc4137dccba", "rank 1 ends with b0c1361f7512f59f"),
}
"""What the script of each sample prints in a run without a stop."""
NEWEST_STEP = dict.fromkeys(UNDISTURBED, 13) | {"job-b7e95cd0": 22, "job-3eb456e3": 26}
ARGUMENTS = {"job-c926813d": ("--fold", "0")}
SIGNING_KEY = "00112233445566778899aabbccddeeff" * 2
"""The made-up key with which the samples after job-3a87bab have signed objects of their scripts' own classes."""
FORKING = ("job-c926813d", "job-b7e95cd0")
"""Their scripts have loaders with workers but no `__main__` guard, so they need the start method of Python 3.11."""
USE_FORK = "import multiprocessing; multiprocessing.set_start_method('fork', force=True)"
VARYING = (".time", ".since_progress_s", ".age_s", ".action", ".folders.0", ".folders.1")


@pytest.fixture(params=UNDISTURBED)
def sample(request):
    return Path(__file__).parent / request.param


@pytest.fixture
def archive_name():
    return "stored.tar.xz"


@pytest.fixture
def job(sample, archive_name, tmp_path, monkeypatch):
    """Unpack the sample into the working directory."""
    with tarfile.open(sample / archive_name) as archive:
        archive.extractall(tmp_path, filter="data")
    for name in ("train.py", "perdure.toml"):
        shutil.copy(sample / name, tmp_path)
    (tmp_path / "run").chmod(0o700)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def documents(text):
    try:
        return [json.loads(text)]
    except json.JSONDecodeError:
        return [json.loads(line) for line in text.splitlines()]


each_command = pytest.mark.parametrize(
    ("command", "printed"),
    [
        (["inspect", "run"], "inspect.jsonl"),
        (["status", "run"], "status.json"),
        (["checkpoints"], "checkpoints.json"),
        (["checkpoints", "verify"], "verify.json"),
    ],
)


def assert_prints(command, printed_file, status_file, capsys, monkeypatch, *, code=0, varying=VARYING):
    status = json.loads(status_file.read_text())
    if status["health"] == "unresponsive":  # only its age shows that the controller on another machine is dead
        monkeypatch.setattr("time.time", lambda: status["time"] + 3600)
        varying += (".reasons.0",)
    elif status["phase"] != "ended":  # the release printed this before the controller's silence was noticeable
        monkeypatch.setattr("time.time", lambda: status["time"])
    assert main([*command, "--json"]) == (status["severity"] if "status" in command else code)
    changed = differences(documents(printed_file.read_text()), documents(capsys.readouterr().out))
    assert [path for path, old, new in changed if not path.endswith(varying) and new != pytest.approx(old)] == []


@each_command
def test_the_commands_print_what_the_release_printed(sample, job, capsys, monkeypatch, command, printed):
    assert_prints(command, sample / printed, sample / "status.json", capsys, monkeypatch)


def run_job(sample, job, *arguments, flags=()):
    """Run the job, which must succeed, and return its output."""
    command = [PERDURE, "run", "--job=sample", "--run-dir=run", "--nproc=2", *flags, "--", sys.executable, "train.py"]
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
    if sample.name != "job-3a87bab":
        env["PERDURE_SIGNING_KEY"] = SIGNING_KEY
    if sample.name == "job-b7e95cd0":
        env["SLURM_RESTART_COUNT"] = "1"  # the killed attempt would continue in its original directories
    if sample.name == "job-3eb456e3":
        env["TORCHDYNAMO_DISABLE"] = "1"  # the compilation takes long, and changes no bit
    if sample.name in FORKING:
        site = job / "site"
        site.mkdir(exist_ok=True)
        (site / "sitecustomize.py").write_text(USE_FORK)
        env["PYTHONPATH"] = os.pathsep.join(filter(None, (str(site), env.get("PYTHONPATH"))))
    done = run_warm([*command, *arguments], cwd=job, env=env | {"PERDURE_NODE": "node0", "GLOO_SOCKET_IFNAME": "lo"})
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    return output


def continue_job(sample, job, *arguments, flags=()):
    """Run the job to its end, check its result, and return its output."""
    output = run_job(sample, job, *arguments, flags=flags)
    assert all(line in output for line in UNDISTURBED[sample.name]), output
    return output


@pytest.mark.fault
@pytest.mark.parametrize("tier", ["local", "durable"])
def test_the_job_continues_from_either_tier(sample, job, tier):
    if tier == "durable":
        shutil.rmtree(job / "local")
    output = continue_job(sample, job, *ARGUMENTS.get(sample.name, ()))
    step = NEWEST_STEP[sample.name]
    assert f"resumes from step {step}" in output
    assert (f"step {step} (local tier)" in output) == (tier == "local")
    if sample.name == "job-3eb456e3":  # rank 1 had died, so this needs the records that its writer has stored
        assert f"the resume from step {step} is verified" in output


@pytest.mark.fault
@pytest.mark.parametrize(("sample", "archive_name"), [("job-3eb456e3", "final-copy.tar.xz")], indirect=["sample"])
def test_the_job_continues_from_its_final_copy(sample, job):
    assert "the resume from step 25 is verified" in continue_job(sample, job)


@pytest.mark.fault
@pytest.mark.parametrize("sample", ["job-c926813d"], indirect=True)
def test_a_resume_is_compared_with_the_stored_steps_and_arguments(sample, job):
    shutil.rmtree(job / "local")
    shutil.rmtree(job / "checkpoints/iter_0000013")
    output = continue_job(sample, job, "--fold", "00")  # another spelling of the same fold
    assert "the resume from step 10 is verified" in output
    assert any("changed" in line and "--fold" in line for line in output.splitlines()), output


@pytest.mark.fault
@pytest.mark.parametrize("sample", ["job-b7e95cd0"], indirect=True)
def test_a_diverged_training_keeps_its_last_good_checkpoint(sample, job):
    run_job(sample, job, flags=["--exit-interval=27"])  # the loss is finite again in step 28
    remarks = json.loads((job / "run/verdict.json").read_text())["remarks"]
    assert remarks["diverged"] == Mentions("step 7", "step 5")
    assert "resumes from step 5" in continue_job(sample, job, flags=["--ckpt-step=5"])
