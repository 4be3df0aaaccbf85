"""perdure's main job: an unedited Megatron script on GPUs under one `srun` line, with perdure from a wheel."""

import json
import re
import signal
import subprocess
from contextlib import contextmanager

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...slurm.harness import heal, slurm, until
from ...slurm.readme import submitted_plainly, user_environment
from ...suites import in_release
from ..extra_packages import python_path
from .jobs import reports, resumed_from, tracked_step, weights
from .slurm_jobs import WITHIN_S, fail_gpu, job_in, launched, lose_node, node_of, plain_weights, wheel_environment

# The cluster's nodes are on one machine, and only the stub gives each of them its own GPU 0.
pytestmark = [pytest.mark.slurm, pytest.mark.timed, pytest.mark.stub]

BATCH_SCRIPT = r"""#!/bin/bash
#SBATCH --nodes=4 --ntasks-per-node=1 --no-kill --requeue --open-mode=append
srun --no-kill --kill-on-bad-exit=0 \
    perdure run --nproc 1 --active-world-size 2 --soft-timeout 30 --standby-interval 1 \
    --run-dir run --network-interface lo train.py "$1" || perdure requeue --run-dir run --exit-code $?
"""
"""Two nodes are spares. The interval of the standby checkpoints is fixed, so that no measured time decides a step."""
EVENTS = [
    "raise:1:4",
    "hang:0:8",
    *("barrier:11", "kill:0:11"),
    "sticky:1:13",
    *("barrier:15", "hold:1:15"),
    *("hold:0:17", "hold:1:17"),
    *("barrier:20", "hold:0:20"),
]
ROOT_CAUSES = [
    (1, "exception", "RuntimeError: on purpose"),
    (0, "soft_hang", "no progress"),
    (0, "signal", "SIGKILL"),
    (1, "exception", "CUDA error: device-side assert"),
    (1, "health_check", "Xid 79"),
]
"""The rank, the kind and a part of the description of each fault before the loss of a node."""
LINE_WITHOUT_SPARE = """
    srun --nodes=2 --ntasks-per-node=1 --kill-on-bad-exit=0
    perdure run --nproc 1 --standby-interval 1 --run-dir run --network-interface lo train.py
"""
EVENTS_IN_EVALUATIONS = [
    "raise:1:3",
    *("barrier:7", "hold:0:7", "kill:0:7"),
    *("slow:0:8", "hold_in_evaluation:0:9", "raise_in_evaluation:0:9"),
    "hold_in_evaluation:0:18",
]
BRIDGE = "train_on_slurm.py"
MEGATRON_LM = "train_lm_on_slurm.py"


@pytest.fixture
def env(gpus, temporary, tmp_path):
    return wheel_environment(gpus, temporary, tmp_path)


@contextmanager
def submitted(job, events, env):
    script = job.folder / "job.sbatch"
    script.write_text(BATCH_SCRIPT)
    command = "sbatch", "--parsable", f"--output={job.output}", str(script), json.dumps(events)
    job.id = subprocess.check_output(command, cwd=job.folder, env=env, text=True, timeout=WITHIN_S).strip()
    try:
        yield
    finally:
        job.clean_up()


def errors_in_log(job):
    lines = map(json.loads, (job.run_dir / "perdure.jsonl").read_text().splitlines())
    return [(line["event"], line["rank"]) for line in lines if line["level"] == "error"]


def wait_for_checkpoint(job, step):
    until(lambda: any(line["step"] == step for line in job.log("checkpoint")), job.describe)


def check_root_causes_in_log(job, causes):
    expected = [("fault", 1), ("hang", 0), ("fault", 0), ("fault", 1), ("fault", 1), ("node_lost", None)]
    # The agent may report an Xid before or after the rank's error.
    errors = [error for error in errors_in_log(job) if error[0] not in ("slot_empty", "ending", "ended")]
    assert errors == [*expected, ("fault", 0)], job.describe()
    assert [(line["rank"], line["kind"]) for line in job.log("recovered")] == [each[:2] for each in causes]
    assert re.search("never entered all_reduce .* rank 1 waits", job.log("hang")[0]["text"])


def check_root_causes_in_inspect(job, causes, programs):
    command = str(programs / "perdure"), "inspect", str(job.run_dir)
    failed = map(json.loads, slurm(*command, "--json").splitlines())
    rows = re.findall(r"\d\d:\d\d(?::\d\d)? rank (\d+): (.*?); cost: ", " ".join(slurm(*command).split()))
    for round, (named, row), (rank, kind, text) in zip(failed, rows, causes, strict=True):
        assert (round["cause"]["rank"], round["cause"]["kind"], round["companions"]) == (rank, kind, [])
        assert int(named) == rank
        assert text in row


def check_xid(job, broken):
    """The log names the Xid and the spare, and the node `broken` gets no rank again."""
    nodes = [[each["node"] for each in reports(job, "begin") if each["rank"] == rank] for rank in (0, 1)]
    (recovered,) = (line for line in job.log("recovered") if "Xid 79" in line["text"])
    round = recovered["round"]
    assert f"{nodes[1][round]}/0" in recovered["text"]
    assert broken not in nodes[0][round:] + nodes[1][round:]
    assert any("Xid 79" in line["text"] for line in job.log("slot_empty"))


def check_processes(job, lost_rank, *, in_process):
    """With the in-process restart, only the SIGKILL, both errors of a GPU and the lost node cost a process."""
    first_rounds = [[0, 1, 2, 3, 4, 5, 6]] * 2
    if in_process:
        first_rounds = [[0, 0, 0, 3, 3, 3, 3], [0, 0, 0, 0, 4, 5, 5]]
        first_rounds[lost_rank][-1] = 6
    for rank, expected in enumerate(first_rounds):
        pids = [each["pid"] for each in reports(job, "begin") if each["rank"] == rank]
        assert [pids.index(pid) for pid in pids] == expected, job.describe()


@pytest.mark.parametrize("in_process", [False, in_release(True)], ids=["new_processes", "in_process"])
def test_bridge_survives_every_kind_of_fault_with_the_bits_of_plain_bridge(env, gpus, tmp_path, in_process):
    job = job_in(tmp_path / "job", BRIDGE)
    job_env = env | {"IN_PROCESS": str(int(in_process))}
    lost = []
    try:
        with submitted(job, EVENTS, job_env):
            replaced = fail_gpu(job, gpus, rank=1, step=15)
            wait_for_checkpoint(job, 14)
            lost_rank = lose_node(job, lost, step=17)
            without_spare = fail_gpu(job, gpus, rank=0, step=20)

            # The requeued job stays pending until the lost node is back.
            until(lambda: job.slurm_state()["JobState"] == "PENDING", job.describe, WITHIN_S)
            assert (job.verdict()["code"], tracked_step(job)) == (ExitCode.REQUEUE, 19), job.describe()
            assert {10, 12, 14, 19} <= {line["step"] for line in job.log("standby")}, job.describe()
            causes = [*ROOT_CAUSES, (lost_rank, "node_lost", "is lost")]
            check_root_causes_in_log(job, causes)
            check_root_causes_in_inspect(job, [*causes, (0, "health_check", "Xid 79")], tmp_path / "venv" / "bin")
            check_processes(job, lost_rank, in_process=in_process)
            check_xid(job, replaced)

            slurm("scontrol", "hold", job.id)  # `heal` waits for an idle node
            heal(lost)
            for node in (replaced, without_spare):
                gpus.lost(0, on=False, node=node)
            slurm("scontrol", "release", job.id)
            until(lambda: reports(job, "end"), job.describe, WITHIN_S)
            assert job.wait_end() == ("COMPLETED", "0:0"), job.describe()
    finally:
        heal(lost)
    assert errors_in_log(job) == []

    # No periodic checkpoint is ever due. Only the lost node costs finished steps, because its memory is gone.
    assert resumed_from(job) == [0, 3, 7, 10, 12, 14, 14, 19], job.describe()
    assert all(each["setup"] == ["nccl", "cuda", "torch.bfloat16", True] for each in reports(job, "begin"))
    assert {each["chunks"] for each in reports(job, "begin")} == {2}
    assert weights(job) == plain_weights(tmp_path / "plain", BRIDGE, env)
    assert "the launcher wins" not in job.output.read_text()
    assert "the job's value wins" not in job.output.read_text()


@pytest.mark.release
@pytest.mark.parametrize(("script", "in_process"), [(MEGATRON_LM, True), (BRIDGE, False)])
def test_faults_and_a_preemption_in_evaluations_lose_at_most_one_step(env, tmp_path, script, in_process):
    job = job_in(tmp_path / "job", script)
    job_env = env | {"IN_PROCESS": str(int(in_process))}
    with launched(job, LINE_WITHOUT_SPARE, EVENTS_IN_EVALUATIONS, job_env) as srun:
        node_of(job, "hold:0:7")
        assert len({each["pid"] for each in reports(job, "begin")}) == (2 if in_process else 4)
        (job.folder / "continue:7").touch()

        node_of(job, "hold_in_evaluation:0:9")
        wait_for_checkpoint(job, 8)
        (job.folder / "continue:9").touch()

        node_of(job, "hold_in_evaluation:0:18")
        slurm("scancel", "--signal=TERM", f"{job.id}.0")
        until(lambda: job.log("stop_step"), job.describe)
        (job.folder / "continue:18").touch()
        srun.wait(WITHIN_S)
        assert job.verdict()["code"] == 128 + signal.SIGTERM, job.describe()
    stopped_at = tracked_step(job)
    assert stopped_at >= 18

    with launched(job, LINE_WITHOUT_SPARE, EVENTS_IN_EVALUATIONS, job_env) as srun:
        assert srun.wait(WITHIN_S) == 0, job.describe()
    assert resumed_from(job) == [0, 2, 6, 8, stopped_at], job.describe()
    assert all(each["setup"] == ["nccl", "cuda", "torch.bfloat16", True] for each in reports(job, "begin"))
    assert weights(job) == plain_weights(tmp_path / "plain", script, env)


# ---- the README's line, for a script that keeps Megatron's writer ---------------------------------------------------


def with_readmes_line(job, events, env):
    """Submit the line for one node of two GPUs and its spare."""
    return submitted_plainly(job, env | {"RESHARDABLE": "1"}, nodes=1, nproc=2, arguments=[json.dumps(events)])


def steps_at_risk(job):
    """Return the steps that a failed process costs now. The log repeats `AT_RISK` only for a large change."""
    command = ["perdure", "status", job.run_dir, "--json"]
    done = subprocess.run(command, env=user_environment(), capture_output=True, timeout=WITHIN_S)
    risk = json.loads(done.stdout)["at_risk"]
    if risk is None:  # the round has not measured it yet
        return job.log("at_risk")[-1]["process_steps"]
    return risk["process"]["steps"]


def fault_before(job, gpus, step, failing_gpus=()):
    """Release rank 0 into a fault before `step`. Return its node, and the earliest step that the stated risk allows."""
    node = node_of(job, f"hold:0:{step}")
    # The held job never learns its automatic intervals, so the first line comes only after the time of 60 steps.
    risks = until(lambda: job.log("at_risk"), job.describe, WITHIN_S)
    assert "Bridge writes the checkpoints itself" in risks[0]["text"]
    earliest = max(step - 1 - steps_at_risk(job), 1)
    for index in failing_gpus:
        gpus.xid(index, 79, node=node)
        gpus.lost(index, node=node)
    (job.folder / f"continue:{step}").touch()
    return node, earliest


def check_resumes_from_standbys(job, earliest_steps):
    """Bridge saves only the last step, so each resume is from a standby or a local checkpoint."""
    until(lambda: reports(job, "end"), job.describe, WITHIN_S)
    assert job.wait_end() == ("COMPLETED", "0:0"), job.describe()
    for resumed, earliest in zip(resumed_from(job)[1:], earliest_steps, strict=True):
        assert resumed >= earliest, job.describe()
    assert [each.name for each in job.folder.glob("checkpoints/*_000*")] == ["iter_0000020"]


@pytest.mark.release
def test_the_readmes_line_resumes_from_standbys_on_a_spare_and_after_a_requeue(env, gpus, tmp_path):
    job = job_in(tmp_path / "job", BRIDGE)
    events = ["hold:0:8", "hold:0:14", "kill:0:14", "hold:0:20"]
    with with_readmes_line(job, events, env):
        first_node, after_xid = fault_before(job, gpus, 8, failing_gpus=(0, 1))
        spare, after_kill = fault_before(job, gpus, 14)
        _, after_requeue = fault_before(job, gpus, 20, failing_gpus=(0,))
        check_resumes_from_standbys(job, [after_xid, after_kill, after_requeue])
        assert job.slurm_state()["Restarts"] == "1"
    (last_node,) = {each["node"] for each in reports(job, "end")}
    assert len({first_node, spare, last_node}) == 3
    for index in (0, 1):
        gpus.lost(index, on=False, node=first_node)
    gpus.lost(0, on=False, node=spare)
    assert weights(job) == plain_weights(tmp_path / "plain", BRIDGE, env)


@pytest.mark.release
def test_the_readmes_line_resumes_bridge_0_6_from_a_standby_on_a_spare(env, gpus, tmp_path):
    env = env | {"PYTHONPATH": gpus.environment(python_path("cuda/bridge-0.6"))["PYTHONPATH"]}
    job = job_in(tmp_path / "job", BRIDGE)
    with with_readmes_line(job, ["hold:0:8"], env):
        node, after_xid = fault_before(job, gpus, 8, failing_gpus=(0,))
        check_resumes_from_standbys(job, [after_xid])
    gpus.lost(0, on=False, node=node)
    assert "bridge-0.6" in job.output.read_text()
    assert weights(job) == plain_weights(tmp_path / "plain", BRIDGE, env)
