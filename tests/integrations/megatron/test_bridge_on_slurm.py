"""perdure's main job: the current Bridge under one `srun` line, with perdure installed from a wheel."""

import json
import os
import shutil
import signal
import subprocess
from contextlib import contextmanager

import pytest

from ...slurm.harness import ROOT, SlurmJob, heal, kill_node, node_daemon, slurm, until
from .conftest import HERE, PYTHON
from .jobs import options, resumed_from, tracked_step, weights

pytestmark = [pytest.mark.slurm, pytest.mark.timed]

LINE = """
    srun --nodes=3 --ntasks-per-node=1 --no-kill --kill-on-bad-exit=0
    perdure run --nproc 1 --active-world-size 2 --run-dir run --network-interface lo -- python train.py
"""
WITHIN_S = 600


def install_wheel(directory):
    """Create a virtual environment with Bridge and a wheel of perdure, and return its directory of programs."""
    source, venv = directory / "source", directory / "venv"
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*", "build", "tests", "__pycache__", "*.egg-info"))
    offline = "-q", "--no-deps", "--no-index", "--no-cache-dir", "--disable-pip-version-check"
    slurm(str(PYTHON), "-m", "pip", "wheel", *offline, "--no-build-isolation", "-w", str(directory), str(source))
    shutil.rmtree(source)
    slurm(str(PYTHON), "-m", "venv", "--without-pip", "--system-site-packages", str(venv))
    (wheel,) = directory.glob("perdure-*.whl")
    slurm(str(venv / "bin" / "python"), "-m", "pip", "install", *offline, "--ignore-installed", str(wheel))
    return venv / "bin"


def copy_script(directory):
    shutil.copy(HERE / "train_on_slurm.py", directory / "train.py")
    shims = HERE / "bridge_on_cpu.py", ROOT / "tests" / "faults" / "megatron_on_cpu.py"
    for path in (*shims, HERE / "tiny_bridge.py", ROOT / "examples" / "megatron_bridge.py"):
        copy = directory / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)


@contextmanager
def launched(job, given, env):
    with open(job.output, "ab") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        srun = subprocess.Popen([*LINE.split(), json.dumps(given)], cwd=job.folder, env=env, **streams)
    try:
        job.id = until(lambda: slurm("squeue", "-h", "-o", "%i", "-n", env["SLURM_JOB_NAME"]).strip(), "the job starts")
        yield srun
    finally:
        try:
            job.clean_up()
        finally:
            srun.kill()
            srun.wait()


def wait_until_held(job, srun, step):
    """Wait until both ranks are about to run `step`, and return their nodes."""

    def nodes():
        assert srun.poll() is None, job.story()
        found = [each.read_text() for each in sorted(job.folder.glob(f"held-{step}-*"))]
        return len(found) == 2 and all(found) and found

    return until(nodes, job.story, WITHIN_S)


def test_bridge_survives_an_exception_a_hang_a_lost_node_and_a_preemption(undisturbed, temporary, tmp_path):
    if node_daemon("n1") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    expected = undisturbed("dp")
    job = SlurmJob(tmp_path / "job")
    job.home = job.folder
    job.folder.mkdir()
    copy_script(job.folder)
    env = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PERDURE_", "SLURM_JOB", "PYTHONPATH"))
    }
    env |= {"PATH": f"{install_wheel(tmp_path)}:{env['PATH']}", "SLURM_JOB_NAME": os.path.basename(temporary)}
    env |= {"TMPDIR": temporary, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    given = options(
        "dp",
        ("raise:1:7", "hang:0:11"),
        inprocess_restart={"enabled": True, "soft_timeout": 20.0},
    ) | {"hold_before": [15, 18]}

    lost = []
    try:
        with launched(job, given, env) as srun:
            lost.append(wait_until_held(job, srun, 15)[1])
            assert resumed_from(job) == [0, 6, 10], "the exception and the hang lose no finished step"
            until(lambda: any(line["step"] == 12 for line in job.log("checkpoint")), job.story)
            kill_node(*lost)
            slurm("scontrol", "update", f"nodename={lost[0]}", "state=down", "reason=lost")
            assert lost[0] not in wait_until_held(job, srun, 18)
            slurm("scancel", "--signal=TERM", f"{job.id}.0")
            until(lambda: job.log("stop_step"), job.story)
            (job.folder / "continue-18").touch()
            srun.wait(WITHIN_S)
            assert (job.verdict()["code"], tracked_step(job)) == (128 + signal.SIGTERM, 18), job.story()
    finally:
        heal(lost)
    with launched(job, given, env) as srun:
        assert srun.wait(WITHIN_S) == 0, job.story()
    assert resumed_from(job) == [0, 6, 10, 12, 18]
    assert weights(job) == expected
    assert "the launcher wins" not in job.output.read_text()
