"""Training on a real Slurm cluster with the documented batch script, examples/slurm/job.sbatch.

The cluster's nodes are daemons on this machine. They have different names but share its addresses.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from perdure.protocol.host.signals import REPEAT_WINDOW_S

from ..mentions import Mentions
from ..suites import in_release
from .harness import (
    ROOT,
    SCRIPT,
    SlurmJob,
    configured,
    heal,
    kill_node,
    node_daemon,
    parent_of,
    processes,
    slurm,
    step_daemon,
    until,
)

NODES = ("n0", "n1", "n2", "n3")
IN_PLACE = {"respawn": "false", "granularity": "rank", "min_world_size": 1}


def test_a_job_runs_to_its_end(submit: Callable[..., SlurmJob]) -> None:
    """One task on each node, several ranks in each."""
    job = submit(ranks=2, respawn="false")
    assigned = job.wait_round(0, size=8)
    assert [assigned[rank]["PERDURE_SLOT"] for rank in range(8)] == [f"{node}/{i}" for node in NODES for i in (0, 1)]
    assert [assigned[rank]["SLURMD_NODENAME"] for rank in range(8)] == [node for node in NODES for _ in (0, 1)]
    assert [assigned[rank]["LOCAL_RANK"] for rank in range(8)] == ["0", "1"] * 4
    assert {each["LOCAL_WORLD_SIZE"] for each in assigned.values()} == {"2"}
    assert job.finish() == ("COMPLETED", "0:0")
    assert job.verdict()["code"] == 0
    assert "srun" not in job.output.read_text()


def test_one_task_for_each_rank(submit: Callable[..., SlurmJob]) -> None:
    job = submit(options=("--nodes=2", "--ntasks-per-node=2", "--cpus-per-task=4"), ranks=1, **IN_PLACE)
    before = job.wait_round(0, size=4)
    nodes = slurm("scontrol", "show", "hostnames", job.slurm_state()["NodeList"]).split()
    assert [before[rank]["PERDURE_SLOT"] for rank in range(4)] == [f"{node}.{i}/{i}" for node in nodes for i in (0, 1)]
    assert [before[rank]["LOCAL_RANK"] for rank in range(4)] == ["0", "1", "0", "1"]
    assert {each["LOCAL_WORLD_SIZE"] for each in before.values()} == {"2"}

    os.kill(before[1]["pid"], signal.SIGKILL)
    after = job.wait_round(1, size=3)
    assert {each["pid"] for each in after.values()} == {before[rank]["pid"] for rank in (0, 2, 3)}
    alone = [each for each in after.values() if each["SLURMD_NODENAME"] == nodes[0]]
    assert [(each["LOCAL_RANK"], each["LOCAL_WORLD_SIZE"]) for each in alone] == [("0", "1")]
    assert job.finish() == ("COMPLETED", "0:0")


def test_a_generated_batch_script_runs(submit: Callable[..., SlurmJob], tmp_path: Path) -> None:
    """`perdure slurm` also validates the script with sbatch."""
    command = [Path(sys.executable).with_name("perdure"), "slurm", "--nodes=1", "--reserves=1", "--no-respawn"]
    made = subprocess.run([*command, "--", "true"], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert made.returncode == 0, made.stderr
    assert re.search(r"preempted in partition lo is killed after \d+ s", made.stderr)
    script = tmp_path / "job.sbatch"
    script.write_text(made.stdout)
    job = submit(script=script, ranks=1)
    assigned = job.wait_round(0, size=1)
    assert job.slurm_state()["NumNodes"] == "2"
    assert job.finish() == ("COMPLETED", "0:0"), assigned

    refused = subprocess.run([*command, "--nodes=99", "--", "true"], capture_output=True, text=True, timeout=60)
    assert refused.returncode == 78
    assert "sbatch failed: allocation failure" in refused.stderr


def test_a_generated_script_runs_the_validated_job(submit: Callable[..., SlurmJob], tmp_path: Path) -> None:
    """The file, the environment and the working directory all differ by the time the job is submitted."""
    file = tmp_path / "prod.toml"
    file.write_text('  save = "my ckpt"\n\tsave_interval = 1000\n[inprocess_restart]\nsoft_timeout = "30s"\n')
    comment = """it's "run" #2 \\ $HOME"""
    command = [Path(sys.executable).with_name("perdure"), "slurm", "--nodes=2", "--config=prod.toml", "--no-respawn"]
    command += [
        "--num-job-retries-on-failure=0",
        "--sbatch=job-name=my run",
        f"--sbatch=comment={comment}",
        "--",
        "true",
    ]
    environ = {**os.environ, "PERDURE_HARD_TIMEOUT": "80"}
    made = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=60)
    assert made.returncode == 0, made.stderr
    script = tmp_path / "job.sbatch"
    script.write_text(made.stdout)
    file.write_text("soft_timeout = 5\n")

    job = submit(script=script, ranks=2, config=file, exit_interval=1, hard_timeout=70)
    assigned = job.wait_round(0, size=2)
    assert slurm("squeue", "-h", "-j", job.id, "-o", "%j|%k").strip() == f"my run|{comment}"
    given = {line["text"].rpartition(" (")[0] for line in job.log("setting") if "(default)" not in line["text"]}
    assert given == {
        f"save = {tmp_path}/my ckpt",
        "save_interval = 1000",
        "soft_timeout = 30 s",
        "hard_timeout = 80 s",
        "respawn = false",
        "num_job_retries_on_failure = 0",
    }
    assert "ignoring PERDURE_EXIT_INTERVAL" in job.output.read_text()

    os.kill(assigned[1]["pid"], signal.SIGKILL)
    assert job.wait_end()[0] == "FAILED"
    assert job.ranks(1) == {}, "the job must not continue on one node"


def test_the_doctor_checks_all_nodes_and_reports_differences(tmp_path: Path) -> None:
    script = tmp_path / "look"
    perdure = Path(sys.executable).with_name("perdure")
    script.write_text(f"#!/bin/bash\n[ $SLURM_NODEID != 2 ] || export NCCL_DEBUG=INFO\nexec {perdure} doctor\n")
    script.chmod(0o755)
    command = ["srun", "--nodes=4", "--ntasks-per-node=1", script]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=150)
    *problems, summary = done.stdout.splitlines()
    # A busy machine may exceed the doctor's limit of 1 s for a sync or a DNS lookup.
    (difference,) = [line for line in problems if not re.search("to sync a small file|reverse DNS lookup", line)]
    assert difference.startswith("warning nodes differ: NCCL_DEBUG is not set on n0, n1 and n3; INFO on n2")
    warnings = "1 warning" if len(problems) == 1 else f"{len(problems)} warnings"
    assert summary.startswith(f"checked n0, n1, n2 and n3: 0 errors, {warnings} (perdure ")
    assert done.returncode == 0
    assert list(tmp_path.iterdir()) == [script]


@pytest.mark.release
def test_rank_0_is_killed(submit: Callable[..., SlurmJob]) -> None:
    job = submit(**IN_PLACE)
    before = job.wait_round(0, size=8)
    os.kill(before[0]["pid"], signal.SIGKILL)
    after = job.wait_round(1, size=7)
    assert {each["pid"] for each in after.values()} == {before[rank]["pid"] for rank in range(1, 8)}
    assert job.finish() == ("COMPLETED", "0:0")


@pytest.fixture
def _patient_slurm():
    with configured(SlurmdTimeout=300):
        yield


@pytest.mark.usefixtures("_patient_slurm")
@pytest.mark.parametrize("slurm_knows", [in_release(True), False])
def test_hot_spares_replace_a_lost_node(submit: Callable[..., SlurmJob], slurm_knows: bool) -> None:
    """Slurm notices the loss long after perdure. Until then srun keeps waiting; afterwards Slurm must keep the job."""
    if node_daemon("n1") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    job = submit(active_world_size=6, respawn="false")
    before = job.wait_round(0, size=6)
    assert {each["SLURMD_NODENAME"] for each in before.values()} == {"n0", "n1", "n2"}
    try:
        kill_node("n1")
        after = job.wait_round(1, size=6)
        if slurm_knows:
            slurm("scontrol", "update", "nodename=n1", "state=down", "reason=lost")
            until(lambda: job.slurm_state()["NumNodes"] == "3", job.describe)
            assert job.slurm_state()["JobState"] == "RUNNING"
        assert [after[rank]["SLURMD_NODENAME"] for rank in range(6)] == ["n0", "n0", "n3", "n3", "n2", "n2"]
        assert [after[rank]["pid"] for rank in (0, 1, 4, 5)] == [before[rank]["pid"] for rank in (0, 1, 4, 5)]
        (job.folder / "finish").touch()
        until(lambda: job.slurm_state()["JobState"] != "RUNNING", job.describe)
        slurm("scontrol", "update", "nodename=n1", "state=down", "reason=lost")  # until then, the job is COMPLETING
        assert job.wait_end() == ("COMPLETED", "0:0")
        assert job.ranks(2) == {}
        assert ("srun still waits" in job.output.read_text()) is not slurm_knows
    finally:
        heal(list(NODES))


def test_the_job_survives_losing_the_controllers_node_twice(submit: Callable[..., SlurmJob]) -> None:
    """An agent starts a failover controller and hot spares take over. The job ends although its batch host is lost."""
    if node_daemon("n0") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    tasks = ("--ntasks-per-node=2", "--cpus-per-task=4")
    job = submit(options=tasks, ranks=1, active_world_size=4, respawn="false", takeover_timeout=3)
    rounds = [job.wait_round(0, size=4)]
    until(lambda: job.log("running"), job.describe)
    try:
        kill_node("n0")
        rounds.append(job.wait_round(1, size=4))
        slurm("scontrol", "update", "nodename=n0", "state=down", "reason=lost")
        until(lambda: job.slurm_state()["NumNodes"] == "3", job.describe)
        assert job.slurm_state()["JobState"] == "RUNNING"

        # n1 is first in line, but on a busy machine a later node may be faster. n3 has only hot spares.
        (leads,) = [node for node in NODES if job.endpoint()["process"][1] in processes(SLURMD_NODENAME=node)]
        kill_node(leads)
        until(lambda: job.endpoint()["incarnation"] == 3, job.describe)
        rounds.append(job.wait_round(1 if leads == "n3" else 2, size=4))
        places = [" ".join(assigned[rank]["SLURMD_NODENAME"] for rank in range(4)) for assigned in rounds]
        assert places == ["n0 n0 n1 n1", "n2 n2 n1 n1", "n2 n2 n1 n1".replace(leads, "n3")]
        seen = {(rank, each["SLURMD_NODENAME"], each["pid"]) for assigned in rounds for rank, each in assigned.items()}
        assert len(seen) == len({each[:2] for each in seen}), "surviving ranks must keep their processes"
        (job.folder / "finish").touch()
        # Until Slurm notices that the node is lost, it waits for the job to end there.
        until(lambda: job.slurm_state()["JobState"] in ("COMPLETING", "CANCELLED"), job.describe)
        assert job.verdict()["code"] == 0
    finally:
        heal(list(NODES))
    assert job.wait_end() == ("CANCELLED", "0:0")


def test_the_controller_is_killed(submit: Callable[..., SlurmJob]) -> None:
    """Training is not affected. The controller is restarted and handles later faults."""
    job = submit(**IN_PLACE)
    before = job.wait_round(0, size=8)
    until(lambda: job.log("running"), job.describe)
    os.kill(job.endpoint()["process"][1], signal.SIGKILL)
    until(lambda: job.endpoint()["incarnation"] == 2, job.describe)
    until(lambda: len([line for line in job.log("agent") if "is back" in line["text"]]) == 4, job.describe)
    assert job.ranks(0) == before
    assert job.ranks(1) == {}

    os.kill(before[7]["pid"], signal.SIGKILL)
    after = job.wait_round(1, size=7)
    assert {each["pid"] for each in after.values()} == {before[rank]["pid"] for rank in range(7)}
    assert job.finish() == ("COMPLETED", "0:0")
    assert job.endpoint()["incarnation"] == 2


SAVES = """
import time, torch, perdure

@perdure.resilient
def train(round):
    torch.distributed.init_process_group("gloo")
    state = {"weight": torch.zeros(1)}
    for step in range((round.checkpointer.restore(state) or 0) + 1, 1_000_000):
        torch.distributed.all_reduce(state["weight"])
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            break
        time.sleep(0.05)

train()
"""


def test_preempted_jobs_are_requeued_and_resume(submit: Callable[..., SlurmJob], tmp_path: Path) -> None:
    """With a GraceTime, Slurm signals only the tasks, and the job ends by itself within that time."""
    if not {"gr", "hi"} <= set(slurm("sinfo", "-h", "-o", "%R").split()):
        pytest.skip("this cluster has no partitions gr (with a GraceTime) and hi (that preempts)")
    at_once = submit(options=("--nodes=2", "--partition=lo"), ranks=1, respawn="false")
    script = tmp_path / "own.sh"
    script.write_text('#!/bin/bash -e\nsrun perdure run -- "$@" || perdure requeue --exit-code $?\n')
    own = submit(script=script, options=("--exclusive", "--partition=gr", "--open-mode=append"), respawn="false")
    trainer = ("python", "-c", SAVES)
    tasks = ("--nodes=1", "--partition=gr", "--ntasks-per-node=2", "--cpus-per-task=4")
    with_grace = submit(*trainer, options=tasks, ranks=1, save="ckpt", save_interval=10, preempt_time=8, **IN_PLACE)
    at_once.wait_round(0, size=2)
    own.wait_round(0, size=1)
    until(lambda: with_grace.log("checkpoint"), with_grace.describe)
    slurm("srun", "--partition=hi", "--nodes=4", "--exclusive", "true")

    own.wait_round(0, size=1, attempt=2)
    assert own.finish() == ("COMPLETED", "0:0")
    at_once.wait_round(0, size=2, attempt=2)
    assert at_once.finish() == ("COMPLETED", "0:0")
    until(lambda: with_grace.slurm_state()["Restarts"] == "1", with_grace.describe)
    # Until the next controller starts, the log is still that of the first attempt.
    until(lambda: any("resumes from" in line["text"] for line in with_grace.log("running")), with_grace.describe)
    reported = (with_grace.run_dir / "attempt-1" / "perdure.log").read_text()
    [step] = re.findall(r"all ranks stop after step (\d+)", reported)
    assert with_grace.log("running")[0]["text"].endswith(f"resumes from step {step}")
    assert re.search(r"STOPPING .*preempted", reported)
    assert "preempted" in (with_grace.run_dir / "attempt-1" / "verdict.json").read_text()
    assert re.search(r"ENDED .*preempted", own.output.read_text())


def test_only_the_third_sigterm_to_the_controller_of_a_batch_job_forces_its_end(submit) -> None:
    never_stops = SAVES.replace("            break", "            pass")
    # The job would end by itself once the step of the stop is committed.
    never_stops = never_stops.replace("round.checkpointer.due(step)", "step == 10")
    settings = {"save": "ckpt", "save_interval": 10, "preempt_time": 3000}
    job = submit("python", "-c", never_stops, options=("--nodes=1",), ranks=1, **settings)
    until(lambda: job.log("checkpoint"), job.describe)
    for is_handled in (lambda: job.log("stop_step"), lambda: "only a third one" in job.output.read_text()):
        os.kill(job.endpoint()["process"][1], signal.SIGTERM)
        until(is_handled, job.describe)
        time.sleep(REPEAT_WINDOW_S)  # an earlier signal would be a duplicate
        assert not job.log("ending")
    os.kill(job.endpoint()["process"][1], signal.SIGTERM)
    assert job.wait_end() == ("FAILED", "143:0"), job.describe()


def test_a_suspended_job_continues_and_ends_with_its_slurm_step(submit: Callable[..., SlurmJob]) -> None:
    limits = {"soft_timeout": 5, "hard_timeout": 6, "heartbeat_interval": 1, "heartbeat_timeout": 6}
    job = submit(
        options=("--nodes=2",), ranks=1, takeover_timeout=4, num_job_retries_on_failure=0, **limits, **IN_PLACE
    )
    before = job.wait_round(0, size=2)
    until(lambda: job.log("running"), job.describe)
    slurm("scontrol", "suspend", job.id)
    frozen = time.monotonic()
    until(lambda: time.monotonic() > frozen + 9, "longer than all limits")
    slurm("scontrol", "resume", job.id)
    until(lambda: [line for line in job.log("frozen") if "this agent" in line["text"]], job.describe)
    os.kill(before[0]["pid"], signal.SIGKILL)
    assert job.wait_round(1, size=1)[0]["pid"] == before[1]["pid"], "the suspension must not cost a process"
    assert job.endpoint()["incarnation"] == 1
    slurm("scancel", f"{job.id}.0")
    assert job.wait_end() in (("FAILED", "91:0"), ("FAILED", "137:0")), "expected the same result as for a killed srun"


def test_orphans_of_a_killed_slurmstepd_keep_working_and_end_with_the_job(submit: Callable[..., SlurmJob]) -> None:
    """Slurm no longer tracks the orphans, so `scancel` does not reach them. The controller is killed too."""
    if node_daemon("n0") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    job = submit(options=("--nodes=3",), ranks=1, takeover_timeout=3, **IN_PLACE)
    before = job.wait_round(0, size=3)
    stepd = step_daemon(parent_of(before[2]["pid"]))
    assert stepd is not None
    os.kill(stepd, signal.SIGKILL)
    os.kill(before[1]["pid"], signal.SIGKILL)
    after = job.wait_round(1, size=2)
    assert [after[rank]["pid"] for rank in (0, 1)] == [before[rank]["pid"] for rank in (0, 2)]
    try:
        kill_node("n0")
        slurm("scancel", job.id)
        until(lambda: not list(processes(SLURM_JOB_ID=job.id)), lambda: f"left: {job.left()}", 60.0)
    finally:
        heal(list(NODES))


def test_only_one_job_of_an_array_is_requeued(submit: Callable[..., SlurmJob]) -> None:
    """The job that shares its id with the array requests a requeue while the other job runs."""
    train = """
def train(round):
    environ, again = os.environ, Path("again")
    if environ["SLURM_JOB_ID"] != environ["SLURM_ARRAY_JOB_ID"]:
        while not again.exists():
            time.sleep(0.05)
    elif "SLURM_RESTART_COUNT" in environ:
        again.touch()
    else:
        sys.exit(75)
"""
    trainer = f"import os, sys, time, perdure\nfrom pathlib import Path{train}perdure.resilient(train)()"
    array = submit("python", "-c", trainer, options=("--nodes=1", "--array=1-2"), ranks=1, own_run_dir=False)

    until(lambda: slurm("scontrol", "show", "job", array.id).count("JobState=COMPLETED") == 2, array.describe)
    assert slurm("scontrol", "show", "job", array.id).count("Restarts=1") == 1


def test_a_chain_continues_one_training_until_it_has_finished(submit: Callable[..., SlurmJob], tmp_path) -> None:
    """Element 1 is stopped, so 2 may have other arguments. It fails, so 3 may not. 4 finishes, and 5 is refused."""
    trainer = """
import os, time, perdure

@perdure.resilient
def train(round):
    step = round.checkpointer.restore({"seen": []}) or 0
    print(f"element {os.environ['SLURM_ARRAY_TASK_ID']} resumes: {step > 0}", flush=True)
    if os.environ['SLURM_ARRAY_TASK_ID'] == '2':
        perdure.forbid_restart('injected')
        raise ValueError
    if step:
        return
    round.checkpointer.save(step := 1, {"seen": []}, last=True).wait(100)
    os.system("perdure stop &")
    while not round.should_stop(step := step + 1):
        time.sleep(0.05)
    round.checkpointer.save(step, {"seen": []}, last=True)

train()
"""
    script = tmp_path / "chain.sbatch"
    script.write_text(SCRIPT.read_text().replace('-- "$@" &', '-- "$@" --lr=$((SLURM_ARRAY_TASK_ID % 2)) &'))
    options = {"options": ("--nodes=1", "--array=1-5%1"), "script": script, "ranks": 1, "own_run_dir": False}
    array = submit("python", "-c", trainer, save=tmp_path / "saves", **options)

    until(lambda: not slurm("squeue", "--noheader", f"--jobs={array.id}"), array.describe, within_s=400)
    output = array.output.read_text()
    assert re.findall(r"element (\d) resumes: (\w+)", output) == [("1", "False"), ("2", "True"), ("4", "True")]
    assert output.count(f"continuing the unfinished training of array element {array.id}_1") == 1
    assert "that training has finished" in output
    assert "had other arguments" in output
    assert "ExitCode=96:0" in slurm("scontrol", "show", "job", f"{array.id}_5")


def test_a_heterogeneous_job_is_one_world(submit: Callable[..., SlurmJob]) -> None:
    more = (":", "--nodes=2", "--ntasks-per-node=2", "--cpus-per-task=4", "--no-kill")
    job = submit(options=("--nodes=1", *more), ranks=1, respawn="false")
    assigned = job.wait_round(0, size=5)
    places = [(assigned[rank]["LOCAL_RANK"], assigned[rank]["LOCAL_WORLD_SIZE"]) for rank in range(5)]
    assert places == [("0", "1"), ("0", "2"), ("1", "2"), ("0", "2"), ("1", "2")]
    assert job.finish() == ("COMPLETED", "0:0")


def test_a_ranks_exit_code_reaches_a_job_with_one_task(submit: Callable[..., SlurmJob]) -> None:
    """The controller runs beside srun even if there is only one agent."""
    job = submit(options=("--nodes=1",), ranks=4, respawn="false")
    job.wait_round(0, size=4)
    job.let_rank_exit(2, 16)
    assert job.wait_end() == ("FAILED", "16:0")
    assert job.verdict()["code"] == 16


def test_a_warning_signal_can_be_ignored_and_scancel_ends_the_job(submit: Callable[..., SlurmJob]) -> None:
    """A trainer may want to handle the warning signal itself."""
    job = submit(options=("--nodes=2",), respawn="false", exit_signal_handler="false")
    before = job.wait_round(0, size=4)
    until(lambda: job.log("running"), job.describe)
    slurm("scancel", "--signal=USR1", f"{job.id}.0")
    slurm("scancel", "--batch", "--signal=USR1", job.id)
    until(lambda: job.log("notice"), job.describe)
    alive = {each["pid"] for each in before.values()}
    assert alive <= set(processes(SLURM_JOB_ID=job.id))
    assert job.endpoint()["incarnation"] == 1

    slurm("scancel", job.id)
    assert job.wait_end() == ("CANCELLED", "143:0")
    assert job.verdict()["code"] == 143
    assert job.verdict()["reason"] == Mentions("scancel", "SIGTERM")
    assert "forwarding" not in job.output.read_text()
    assert not alive & set(processes(SLURM_JOB_ID=job.id))


def test_a_requeued_job_starts_with_fresh_state(submit: Callable[..., SlurmJob]) -> None:
    """The second attempt does not reuse the first one's address, keys, journal or exit status."""
    job = submit(options=("--nodes=2",), respawn="false")
    job.wait_round(0, size=4)
    first = job.endpoint()
    job.let_rank_exit(1, 75)
    job.wait_round(0, size=4, attempt=2)
    second = job.endpoint()
    assert (first["attempt"], second["attempt"], second["incarnation"]) == (1, 2, 1)
    assert first["server_public"] != second["server_public"]
    assert '"code": 75' in (job.run_dir / "attempt-1" / "verdict.json").read_text()
    assert job.finish() == ("COMPLETED", "0:0")
    assert job.slurm_state()["Restarts"] == "1"


def test_a_failing_job_is_requeued_until_its_retries_are_used_up(submit: Callable[..., SlurmJob]) -> None:
    train = "def train(round):\n    round.ping(1)\n    raise ValueError('a broken device')"
    trainer = ("python", "-c", f"import perdure\n{train}\nperdure.resilient(train)()")
    job = submit(*trainer, options=("--nodes=1",), ranks=1, num_in_job_restarts=0, num_job_retries_on_failure=1)
    assert job.wait_end() == ("FAILED", "90:0"), job.describe()
    assert job.slurm_state()["Restarts"] == "1"
    assert "forwarding SIGTERM" not in job.output.read_text()
    assert "not requeuing: retried 1 time without progress" in job.verdict()["cause"]
    assert '"code": 75' in (job.run_dir / "attempt-1" / "verdict.json").read_text()


def test_a_requeue_avoids_the_node_whose_rank_keeps_dying(submit: Callable[..., SlurmJob]) -> None:
    train = (
        "def train(round):\n    round.ping(1)\n    os.environ['SLURMD_NODENAME'] == 'n1' and os.kill(os.getpid(), 9)"
    )
    trainer = ("python", "-c", f"import os, perdure\n{train}\nperdure.resilient(train)()")
    settings = {"min_world_size": 2, "num_in_job_restarts": 1, "network_interface": "lo"}
    job = submit(*trainer, options=("--nodes=2", "--exclude=n2"), ranks=1, **settings)
    assert job.wait_end() == ("COMPLETED", "0:0"), job.describe()
    state = job.slurm_state()
    assert (state["Restarts"], state["NodeList"]) == ("1", "n[0,3]")


@pytest.mark.timed
def test_a_step_without_slurm_commands_survives_its_batch_node_and_is_requeued(submit, tmp_path: Path) -> None:
    """As in a container, only the tasks have perdure in PATH, and only the batch script has Slurm's commands."""
    if node_daemon("n0") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    tools, prolog, script = Path(sys.executable).parent, tmp_path / "image", tmp_path / "job.sbatch"
    prolog.write_text(f"#!/bin/sh\necho export PATH={tools}\n")
    prolog.chmod(0o755)
    options = ["--reserves=1", "--no-respawn", "--takeover-timeout=3", "--network-interface=lo"]
    made = slurm(f"{tools}/perdure", "slurm", *options, f"--srun=task-prolog={prolog}", "--", "true")
    host_path = f"{Path(shutil.which('srun')).parent}:/usr/bin:/bin"
    script.write_text(made.replace("\nset -u\n", f"\nset -u\nPATH={host_path}\n"))
    job = submit(script=script, ranks=1)
    job.wait_round(0, size=1)
    until(lambda: job.log("running"), job.describe)
    try:
        kill_node("n0")
        slurm("scontrol", "update", "nodename=n0", "state=down", "reason=lost")
        assert job.wait_round(1, size=1)[0]["SLURMD_NODENAME"] == "n1"
        job.let_rank_exit(0, 75)
        job.wait_round(0, size=1, attempt=2)
        assert (job.run_dir / f"release-{job.id}-0.taken").exists()
        job.let_rank_exit(0, 16)
        assert job.wait_end() == ("FAILED", "16:0"), job.describe()
    finally:
        heal(["n0"])


def test_agents_that_cannot_start_end_the_job(submit: Callable[..., SlurmJob]) -> None:
    job = submit(options=("--nodes=2",), ranks=0)
    assert job.wait_end() == ("FAILED", "78:0")
    assert "--nproc 0" in job.output.read_text()


def test_srun_is_killed(submit: Callable[..., SlurmJob]) -> None:
    """Slurm ends the step. The controller detects dead agents on its own machine; otherwise the batch script acts."""
    job = submit(options=("--nodes=2",), respawn="false", num_job_retries_on_failure=0)
    job.wait_round(0, size=4)
    os.kill(job.srun(), signal.SIGKILL)
    assert job.wait_end() in (("FAILED", "91:0"), ("FAILED", "137:0"))


def test_the_gpt_example_recovers_from_losing_rank_0(submit: Callable[..., SlurmJob]) -> None:
    trainer = ("python", str(ROOT / "examples" / "train_gpt.py"), "--steps=40")
    saves = {"save": "ckpt", "save_interval": 5, "on_busy": "wait"}  # otherwise a slow disk skips the last checkpoint
    job = submit(*trainer, options=("--nodes=3",), ranks=1, active_world_size=2, **saves, **IN_PLACE)
    plan = job.folder / "plan.toml"
    plan.write_text('[[fault]]\nkind = "sigkill"\nrank = 0\nstep = 12')
    perdure = Path(sys.executable).with_name("perdure")
    until(job.run_dir.exists, job.describe)
    broken = subprocess.run([perdure, "chaos", plan, "--run-dir", job.run_dir], capture_output=True, text=True)
    assert "1 of 1 diagnosed correctly" in broken.stdout, broken.stderr
    assert job.wait_end() == ("COMPLETED", "0:0"), job.describe()
    output = job.output.read_text()
    assert len(job.log("recovered")) == 1
    steps = [(int(step), int(round)) for step, round in re.findall(r"step=(\d+) loss=\S+ round=(\d+)", output)]
    # Checkpoints may still be in progress when the rank is killed, and training may be a few steps further.
    resumed = job.log("recovered")[0].get("resume_step") or 0
    assert steps[:2] == [(5, 0), (10, 0)]
    assert [step for step, round in steps if round == 1] == [step for step in range(5, 41, 5) if step > resumed]
    safe = [line["step"] for line in job.log("checkpoint") if line["round"] == 0]
    assert resumed >= max(safe, default=0)
    published = [line["text"] for line in job.log("checkpoint")]
    assert published[-1].startswith("step 40 (round 1) is committed: 2 ranks")
    assert "final step=40" in output
