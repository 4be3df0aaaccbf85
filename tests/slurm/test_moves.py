"""A sharded job leaves a node whose GPU asks for a reset, and then one that an administrator drains."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from ..gpu.machines import PYTHON
from ..mentions import unwrapped
from ..stubcuda.machine import NEW_RECOVERY_ACTION
from .harness import SlurmJob, heal, node_daemon, slurm, until

pytestmark = [pytest.mark.slurm, pytest.mark.stub]

TRAINER = Path(__file__).with_name("sharded_trainer.py")
BATCH_SCRIPT = f"""#!/bin/bash
#SBATCH --nodes=4 --ntasks-per-node=1 --no-kill
srun --no-kill --kill-on-bad-exit=0 perdure run --nproc 2 --active-world-size 4 --save ckpt --save-interval 5000 \\
    --run-dir run --network-interface lo --notify-command 'cat >>notifications' --notify-interval 1 {TRAINER}
"""
REASON = "<b>IB link flapping</b>"
WITHIN_S = 600


def steps_of(job, rank):
    """Return each step that the rank has run, with its node."""
    path = job.folder / f"steps-{rank}"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [(int(step), node) for step, node in map(str.split, lines)]


def wait_for(job, condition):
    def holds():
        assert not job.verdict(), job.describe()
        return condition()

    return until(holds, job.describe, WITHIN_S)


def perdure(job, *words):
    command = [PYTHON.with_name("perdure"), *words, "--run-dir", job.run_dir]
    done = subprocess.run(
        command, capture_output=True, text=True, env=os.environ | {"COLUMNS": "400"}, timeout=WITHIN_S
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def leave_two_nodes(job, gpus):
    wait_for(job, lambda: job.log("at_risk"))
    gpus.needs_reset(1, node="n1")
    gpus.xid(1, NEW_RECOVERY_ACTION, node="n1")
    wait_for(job, lambda: steps_of(job, 3)[-1][1] != "n1")

    slurm("scontrol", "update", "nodename=n0", "state=drain", f"reason={REASON}")
    wait_for(job, lambda: any(REASON in line["text"] for line in job.log("node_health")))
    seen = len(steps_of(job, 0))
    wait_for(job, lambda: len(steps_of(job, 0)) > seen + 2)
    assert len(job.log("planned")) == 1, job.describe()
    perdure(job, "set", "preventive_moves=all")
    wait_for(job, lambda: steps_of(job, 0)[-2][1] != "n0")

    (job.folder / "last-step").touch()
    assert job.wait_end() == ("COMPLETED", "0:0"), job.describe()


def check_views(job):
    status = json.loads(perdure(job, "status", "--json"))
    assert (status["incident_count"], status["budget"]["max_iterations"]["used"]) == (0, 1)
    assert [(move["nodes"], move["lost_steps"]) for move in status["moves"]] == [(["n1"], 0), (["n0"], 0)]
    assert all(move["cost_s"] > 0 for move in status["moves"])
    rounds = list(map(json.loads, perdure(job, "inspect", "--json").splitlines()))
    durations = [move["cost_s"] for move in status["moves"]]
    assert [round["restart"]["total_s"] for round in rounds[1:]] == durations
    logged = [float(re.search(r"took (\S+) s", line["text"])[1]) for line in job.log("restart_times")]
    assert logged == pytest.approx(durations, abs=0.01)
    assert [round["move"] for round in rounds] == [None, *status["moves"]]
    perdure(job, "report", "--output", job.run_dir / "report.html")
    report = (job.run_dir / "report.html").read_text()
    assert REASON not in report
    assert REASON in perdure(job, "status")
    assert "--exclude=n1\n" in perdure(job, "inspect"), "Slurm itself keeps jobs off the node that it drains"
    for text in (unwrapped(perdure(job, "inspect")), report, (job.folder / "notifications").read_text()):
        assert "GPU 1 needs a reset" in text
        assert "IB link flapping" in text
        assert "and 0 steps" in text


def test_a_sharded_job_moves_twice_repeats_no_step_and_ends_with_torchruns_bits(gpus, tmp_path):
    if node_daemon("n1") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM_JOB"))}
    env |= gpus.environment() | {
        "PATH": f"{PYTHON.parent}:{env['PATH']}",
        "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "cache"),
    }
    env |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    job = SlurmJob(tmp_path / "job")
    job.folder.mkdir()
    command = ["sbatch", "--parsable", f"--output={job.output}"]
    job.id = subprocess.check_output(command, input=BATCH_SCRIPT, cwd=job.folder, env=env, text=True).strip()
    try:
        leave_two_nodes(job, gpus)
    finally:
        job.clean_up()
        heal(["n0"])

    last_step, _ = steps_of(job, 0)[-1]
    for rank, expected in enumerate([["n0", "n3"]] * 2 + [["n1", "n2"]] * 2):
        steps, nodes = zip(*steps_of(job, rank), strict=True)
        assert list(steps) == list(range(1, last_step + 1))
        assert list(dict.fromkeys(nodes)) == expected
    check_views(job)

    (tmp_path / "last-step").write_text(str(last_step))
    torchrun = [PYTHON, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=4"]
    subprocess.run([*torchrun, "--log-dir=torchrun", TRAINER], cwd=tmp_path, env=env, check=True, timeout=WITHIN_S)
    assert (job.folder / "bits").read_text() == (tmp_path / "bits").read_text()
