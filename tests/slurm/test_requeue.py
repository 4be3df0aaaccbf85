"""A job goes on after Slurm has hidden its exit code, killed its step, or failed to notice a lost node."""

import re
import shutil
from contextlib import contextmanager
from datetime import datetime

import pytest

from .harness import (
    TRAINER,
    SlurmJob,
    boot_node,
    configured,
    heal,
    kill_node,
    processes,
    silence_node,
    slurm,
    slurmctld_away,
    until,
)
from .readme import _submitted, readme_command, submitted_in_container, submitted_plainly, user_environment

FAST_LOSS = {"PERDURE_HEARTBEAT_INTERVAL": "1", "PERDURE_HEARTBEAT_TIMEOUT": "10"}


def submitted_for_a_host(job, env, *, nodes, nproc, arguments):
    options = f"--nodes {nodes} --reserves 1 --nproc {nproc} --sbatch exclusive --network-interface lo"
    return _submitted(job, f"perdure slurm {options} train.py {arguments[0]} | sbatch", env)


def submitted_with(old, new):
    """Return a variant that submits the README's batch script with one change."""

    def submitted(job, env, **sizes):
        script, count = re.subn(old, new, readme_command("perdure run", **sizes), count=1, flags=re.DOTALL)
        assert count
        (job.folder / "job.sbatch").write_text(script)
        return _submitted(job, "sbatch job.sbatch", env)

    return submitted


VARIANTS = [
    submitted_plainly,
    submitted_in_container,
    pytest.param(submitted_for_a_host, marks=pytest.mark.release),
]


@contextmanager
def training(tmp_path, submitted=submitted_plainly, **environ):
    """Yield a job that trains on n0 and n1, and has n2 as its spare."""
    job = SlurmJob(tmp_path / "job")
    job.folder.mkdir()
    shutil.copy(TRAINER, job.folder / "train.py")
    try:
        with submitted(job, user_environment() | FAST_LOSS | environ, nodes=2, nproc=1, arguments=[str(job.folder)]):
            job.wait_round(0, size=2)
            until(lambda: job.log("running"), job.story)
            yield job
    finally:
        heal(["n1"])


def wait_for_requeue(job, count=1):
    def has_ended():
        state = job.slurm_state()
        return state["Restarts"] == str(count) or state["JobState"] in ("COMPLETED", "FAILED")

    until(has_ended, job.story)
    assert job.slurm_state()["Restarts"] == str(count), job.story()


def kill_step(job, attempt):
    """Do what srun does to its step, once the attempt has begun."""
    job.wait_round(0, size=2, attempt=attempt)
    until((job.run_dir / "step" / "begun").exists, job.story)
    steps = (line.split() for line in slurm("squeue", "-h", "--steps", "-j", job.id, "-o", "%i %j").splitlines())
    slurm("scancel", *(step for step, name in steps if step[-1].isdecimal() and name != "perdure-release"))


def test_a_training_that_has_lost_a_node_is_completed(tmp_path):
    with training(tmp_path) as job:
        slurm("scontrol", "update", "nodename=n1", "state=down", "reason=health check")
        job.wait_round(1, size=2)
        assert job.finish() == ("COMPLETED", "0:0"), job.story()
        assert "no-kill" not in job.output.read_text()


@pytest.mark.parametrize("submitted", [pytest.param(submitted_plainly, marks=pytest.mark.release), *VARIANTS[1:]])
def test_a_node_that_reboots_in_time_costs_a_requeue_and_no_other_node_is_blamed(tmp_path, submitted):
    with configured(SlurmdTimeout=300), training(tmp_path, submitted) as job:
        silence_node("n1")
        job.wait_round(1, size=2)
        boot_node("n1")
        wait_for_requeue(job)
        assert job.slurm_state()["ExcNodeList"] in ("(null)", "n1"), job.story()
        job.wait_round(0, size=2, attempt=2)
        assert job.finish() == ("COMPLETED", "0:0"), job.story()
        assert "retry 1 of 2" in job.output.read_text()


@pytest.mark.parametrize(
    "submitted", [submitted_plainly, pytest.param(submitted_in_container, marks=pytest.mark.release), VARIANTS[2]]
)
def test_a_step_that_is_killed_again_and_again_ends_the_job(tmp_path, submitted):
    with training(tmp_path, submitted, PERDURE_NUM_JOB_RETRIES_ON_FAILURE="1", PERDURE_RESPAWN="false") as job:
        attempt = 1
        while job.slurm_state()["JobState"] != "FAILED":
            assert attempt <= 3, job.story()
            kill_step(job, attempt)
            attempt += 1
            until(lambda: job.seats(0, attempt) or job.slurm_state()["JobState"] == "FAILED", job.story)  # noqa: B023
        assert "num_job_retries_on_failure=1" in job.verdict()["reason"], job.story()
        assert job.slurm_state()["ExcNodeList"] == "(null)"


@pytest.mark.parametrize("is_cancelled", [True, pytest.param(False, marks=pytest.mark.release)])
def test_a_job_that_slurm_ends_is_requeued_at_its_time_limit_but_not_if_cancelled(submit, tmp_path, is_cancelled):
    script = tmp_path / "job.sh"
    script.write_text("#!/bin/bash\ntrap : TERM\nsleep 600\nperdure requeue --exit-code 75\n")
    job = submit(script=script, options=("--nodes=1", "--requeue", "--time=10"))
    until(lambda: "sleep 600 " in job.left(), job.story)
    if is_cancelled:
        slurm("scancel", job.id)
        assert job.wait_end()[0] == "CANCELLED"
        assert "because it was cancelled" in job.output.read_text()
    else:
        slurm("scontrol", "update", f"job={job.id}", "EndTime=now+1")
        wait_for_requeue(job)


def test_a_job_that_a_preemption_ends_is_requeued_unless_it_was_cancelled_in_its_grace_time(submit, tmp_path):
    """With PreemptMode=CANCEL, Slurm shows both jobs as COMPLETING while they use KillWait."""
    script = tmp_path / "job.sh"
    script.write_text("#!/bin/bash\ntrap : TERM\nsleep 600\nperdure requeue --exit-code 143\n")
    options = ("--nodes=2", "--exclusive", "--requeue", "--partition=ca")
    preempted, cancelled = (submit(script=script, options=options) for _ in range(2))
    for job in (preempted, cancelled):
        until(lambda: "sleep 600 " in job.left(), job.story)  # noqa: B023
    slurm("sbatch", "--partition=hi", "--nodes=4", "--exclusive", "--output=/dev/null", "--wrap=true")
    began = until(lambda: re.fullmatch("2.*", cancelled.slurm_state().get("PreemptTime", "")), cancelled.story)[0]
    until(lambda: datetime.now().isoformat(timespec="seconds") > began, cancelled.story)  # Slurm counts whole seconds
    slurm("scancel", cancelled.id)
    assert cancelled.wait_end()[0] == "CANCELLED"
    wait_for_requeue(preempted)


def test_a_container_job_whose_script_is_signalled_too_is_not_requeued(tmp_path):
    with training(tmp_path, submitted_in_container) as job:
        until((job.run_dir / "step" / "begun").exists, job.story)
        slurm("scancel", "--full", "--signal=TERM", job.id)
        assert job.wait_end()[0] == "FAILED", job.story()
        assert job.slurm_state()["Restarts"] == "0"


def test_a_job_does_not_wait_for_a_lost_task_or_give_up_on_slurmctld(tmp_path):
    with configured(SlurmdTimeout=300), training(tmp_path) as job:
        kill_node("n1")
        boot_node("n1", new_kernel=False)
        job.wait_round(1, size=2)
        job.let_rank_exit(0, 75)
        until(lambda: "cancelling step" in job.output.read_text(), job.story)
        until(lambda: "Job step aborted" in job.output.read_text(), job.story)
        with slurmctld_away():
            until(lambda: "slurmctld does not answer" in job.output.read_text(), job.output.read_text)
        wait_for_requeue(job)


def test_a_step_whose_tasks_have_further_commands_is_not_cancelled(tmp_path):
    further = r"bash -c '\1; touch after-$SLURMD_NODENAME; until [ -e leave ]; do sleep 0.1; done' ||"
    with configured(SlurmdTimeout=300), training(tmp_path, submitted_with(r"(perdure run .*?) \|\|", further)) as job:
        kill_node("n1")
        job.wait_round(1, size=2)
        (job.folder / "finish").touch()
        until(lambda: len(list(job.folder.glob("after-*"))) == 2, job.story)
        assert "cancelling" not in job.output.read_text()
        (job.folder / "leave").touch()
        slurm("scontrol", "update", "nodename=n1", "state=down", "reason=lost")
        assert job.wait_end() == ("COMPLETED", "0:0"), job.story()


def test_a_job_with_spares_warns_of_an_allocation_without_no_kill(tmp_path):
    with training(tmp_path, submitted_with("#SBATCH --no-kill", "#SBATCH")) as job:
        until(lambda: any("--no-kill" in line["text"] for line in job.log("allocation")), job.story)


@pytest.mark.parametrize("submitted", VARIANTS)
def test_the_ranks_get_all_cpus_of_their_nodes(tmp_path, submitted):
    with training(tmp_path, submitted) as job:
        cpus = slurm("sinfo", "-h", "-n", "n0", "-o", "%c").split()[0]
        assert job.seats(0)[0]["pid"] in processes(SLURM_CPUS_ON_NODE=cpus), job.story()
        assert "srun: " not in job.output.read_text()
