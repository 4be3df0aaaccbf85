"""An agent restarts its controller again and again, or after the run directory has lost or changed files."""

import json
import os
import shutil
import signal

import pytest

from perdure.protocol.run_files.verdict import AFTER_JOINING, RESTARTED, JobEnd

from ...suites import in_release
from ...warm import run_warm
from ..cluster import freeze, same_processes, wait_phase
from ..harness import KITS, PERDURE
from ..processes import kill_all_with

pytestmark = pytest.mark.fault


def running(launch, **options):
    job = launch(nproc=1, **options)
    job.wait_round(0)
    wait_phase(job, "running")
    return job


def test_a_job_survives_truncated_files_and_many_kills(launch):
    job = running(launch, controller_timeout=120)
    job.wait_for((job.run_dir / "retries.json").exists, "retries.json")
    files = {job.run_dir / name: b"" for name in ("keys.json", "endpoint.json", "identity.json", "retries.json")}
    for path in files:
        files[path] = path.read_bytes()
        os.truncate(path, 0)
    job.wait_for(lambda: all(path.stat().st_size for path in files), "the restored files")
    assert all(json.loads(path.read_bytes()).keys() == json.loads(old).keys() for path, old in files.items())
    for incarnation in range(2, 8):
        os.kill(job.controller_pid(), signal.SIGKILL)
        job.wait_log("controller_back", f"incarnation {incarnation} ")
    same_processes(job.wait_round(0), job)
    assert job.finish() == 0
    job.assert_rounds(1)

    # A controller that is restarted after its predecessor has written the exit status starts no new attempt.
    job.env[RESTARTED] = AFTER_JOINING
    job.start_controller()
    assert job.wait_end() == 0
    assert not (job.run_dir / "attempt-1").exists()


def corrupt_journal(run_dir):
    with open(run_dir / "journal", "r+b") as file:
        file.seek(200)
        file.write(b"corrupt!")


@pytest.mark.parametrize(
    ("harm", "reason"), [(shutil.rmtree, "the journal lacks"), in_release(corrupt_journal, "is damaged")]
)
def test_a_journal_that_is_lost_with_its_controller_requests_a_requeue(launch, harm, reason):
    job = running(launch, num_job_retries_on_failure=1)
    freeze(controller := job.controller_pid())
    harm(job.run_dir)
    os.kill(controller, signal.SIGKILL)
    assert job.wait_end() == 75
    assert JobEnd.read(job.run_dir / "verdict.json").code == 75
    assert reason in job.reason()


def test_a_killed_job_without_an_id_starts_again_in_its_run_directory(launch, tmp_path):
    options = {"env": {"PERDURE_JOB": ""}, "run_dir": tmp_path / "run"}
    first = running(launch, **options)
    assert launch(nproc=1, **options).wait_end() == 78, "the first job is still running"
    freeze(first.controller_pid())
    freeze(first.agents["n0"].pid)
    kill_all_with(first.mark)
    first.wait_end()
    second = running(launch, **options)
    assert "left attempt 1 unfinished" in second.log("journal")[0]["text"]
    assert second.finish() == 0
    assert second.endpoint()["attempt"] == 2


def test_a_wrong_interface_leaves_no_unfinished_attempt(tmp_path):
    command = [PERDURE, "controller", "--job", "j", "--run-dir", tmp_path, "--network-interface", "missing0"]
    assert run_warm(command, torch=False).returncode == 78
    assert "missing0" in JobEnd.read(tmp_path / "verdict.json").reason


CLOCKS = """
import os, sys, time

if "controller" in sys.orig_argv:
    import trio

    wall, sleep = time.time, trio.sleep
    if not os.environ["_PERDURE_CONTROLLER_RESTARTED"]:
        time.time = lambda: wall() + 86_400
    else:
        trio.sleep = lambda seconds: sleep(seconds / 60 if seconds > 5 else seconds)
"""


@pytest.mark.cold
@pytest.mark.release
def test_a_clock_that_was_ahead_does_not_disable_the_time_limit(launch, tmp_path):
    """The first controller's clock is a day ahead. For its successor, a minute of sleep takes a second."""
    (tmp_path / "sitecustomize.py").write_text(CLOCKS)
    source = """
    @perdure.resilient
    def train(round):
        emit("entered", round)
        for step in range(1, 1 << 30):
            time.sleep(0.05)
            round.ping(step)
            if round.should_stop(step):
                break
    train()
    """
    env = {"PYTHONPATH": f"{KITS}{os.pathsep}{tmp_path}"}
    job = running(launch, source=source, env=env, exit_duration_in_mins=3, preload="off")
    os.kill(job.controller_pid(), signal.SIGKILL)
    assert job.wait_end() == 0
    assert job.reason().startswith("stopped after step ")
    assert "exit_duration_in_mins" in job.reason()
