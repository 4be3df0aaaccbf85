"""`srun perdure run` on a real Slurm cluster, without the example batch script."""

import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from .harness import TRAINER, SlurmJob, heal, kill_node, node_daemon, slurm, until

SRUN = "srun --no-kill --kill-on-bad-exit=0"
NO_LOCKS = f"PYTHONPATH={Path(__file__).with_name('no_locks')}"


@pytest.fixture
def batch(submit, tmp_path):
    """Return a function that submits the text of a batch script. The job has the default run directory."""

    def start(text, *options, **settings):
        script = tmp_path / "job.sh"
        script.write_text(f"#!/bin/bash\n{text}\n")
        job = submit(script=script, options=options, own_run_dir=False, network_interface="lo", **settings)
        job.run_dir = job.folder / "perdure-runs" / job.id
        return job

    return start


@pytest.mark.timed
def test_a_step_with_a_task_per_rank_survives_losing_the_controllers_node(batch):
    if node_daemon("n1") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    line = f'{NO_LOCKS} {SRUN} --nodelist=n1,n2 --nodes=2 --ntasks=4 --ntasks-per-node=2 perdure run -- "$@"'
    options = "--nodelist=n[0-2]", "--nodes=3", "--ntasks-per-node=2", "--no-kill"
    job = batch(line, *options, active_world_size=2, takeover_timeout=3, respawn="false")
    assert [each["PERDURE_SLOT"] for _, each in sorted(job.wait_round(0, size=2).items())] == ["n1.0/0", "n1.1/1"]
    until(lambda: job.log("running"), job.describe)
    try:
        kill_node("n1")
        slurm("scontrol", "update", "nodename=n1", "state=down", "reason=lost")
        assert {each["SLURMD_NODENAME"] for each in job.wait_round(1, size=2).values()} == {"n2"}
        # For the tasks of a failed node, srun returns 0 in Slurm 22.05, and 1 in 24.11.
        assert job.finish() in (("COMPLETED", "0:0"), ("FAILED", "1:0")), job.describe()
        assert job.verdict()["code"] == 0
        (lost,) = job.log("node_lost")
        assert "node n1 is lost with 2 agents" in lost["text"]
    finally:
        heal(["n1"])


def test_concurrent_steps_are_two_jobs_that_keep_their_directories_after_a_requeue(batch):
    """The steps start in the opposite order after the requeue."""
    text = f"""
        for name in $([ -z "$SLURM_RESTART_COUNT" ] && echo a b || echo b a); do
            mkdir -p $name
            {NO_LOCKS} {SRUN} --nodes=2 --ntasks=2 perdure run -- python {TRAINER} $name &
            until [ -e go$SLURM_RESTART_COUNT ]; do sleep 0.1; done
        done
        trap 'perdure requeue' USR2
        wait
    """
    job = batch(text, "--nodes=4", "--requeue", "--open-mode=append", respawn="false")
    a, b = SlurmJob(job.folder / "a"), SlurmJob(job.folder / "b")
    for step, name in ((a, job.id), (b, f"{job.id}.job2")):
        step.id, step.output, step.run_dir = job.id, job.output, job.run_dir.with_name(name)
    a.wait_round(0, size=2)
    (job.folder / "go").touch()
    b.wait_round(0, size=2)
    slurm("scancel", "--batch", "--signal=USR2", job.id)
    b.wait_round(0, size=2, attempt=2)
    assert (a.endpoint()["attempt"], b.endpoint()["attempt"]) == (1, 2)
    (job.folder / "go1").touch()
    a.wait_round(0, size=2, attempt=2)
    a.let_rank_exit(0, 16)
    (b.folder / "finish").touch()
    assert job.wait_end() == ("COMPLETED", "0:0")
    assert (a.verdict()["code"], b.verdict()["code"]) == (16, 0)


def test_the_last_of_two_steps_releases_an_allocation_without_a_batch_node(batch):
    if node_daemon("n0") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    text = f"for n in n1 n2; do mkdir $n; {SRUN} -N1 -n1 -w $n perdure run -- python {TRAINER} $n & done; wait"
    job = batch(text, "--nodelist=n[0-2]", "--nodes=3", "--no-kill", respawn="false")
    until(lambda: len(list(job.folder.glob("n?/events"))) == 2, job.describe)
    try:
        kill_node("n0")
        slurm("scontrol", "update", "nodename=n0", "state=down", "reason=lost")
        (job.folder / "n1" / "finish").touch()
        until(lambda: "n1" not in slurm("squeue", "-h", "--steps", "-j", job.id, "-o", "%N"), job.describe)
        assert job.slurm_state()["JobState"] == "RUNNING"
        (job.folder / "n2" / "finish").touch()
        until(lambda: job.slurm_state()["JobState"] in ("COMPLETING", "CANCELLED"), job.describe)
    finally:
        heal(["n0"])


def test_a_step_waits_for_the_controller_that_its_batch_script_starts_late(batch):
    text = f"""
        {SRUN} perdure run -- "$@" &
        until grep -q 'for the controller of the batch script' output; do sleep 0.1; done
        perdure controller --active-world-size 1
    """
    job = batch(text, "--nodes=2", respawn="false")
    job.wait_round(0, size=1)
    assert job.finish() == ("COMPLETED", "0:0")
    assert (job.endpoint()["attempt"], job.endpoint()["incarnation"]) == (1, 1)


def test_the_shell_of_a_step_with_two_tasks_runs_jobs_of_one_node_and_of_both(tmp_path):
    run = "perdure run --network-interface lo -- sh -c 'echo $WORLD_SIZE >> sizes'"
    environ = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HISTFILE": os.devnull}
    keyboard, terminal = pty.openpty()
    command = ["srun", "--nodes=2", "--pty", "bash", "--norc"]
    with subprocess.Popen(command, cwd=tmp_path, env=environ, stdin=terminal, stdout=terminal) as shell:
        try:
            os.write(keyboard, f"{run} &> log && {SRUN} --overlap {run} &>> log; exit\n".encode())
            shell.wait(150)
        finally:
            shell.terminate()
            os.close(keyboard)
            os.close(terminal)
    assert (shell.returncode, (tmp_path / "sizes").read_text().split()) == (0, ["1", "2", "2"])


ELEMENT = """
import os, time, perdure
from pathlib import Path

@perdure.resilient
def train(round):
    Path(f"round-{round.index}-element-{os.environ['SLURM_ARRAY_TASK_ID']}-of-{round.world_size}").touch()
    step = 0
    while not Path("finish").exists():
        step += 1
        round.ping(step)
        time.sleep(0.05)

train()
"""


def test_the_elements_of_an_array_train_on_when_a_spare_and_then_the_controllers_element_is_cancelled(batch, tmp_path):
    (tmp_path / "element.py").write_text(ELEMENT)
    text = f"""
        until [ $SLURM_ARRAY_TASK_ID = 0 -o -e joined-$((SLURM_ARRAY_TASK_ID - 1)) ]; do sleep 0.1; done
        {SRUN} perdure run --nnodes=2:4 --ft-cycle-info-dir=cycles --rdzv-id=array --rdzv-endpoint=127.0.0.1:29455 \\
            --run-dir=run {tmp_path}/element.py
    """
    job = batch(text, "--nodes=1", "--array=0-3", "--exclusive", "--no-requeue", "--open-mode=append")
    job.run_dir = job.folder / "run"

    def trains(round):
        return sorted(path.name.split("-")[3] for path in job.folder.glob(f"round-{round}-element-*-of-2"))

    def cancel(element):
        slurm("scancel", f"{job.id}_{element}")
        until(lambda: not slurm("squeue", "--noheader", f"--jobs={job.id}_{element}").strip(), job.describe)

    for element in range(4):
        until(lambda count=element + 1: len(job.log("agent")) >= count, job.describe)
        (job.folder / f"joined-{element}").touch()
    until(lambda: len(trains(0)) == 2, job.describe)
    cancel(max(set("123") - set(trains(0))))
    assert not [*job.log("planned"), *job.log("stopping")], job.describe()
    cancel(0)
    if "0" in trains(0):
        until(lambda: len(trains(1)) == 2, job.describe)
    (job.folder / "finish").touch()
    assert until(job.verdict, job.describe)["code"] == 0, job.describe()
    assert "stop it first" not in job.describe()
    until(lambda: not slurm("squeue", "--noheader", f"--jobs={job.id}").strip(), job.describe)
