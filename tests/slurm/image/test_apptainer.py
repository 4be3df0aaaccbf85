"""A user without root follows docs/bridge.md under real Apptainer, in the image of install.sh."""

import json
import re

import pytest

from ...stubcuda.machine import unavailable_reason
from ..harness import OVER, SlurmJob, node_daemon, slurm, until
from ..readme import GUIDE, guide_block, readme_command
from .user import ACCOUNT, BUILT, RECIPE, logged_in

pytestmark = [pytest.mark.slurm, pytest.mark.stub, pytest.mark.timeout(3600)]

WITHIN_S = 1800
"""Three nodes import Bridge at once, beside other tests."""
SET_PREFIX, INSTALL = guide_block("IN_IMAGE=").splitlines()
STEPS = 24
TRAINING = [*RECIPE.split(), f"train.train_iters={STEPS}"]


@pytest.fixture
def image_user():
    """The user, who has built the wheel. CI builds the image only if a selected test uses this fixture."""
    if reason := unavailable_reason():
        pytest.skip(reason)
    if not (BUILT / "installed").exists():
        pytest.skip("the image is not built; run tests/slurm/image/install.sh")
    if node_daemon("n0") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    with logged_in() as user:
        if user.run(["test", "-x", BUILT]).returncode != 0:
            pytest.skip(f"user {ACCOUNT} cannot run this installation")
        shell(user, f"cd perdure && apptainer exec $IMAGE {guide_block('pip wheel')} cp dist/*.whl ..")
        yield user


def shell(user, command, typed=""):
    """Return the output of a command on the login node. If the command opens a shell, that shell runs `typed`."""
    script = f"{SET_PREFIX}\n{command}"
    done = user.run(["bash", "-eo", "pipefail", "-c", script], input=typed, capture_output=True, timeout=WITHIN_S)
    assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-8000:]
    return done.stdout


def operate(user, job, command):
    return shell(user, f"export JOB={job.id}\n$IN_IMAGE bash", typed=command)


def on_a_gpu_node(user, command):
    opening = guide_block("--pty $IN_IMAGE bash").replace("gpus-per-node=8", "gpus-per-node=2")
    return shell(user, opening.replace(" --pty", ""), typed=command)


def versions(user):
    packages = json.loads(shell(user, "$IN_IMAGE python -m pip list --format=json"))
    return {package["name"].lower(): package["version"] for package in packages}


def reports(directory, word):
    lines = (directory / "reports.jsonl").read_text().splitlines()
    return [report for report in map(json.loads, lines) if report["word"] == word]


def final_weights(directory):
    """Bridge also calls `on_train_end` when it stops early."""
    return {each["rank"]: each["weights"] for each in reports(directory, "end") if each["step"] == STEPS}


def await_hold(job, step):
    def is_held():
        assert job.slurm_state()["JobState"] not in OVER, job.describe()
        return (job.folder / f"hold:0:{step}").exists()

    until(is_held, job.describe, WITHIN_S)


def reach_time_limit(job, *, held_before):
    """Shorten the job so that Slurm soon signals its end. The next attempt gets the guide's limit again."""
    hours, minutes, _ = map(int, job.slurm_state()["RunTime"].split(":"))
    slurm("scontrol", "update", f"JobId={job.id}", f"TimeLimit={60 * hours + minutes + 2}")
    until(lambda: job.log("stop_step"), job.describe)
    (job.folder / f"release:{held_before}").touch()
    until(lambda: job.slurm_state()["Restarts"] == "1", job.describe)
    until(lambda: job.slurm_state()["JobState"] != "COMPLETING", job.describe)
    slurm("scontrol", "update", f"JobId={job.id}", "TimeLimit=4:00:00")


def test_the_installation_changes_no_version(image_user):
    before = versions(image_user)
    shell(image_user, INSTALL)
    after = versions(image_user)
    assert before["pyzmq"] == "25.1.2"
    assert before.items() <= after.items()
    assert after.keys() - before.keys() == {"perdure", "msgspec", "outcome", "sortedcontainers", "trio"}


def test_the_guides_job_goes_through_a_kill_and_a_time_limit(image_user):
    user = image_user
    user.environment["PERDURE_SOFT_TIMEOUT"] = "10m"  # a rank waits while the test acts
    shell(user, INSTALL)
    shell(user, "! command -v perdure && ! $IN_IMAGE sh -c 'command -v scontrol'")
    arguments = [*TRAINING[1:], "--event=hold:0:8", "--event=hold:0:16"]
    submit = readme_command("--prefix", nodes=2, nproc=1, arguments=arguments, page=GUIDE)
    job = SlurmJob(user.home)
    job.id = shell(user, submit.replace("train.py", TRAINING[0])).split()[-1]
    job.run_dir = user.home / "perdure-runs" / job.id
    job.output = user.home / job.slurm_state()["StdOut"]
    try:
        await_hold(job, 8)
        assert job.id in operate(user, job, "perdure status $JOB")
        operate(user, job, guide_block("perdure chaos"))
        await_hold(job, 16)
        reach_time_limit(job, held_before=16)
        until(lambda: job.slurm_state()["JobState"] in OVER, job.describe, WITHIN_S)
        assert job.wait_end() == ("COMPLETED", "0:0"), job.describe()
        assert job.slurm_state()["Restarts"] == "1"
    finally:
        job.clean_up()
    assert "killed by SIGKILL" in operate(user, job, guide_block("perdure inspect"))
    assert reports(user.home, "begin")[-1]["step"] >= 16, "the time limit has lost a step"

    torchrun = "python -m torch.distributed.run --standalone --nproc-per-node=2"
    shell(user, f"mkdir plain && cd plain && $IN_IMAGE {torchrun} {' '.join(TRAINING)}")
    assert final_weights(user.home).keys() == {0, 1}
    assert final_weights(user.home) == final_weights(user.home / "plain")


@pytest.mark.release
def test_the_self_test_passes(image_user):
    shell(image_user, INSTALL)
    on_a_gpu_node(image_user, guide_block("perdure selftest"))


@pytest.mark.release
def test_the_rehearsal_has_no_doubt_about_megatron(image_user):
    shell(image_user, INSTALL)
    report = on_a_gpu_node(image_user, guide_block("perdure rehearse"))
    assert re.search(r"^exact\b", report, re.MULTILINE), report
    assert not re.search(r"^ +not \w+ .*(model|global_state|/megatron/)", report, re.MULTILINE), report
