"""A job goes on after Slurm has hidden its exit code, killed its step, or failed to notice a lost node."""

import re
import shutil
import subprocess
from contextlib import contextmanager
from datetime import datetime

import pytest

from perdure.launchers.batch_script import LAST, srun_function

from .harness import (
    OVER,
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
from .readme import (
    GRACE_PARTITION,
    _submitted,
    preempted,
    readme_command,
    submitted_in_container,
    submitted_plainly,
    user_environment,
)

FAST_LOSS = {"PERDURE_HEARTBEAT_INTERVAL": "1", "PERDURE_HEARTBEAT_TIMEOUT": "10"}


def submitted_for_a_host(job, env, *, nodes, nproc, arguments):
    options = f"--nodes {nodes} --reserves 1 --nproc {nproc} --sbatch exclusive --network-interface lo"
    return _submitted(job, f"perdure slurm {options} train.py {arguments[0]} | sbatch", env)


def submitted_with_the_srun_function(job, env, *, nodes, nproc, arguments):
    """Submit a script with the function that replaces srun in the scripts of NeMo-Run and submitit."""
    srun = f"srun --no-kill --wait=0 {LAST} perdure run --nproc {nproc} train.py {arguments[0]}"
    (job.folder / "job.sbatch").write_text(f"#!/bin/bash\n{srun_function()}\n{srun}\n")
    options = f"--nodes={nodes + 1} --ntasks-per-node=1 --exclusive --open-mode=append"
    return _submitted(job, f"sbatch {options} job.sbatch", env | {"PERDURE_ACTIVE_WORLD_SIZE": f"{nodes * nproc}"})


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
            assert job.slurm_state()["NodeList"] == "n[0-2]", job.describe()
            until(lambda: job.log("running"), job.describe)
            yield job
    finally:
        heal(["n1"])


def wait_for_requeue(job, count=1):
    def has_ended():
        state = job.slurm_state()
        return state["Restarts"] == str(count) or state["JobState"] in ("COMPLETED", "FAILED")

    until(has_ended, job.describe)
    assert job.slurm_state()["Restarts"] == str(count), job.describe()


def kill_step(job, attempt):
    """Do what srun does to its step, once the attempt has begun."""
    job.wait_round(0, size=2, attempt=attempt)
    until((job.run_dir / "step" / "begun").exists, job.describe)
    steps = (line.split() for line in slurm("squeue", "-h", "--steps", "-j", job.id, "-o", "%i %j").splitlines())
    slurm("scancel", *(step for step, name in steps if step[-1].isdecimal() and name != "perdure-release"))


def test_a_training_that_has_lost_a_node_is_completed(tmp_path):
    with training(tmp_path) as job:
        slurm("scontrol", "update", "nodename=n1", "state=down", "reason=health check")
        job.wait_round(1, size=2)
        assert job.finish() == ("COMPLETED", "0:0"), job.describe()
        assert "no-kill" not in job.output.read_text()


@pytest.mark.parametrize("submitted", [pytest.param(submitted_plainly, marks=pytest.mark.release), *VARIANTS[1:]])
def test_a_node_that_reboots_in_time_costs_a_requeue_and_no_other_node_is_blamed(tmp_path, submitted):
    with configured(SlurmdTimeout=300), training(tmp_path, submitted) as job:
        silence_node("n1")
        job.wait_round(1, size=2)
        boot_node("n1")
        wait_for_requeue(job)
        assert job.slurm_state()["ExcNodeList"] in ("(null)", "n1"), job.describe()
        job.wait_round(0, size=2, attempt=2)
        assert job.finish() == ("COMPLETED", "0:0"), job.describe()
        assert "retry 1 of 2" in job.output.read_text(), job.describe()


@pytest.mark.parametrize(
    "submitted", [submitted_plainly, pytest.param(submitted_in_container, marks=pytest.mark.release), VARIANTS[2]]
)
def test_a_step_that_is_killed_again_and_again_ends_the_job(tmp_path, submitted):
    with training(tmp_path, submitted, PERDURE_NUM_JOB_RETRIES_ON_FAILURE="1", PERDURE_RESPAWN="false") as job:
        attempt = 1
        while job.slurm_state()["JobState"] != "FAILED":
            assert attempt <= 3, job.describe()
            kill_step(job, attempt)
            attempt += 1
            until(lambda: job.ranks(0, attempt) or job.slurm_state()["JobState"] == "FAILED", job.describe)  # noqa: B023
        assert "num_job_retries_on_failure=1" in job.verdict()["reason"], job.describe()
        assert job.slurm_state()["ExcNodeList"] == "(null)"


@pytest.mark.parametrize("is_cancelled", [True, pytest.param(False, marks=pytest.mark.release)])
def test_a_job_that_slurm_ends_is_requeued_at_its_time_limit_but_not_if_cancelled(submit, tmp_path, is_cancelled):
    script = tmp_path / "job.sh"
    script.write_text("#!/bin/bash\ntrap : TERM\nsleep 600\nperdure requeue --exit-code 75\n")
    job = submit(script=script, options=("--nodes=1", "--requeue", "--time=10"))
    until(lambda: "sleep 600 " in job.left(), job.describe)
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
        until(lambda: "sleep 600 " in job.left(), job.describe)  # noqa: B023
    slurm("sbatch", "--partition=hi", "--nodes=4", "--exclusive", "--output=/dev/null", "--wrap=true")
    began = until(lambda: re.fullmatch("2.*", cancelled.slurm_state().get("PreemptTime", "")), cancelled.describe)[0]
    until(
        lambda: datetime.now().isoformat(timespec="seconds") > began, cancelled.describe
    )  # Slurm counts whole seconds
    slurm("scancel", cancelled.id)
    assert cancelled.wait_end()[0] == "CANCELLED"
    wait_for_requeue(preempted)


@pytest.fixture
def long_grace():
    """Let every job exit within its grace time, however busy this machine is."""
    for partition in (GRACE_PARTITION, "ca"):
        slurm("scontrol", "update", f"PartitionName={partition}", "GraceTime=600")
    yield
    for partition in (GRACE_PARTITION, "ca"):
        slurm("scontrol", "update", f"PartitionName={partition}", "GraceTime=8")


def end_after(job, restarts):
    """Wait until the job has ended or has more than `restarts`. Return its state and its restarts."""

    def outcome():
        state = job.slurm_state()
        is_final = state["JobState"] in (*OVER, "PREEMPTED") or int(state["Restarts"]) > restarts
        return is_final and (state["JobState"], int(state["Restarts"]))

    return until(outcome, job.describe)


@pytest.mark.parametrize(
    ("submitted", "state"),
    [
        (submitted_plainly, "FAILED"),
        (submitted_in_container, "COMPLETED"),
        pytest.param(submitted_plainly, "COMPLETED", marks=pytest.mark.release),
        pytest.param(submitted_in_container, "FAILED", marks=pytest.mark.release),
        pytest.param(submitted_for_a_host, "COMPLETED", marks=pytest.mark.release),
        pytest.param(submitted_for_a_host, "FAILED", marks=pytest.mark.release),
        pytest.param(submitted_with_the_srun_function, "FAILED", marks=pytest.mark.release),
    ],
)
def test_a_stop_or_a_completion_ends_a_job_that_was_once_preempted(tmp_path, long_grace, submitted, state):
    with training(tmp_path, submitted, SBATCH_PARTITION=GRACE_PARTITION) as job:
        with preempted(job):
            pass
        job.wait_round(0, size=2, attempt=2)
        if state == "COMPLETED":
            (job.folder / "finish").touch()
        else:
            subprocess.run(["perdure", "stop", job.run_dir], env=user_environment(), check=True, timeout=150)
        assert end_after(job, restarts=1) == (state, 1), job.describe()


WAITS_FOR_PREEMPTION = """\
#!/bin/bash
{directives}
[ ! -e finish ] || exit 0
srun sh -c 'touch waits-${{SLURM_RESTART_COUNT:-0}}; exec sleep 600'
touch signalled
until [ ! -e pause ]; do sleep 0.1; done
perdure requeue --exit-code 143
"""


@pytest.fixture
def submit_waiting(submit, tmp_path, long_grace):
    """Return a function that submits a job without a training. It completes if it starts with a file `finish`."""

    def start(*directives, then=""):
        script = tmp_path / "job.sh"
        header = "\n".join(f"#SBATCH {each}" for each in directives)
        script.write_text(WAITS_FOR_PREEMPTION.format(directives=header) + then)
        job = submit(script=script, options=("--open-mode=append",))
        until((job.folder / "waits-0").exists, job.describe)
        return job

    return start


@pytest.mark.release
@pytest.mark.parametrize(
    "directives",
    [["-p gr --array=3"], ["-p gr,ca"], ["-p gr", "hetjob", "-p gr"]],
    ids=["array", "two-partitions", "heterogeneous"],
)
def test_each_kind_of_job_is_requeued_once_for_a_preemption(submit_waiting, directives):
    slurm("scontrol", "update", "PartitionName=ca", "State=DOWN")  # so that the job does not start there
    try:
        job = submit_waiting(*directives)
        with preempted(job):
            (job.folder / "finish").touch()
        assert end_after(job, restarts=1) == ("COMPLETED", 1), job.describe()
    finally:
        slurm("scontrol", "update", "PartitionName=ca", "State=UP")


@pytest.mark.release
@pytest.mark.parametrize("directives", [["-p ca"], ["-p lo", "hetjob", "-p gr"]], ids=["cancel", "first-without-grace"])
def test_a_preempted_job_that_slurm_would_not_requeue_is_requeued(submit_waiting, directives):
    job = submit_waiting(*directives)
    with preempted(job):
        (job.folder / "finish").touch()
        if "-p lo" in directives:  # Slurm does not signal that component
            until(lambda: job.slurm_state().get("PreemptTime", "").startswith("2"), job.describe)
            # scancel fails if the step ends before the reply, so the test waits for the signal's effect instead.
            subprocess.run(["scancel", "--signal=TERM", f"{job.id}+0.0"], check=False, timeout=60)
            until((job.folder / "signalled").exists, job.describe)
    assert end_after(job, restarts=1) in [("COMPLETED", 1), ("PREEMPTED", 1)], job.describe()


@pytest.mark.release
def test_a_job_is_not_held_after_many_preemptions(submit_waiting):
    job = submit_waiting("-p gr")
    for restarts in range(1, 7):  # MaxBatchRequeue is 5
        with preempted(job):
            pass
        until((job.folder / f"waits-{restarts}").exists, job.describe)


def test_a_script_that_continues_after_a_preemption_is_requeued_before_its_next_stage(submit_waiting):
    job = submit_waiting("-p gr", then="srun sh -c 'sleep 60; touch next-stage'")
    with preempted(job):
        (job.folder / "finish").touch()
    assert not (job.folder / "next-stage").exists()


@pytest.mark.release
def test_a_preempted_job_avoids_its_bad_nodes(submit_waiting):
    job = submit_waiting("-p gr")
    node = job.slurm_state()["NodeList"]
    job.run_dir.mkdir()
    (job.run_dir / "bad-nodes").write_text(f"{node}\n")
    with preempted(job):
        pass
    until((job.folder / "waits-1").exists, job.describe)
    assert job.slurm_state()["ExcNodeList"] == node != job.slurm_state()["NodeList"]


@pytest.mark.release
def test_a_preempted_job_is_requeued_once_although_slurmctld_is_away_at_its_end(submit_waiting):
    job = submit_waiting("-p gr")
    (job.folder / "pause").touch()
    with preempted(job):
        until((job.folder / "signalled").exists, job.describe)
        (job.folder / "finish").touch()
        with slurmctld_away():
            (job.folder / "pause").unlink()
            until(lambda: "slurmctld does not answer" in job.output.read_text(), job.output.read_text)
    assert end_after(job, restarts=1) == ("COMPLETED", 1), job.describe()


def test_a_container_job_whose_script_is_signalled_too_is_not_requeued(tmp_path):
    with training(tmp_path, submitted_in_container) as job:
        until((job.run_dir / "step" / "begun").exists, job.describe)
        slurm("scancel", "--full", "--signal=TERM", job.id)
        assert job.wait_end()[0] == "FAILED", job.describe()
        assert job.slurm_state()["Restarts"] == "0"


def test_a_job_does_not_wait_for_a_lost_task_or_give_up_on_slurmctld(tmp_path):
    with configured(SlurmdTimeout=300), training(tmp_path) as job:
        kill_node("n1")
        boot_node("n1", new_kernel=False)
        job.wait_round(1, size=2)
        job.let_rank_exit(0, 75)
        until(lambda: "cancelling step" in job.output.read_text(), job.describe)
        until(lambda: "Job step aborted" in job.output.read_text(), job.describe)
        with slurmctld_away():
            until(lambda: "slurmctld does not answer" in job.output.read_text(), job.output.read_text)
        wait_for_requeue(job)


def test_a_step_whose_tasks_have_further_commands_is_not_cancelled(tmp_path):
    further = r"bash -c '\1; touch after-$SLURMD_NODENAME; until [ -e leave ]; do sleep 0.1; done' ||"
    with configured(SlurmdTimeout=300), training(tmp_path, submitted_with(r"(perdure run .*?) \|\|", further)) as job:
        kill_node("n1")
        job.wait_round(1, size=2)
        (job.folder / "finish").touch()
        until(lambda: len(list(job.folder.glob("after-*"))) == 2, job.describe)
        assert "cancelling" not in job.output.read_text()
        (job.folder / "leave").touch()
        slurm("scontrol", "update", "nodename=n1", "state=down", "reason=lost")
        assert job.wait_end() == ("COMPLETED", "0:0"), job.describe()


def test_a_job_with_spares_warns_of_an_allocation_without_no_kill(tmp_path):
    with training(tmp_path, submitted_with("#SBATCH --no-kill", "#SBATCH")) as job:
        until(lambda: any("--no-kill" in line["text"] for line in job.log("allocation")), job.describe)


@pytest.mark.parametrize("submitted", VARIANTS)
def test_the_ranks_get_all_cpus_of_their_nodes(tmp_path, submitted):
    with training(tmp_path, submitted) as job:
        cpus = slurm("sinfo", "-h", "-n", "n0", "-o", "%c").split()[0]
        assert job.ranks(0)[0]["pid"] in processes(SLURM_CPUS_ON_NODE=cpus), job.describe()
        assert "srun: " not in job.output.read_text()
