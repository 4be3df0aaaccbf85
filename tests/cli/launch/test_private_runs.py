"""A volume that ignores modes gets neither a job's run directory nor a key that is in use."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from perdure.checkpoint_io.format.directory_key import NoKey, add_keys, make_key, path_of, read_keys
from perdure.cli.checkpoints.checkpoints_command import is_checkpoint_directory
from perdure.cli.launch import private_runs

from ...faults.harness import PERDURE
from ...nemesis.waiting import wait_until
from ...slurm.harness import SlurmJob, slurm


@pytest.fixture
def volume(request, tmp_path, monkeypatch):
    if os.geteuid() != 0 or not shutil.which("bindfs"):
        pytest.skip("needs root and bindfs")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    place = tmp_path / "volume"
    files = tmp_path / "files"
    place.mkdir()
    files.mkdir()
    option = getattr(request, "param", "--perms=a+rwX")
    with subprocess.Popen(["bindfs", "-f", option, "--chmod-ignore", files, place]) as server:
        try:
            wait_until(place.is_mount, "the mount")
            yield place
        finally:
            subprocess.run(["umount", "-l", place], check=False)
            server.kill()


@pytest.mark.fault
def test_commands_and_a_relaunch_find_the_moved_job(volume, tmp_path):
    def perdure(*words):
        done = subprocess.run([PERDURE, *words], cwd=volume, capture_output=True, text=True, timeout=100, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    command = [PERDURE, "run", "--job=llama", "--", "sh", "-c", "touch began; exec sleep 300"]
    with subprocess.Popen(command, cwd=volume) as job:
        try:
            wait_until((volume / "began").exists, "the rank")
            (keys,) = tmp_path.rglob("keys.json")
            assert keys.is_relative_to(tmp_path / "state")
            assert "llama" in perdure("status")
            perdure("stop", "llama")
            job.wait(100)
        finally:
            job.kill()
    assert perdure("run", "--job=llama", "--", "true").count("cannot keep files private") == 1
    assert (keys.parent / "attempt-1").exists()
    assert "llama" in perdure("inspect", "perdure-runs/llama")
    assert "llama" in perdure("jobs", "perdure-runs", "perdure-runs/llama")
    assert not is_checkpoint_directory(str(volume / "perdure-runs/llama"))
    assert os.listdir(volume) == ["began"]


@pytest.mark.parametrize("volume", ["--perms=a+rwX", "--perms=a+rX", "--force-user=nobody"], indirect=True)
def test_no_secret_reaches_the_volume(volume, tmp_path):
    assert private_runs.move_if_exposed(volume / "runs/job").is_relative_to(tmp_path / "state")
    key = make_key(volume)
    assert read_keys(volume) == (key,)
    with pytest.raises(NoKey):
        add_keys(volume, [bytes(32)])
    stored = path_of(volume).read_text()
    assert key.hex() not in stored
    assert bytes(32).hex() not in stored


def test_a_root_that_others_can_enter_is_passed_over(volume, tmp_path, monkeypatch):
    monkeypatch.setattr(private_runs, "_roots", lambda: (volume / "home", tmp_path / "second"))
    assert private_runs.move_if_exposed(volume / "job").is_relative_to(tmp_path / "second")
    assert private_runs.move_if_exposed(tmp_path / "job") is None


def test_only_the_oldest_ended_jobs_are_deleted(volume, monkeypatch):
    monkeypatch.setattr(private_runs, "RUNS_KEPT", 1)
    parent = private_runs.move_if_exposed(volume / "relaunched").parent
    for name in ("relaunched/verdict.json", "killed/journal", "old/verdict.json", "new/verdict.json", "live/journal"):
        path = Path(parent, name)
        path.parent.mkdir(parents=True)
        path.touch()
        if path.parent.name not in ("new", "live"):
            os.utime(path, (0, 0))
            os.utime(path.parent, (0, 0))
    private_runs.move_if_exposed(volume / "relaunched")
    assert sorted(os.listdir(parent)) == ["live", "new", "relaunched"]


@pytest.mark.slurm
def test_the_controller_of_the_batch_script_follows_the_move(volume, tmp_path):
    job = SlurmJob(tmp_path)
    job.run_dir = volume / "run"
    try:
        job.submit(options=("--nodes=1",), ranks=1, respawn="false")
        job.wait_round(0, size=1)
        slurm("scancel", "--signal=TERM", f"{job.id}.0")  # only the tasks, as in a preemption
        assert job.wait_end() == ("FAILED", "143:0"), job.describe()
    finally:
        job.clean_up()
    assert "restarting it" not in job.output.read_text()
    assert sorted(os.listdir(job.run_dir)) == ["started", "verdict.json"]
