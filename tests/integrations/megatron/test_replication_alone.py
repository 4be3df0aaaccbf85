"""An unedited Bridge script survives the loss of a node and its memory with `--replication 1`, under both writers."""

import json
import os
import shutil
import signal
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path

import pytest

from perdure.checkpoint_io.format.names import local_save
from perdure.cli.main import main
from perdure.protocol.host.private_tier import host_user, private_directory

from ...faults.processes import descendants_of
from ...mentions import Mentions
from ...slurm.harness import heal, shared_memory, until
from ...slurm.readme import submitted_plainly
from .fp8_jobs import SCRIPT, engine_environment, fp8_options, states
from .held_jobs import holds, wait_before
from .jobs import DEADLINE_S, logged, options, reports, resumed_from, weights
from .slurm_jobs import FP8, WITHIN_S, final_state, job_in, lose_node, node_of, plain_final_state, wheel_environment

STEP = 11
"""The node is lost before this step. By then, the job has measured its checkpoints."""
EVENTS = [f"barrier:{STEP}", *holds(STEP)]
WITH_SPARE = {"nproc": 1, "nodes": ("n0", "n1", "n2"), "active_world_size": 2, "min_world_size": 2, "replication": 1}


@contextmanager
def private_directory_of(home):
    directory = Path(private_directory(host_user(), str(home / "checkpoints")))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def promised_steps(job, directories, capsys):
    """Return how many steps a lost node may cost, once the status has caught up with the held job."""
    names = [path.parent.name for each in directories for path in each.glob("*/iter_*/__*.shard")]
    if not names or names.count(max(names)) < 4:  # two shards, each on two nodes
        return None
    main(["status", str(job.run_dir), "--json"])
    risk = json.loads(capsys.readouterr().out)["at_risk"]
    if risk is None or risk["node"]["resumes_from"] != "local":
        return None
    steps = risk["node"]["steps"]
    return steps if local_save(max(names)).step + steps >= STEP - 1 else None


def assert_kept_promise(job, directory, steps):
    _, resumed = resumed_from(job)
    assert resumed >= max(STEP - 1 - steps, 1)
    assert not job.log("lost_work")
    assert not directory.exists()
    assert str(directory) not in job.log("ended")[-1]["text"]


def take_node_of_rank_0(job, directory, capsys):
    """Take that node away before STEP, and return how many steps the job has said that this may cost."""
    wait_before(job, STEP)
    steps = job.wait_for(lambda: promised_steps(job, [directory], capsys), "a replicated checkpoint", DEADLINE_S)
    (pid,) = (each["pid"] for each in reports(job, "begin") if each["rank"] == 0)
    node = next(node for node, agent in job.agents.items() if pid in descendants_of(agent.pid))
    agent = job.agents.pop(node)
    for number, pid in product((signal.SIGSTOP, signal.SIGKILL), [agent.pid, *descendants_of(agent.pid)]):
        with suppress(ProcessLookupError):
            os.kill(pid, number)
    agent.wait(DEADLINE_S)
    shutil.rmtree(directory / node)
    return steps


def lose_rank_0(job, capsys):
    """Take the node of rank 0 away, and check the job after its end."""
    with private_directory_of(job.home) as directory:
        steps = take_node_of_rank_0(job, directory, capsys)
        assert job.wait_end(DEADLINE_S) == 0
        assert_kept_promise(job, directory, steps)


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.gpus(3)
@pytest.mark.xdist_group("bridge")
def test_perdures_writer_resumes_on_the_spare(pretrain, undisturbed, capsys):
    job = pretrain(options("dp", EVENTS, checkpoint={"save_interval": 500, "async_save": False}), **WITH_SPARE)
    lose_rank_0(job, capsys)
    assert weights(job) == undisturbed()


@pytest.mark.fault
@pytest.mark.gpus(3)
@pytest.mark.xdist_group("bridge")
def test_megatrons_writer_resumes_fp8_on_the_spare(pretrain, plain_states, capsys):
    given = fp8_options("delayed", EVENTS)
    job = pretrain(given, script=SCRIPT, **WITH_SPARE)
    lose_rank_0(job, capsys)
    assert logged(job, "at_risk")[0] == Mentions("model.fp8")
    assert states(job) == plain_states(given)


@pytest.mark.slurm
@pytest.mark.timed
@pytest.mark.stub
@pytest.mark.release
def test_the_readmes_line_keeps_its_promise_to_an_fp8_job_on_slurm(gpus, temporary, tmp_path, capsys):
    env = wheel_environment(gpus, temporary, tmp_path) | engine_environment(gpus)
    job = job_in(tmp_path / "job", FP8)
    lost = []
    try:
        with (
            private_directory_of(job.home) as directory,
            submitted_plainly(job, env, nodes=2, nproc=1, arguments=[json.dumps(EVENTS)]),
        ):
            first_nodes = {node_of(job, hold) for hold in holds(STEP)}
            on_nodes = {node: shared_memory(node) / directory.name for node in ("n0", "n1", "n2", "n3")}
            steps = until(lambda: promised_steps(job, on_nodes.values(), capsys), job.describe)
            lose_node(job, lost, step=STEP)
            shutil.rmtree(on_nodes[lost[0]])
            until(lambda: reports(job, "end"), job.describe, WITHIN_S)
            until(lambda: job.log("ended") and not any(each.exists() for each in on_nodes.values()), job.describe)
            assert job.verdict()["code"] == 0, job.describe()
            assert job.slurm_state()["Restarts"] == "0"
            assert_kept_promise(job, directory, steps)
    finally:
        heal(lost)
    assert {each["node"] for each in reports(job, "end")} - first_nodes, "the spare has got a rank"
    assert final_state(job) == plain_final_state(tmp_path / "plain", env)
