"""Jobs whose perdure is only in their containers. Mount namespaces stand in for pyxis; see `pyxis/enter`."""

import os
import subprocess

import pytest

from perdure.protocol.exit_codes import ExitCode

from ..mentions import Mentions
from .harness import TRAINER, WITHIN_S, SlurmJob, node_daemon, until
from .readme import guide_block, submitted_in_container, user_environment, with_pyxis

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mount namespaces need root")


@pytest.fixture
def env():
    if node_daemon("n0") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    return user_environment()


def test_the_guides_job_is_requeued_on_a_host_without_perdure(env, tmp_path):
    job = SlurmJob(tmp_path / "job")
    job.folder.mkdir()
    (job.folder / "train.py").write_text(TRAINER.read_text())
    with submitted_in_container(job, env, nodes=1, nproc=1, arguments=[str(job.folder)]):
        job.wait_round(0, size=1)
        (warning,) = until(lambda: job.log("allocation"), job.describe)
        assert job.id in run_in_the_operators_shell(job, env, "perdure status $JOB")
        job.let_rank_exit(0, ExitCode.REQUEUE)
        job.wait_round(0, size=1, attempt=2)
        assert job.finish() == ("COMPLETED", "0:0"), job.describe()
    assert warning["text"] == Mentions("scontrol", "drains")
    assert "the container" not in job.notes + job.output.read_text()


def run_in_the_operators_shell(job, env, command):
    env = with_pyxis(env, job.folder.with_name("image")) | {"JOB": job.id}
    shell = guide_block("--jobid=$JOB --overlap").replace(" --pty", "")
    options = {"env": env, "cwd": job.folder, "capture_output": True, "text": True, "timeout": WITHIN_S}
    done = subprocess.run(["bash", "-c", shell], input=command, **options)
    assert done.returncode == 0, done.stderr
    return done.stdout


def run_in_containers(env, tmp_path, options, *arguments):
    command = ["srun", *options, f"--container-image={tmp_path / 'image'}", "perdure", "run", *arguments]
    command += "--network-interface=lo", "--", "true"
    env = with_pyxis(env, tmp_path / "image")
    return subprocess.run(command, env=env, cwd=tmp_path, capture_output=True, text=True, timeout=WITHIN_S)


@pytest.mark.parametrize("arguments", [[], ["--run-dir=/tmp/run"]], ids=["default", "tmp"])
def test_nodes_with_run_directories_of_their_own_are_refused(env, tmp_path, arguments):
    done = run_in_containers(env, tmp_path, ["--nodes=2", "--container-writable"], *arguments)
    assert done.returncode == ExitCode.USAGE, done.stderr
    assert done.stderr.count("--container-workdir") == 2


def test_a_run_directory_on_the_read_only_root_is_refused(env, tmp_path):
    done = run_in_containers(env, tmp_path, ["--nodes=1"])
    assert done.returncode == ExitCode.USAGE, done.stderr
    assert "/workspace/perdure-runs" in done.stderr
    assert "Read-only file system" in done.stderr


def test_the_advised_option_lets_the_nodes_meet(env, tmp_path):
    options = "--nodes=2", f"--container-mounts={tmp_path}:/shared", "--container-workdir=/shared"
    done = run_in_containers(env, tmp_path, options, "--min-world-size=2")
    assert done.returncode == 0, done.stderr
    assert "the container" not in done.stderr


def test_a_job_of_one_node_trains_with_one_warning(env, tmp_path):
    done = run_in_containers(env, tmp_path, ["--nodes=1", "--ntasks=2", "--container-writable"])
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("log will vanish") == 1
