"""Nodes that join by address, and nodes that are taken away and replaced."""

import signal
import socket
import subprocess
from contextlib import closing

import pytest

from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.run_files.keys import new_keys
from perdure.worker_runtime.agent.processes.held_port import HeldPort

from ...warm import LightPopen, run_warm
from ..cluster import lose_node, reserves
from ..harness import PERDURE, SCRIPT, Job, command_line

STOPS = """
from trainer_kit import step_together

@perdure.resilient
def train(round):
    emit("entered", round)
    for step in range(1, 100_000):
        step_together(round, step)
        round.ping(step)
        if round.should_stop(step) or has_flag(f"last-{round.index}-{step}"):
            return emit("stopped", round)
        if round.rank == 0 and has_flag("release"):
            set_flag(f"last-{round.index}-{step + 1}")
        time.sleep(0.01)

train()
"""
UNNAMED = {"PERDURE_JOB": ""}


@pytest.fixture
def port():
    with closing(HeldPort()) as held:  # no other test may get the port while no controller listens
        yield held.number


def launcher(*words, **knobs):
    return lambda order: [f"--node-rank={order}", *(word.format(order) for word in words), *command_line(knobs)]


def test_two_nodes_with_only_a_master_address_and_a_range_continue_after_sigterm_to_one(launch):
    source = """
    def save(*_):
        emit("saved")
        sys.exit(0)

    signal.signal(signal.SIGTERM, save)
    emit("entered")
    wait_flag("release")
    """
    options = launcher("--nnodes=1:2", "--master_addr=127.0.0.1", "--master_port=29500")
    job = launch(source, head=SCRIPT, nodes=("n0", "n1"), launcher=options, env=UNNAMED)
    assert len(job.wait_round(0)) == 2
    job.wait_for(lambda: " RUNNING " in job.output("n0"), "the controller to see that all ranks have entered")
    evicted = job.agents.pop("n1")
    evicted.terminate()
    assert len(job.wait_round(1)) == 1
    assert (evicted.wait(60), len(job.events("saved"))) == (ExitCode.TERMINATED, 2)
    job.start_agent("n2", 1)
    assert (len(job.wait_round(2)), len(job.events("saved"))) == (2, 3), "the job grows again"
    assert job.finish() == 0
    assert (job.folder / "perdure-runs" / "127.0.0.1-29500" / "verdict.json").exists()


def test_a_job_that_started_small_grows_without_losing_a_step(launch, tmp_path, port):
    place = ["--nnodes=1:2", f"--rdzv-endpoint=127.0.0.1:{port}", "--run-dir=run"]
    options = launcher(*place, elastic_wait=0.1, save=tmp_path / "checkpoints")
    source = """
    import torch

    @perdure.resilient
    def train(round):
        state = {"steps": torch.zeros(1)}
        start = round.checkpointer.restore(state) or 0
        emit("entered", round, resumed=start, counted=int(state["steps"]))
        for step in range(start + 1, 100_000 if round.world_size == 1 else 0):
            state["steps"] += 1
            round.ping(step)
            if round.checkpointer.due(step):
                round.checkpointer.save(step, state)
            if round.should_stop(step):
                return emit("stopped", round, last=step)
            time.sleep(0.01)

    train()
    """
    job = launch(source, nodes=("n0",), launcher=options, env=UNNAMED)
    before = job.wait_round(0)
    job.start_agent("n1", 1)
    after = job.wait_round(1)
    last = job.events("stopped")[0].more["last"]
    assert [(after[rank].more["resumed"], after[rank].more["counted"]) for rank in (0, 1)] == [(last, last)] * 2
    assert after[0].key == before[0].key
    assert job.wait_end() == 0


def test_with_a_shared_run_directory_the_survivors_outlast_the_first_node(launch, port):
    options = launcher("--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{port}", "--run-dir=run", takeover_timeout=0.5)
    env = {**UNNAMED, "PERDURE_KEYS": new_keys().text(), "KUBERNETES_SERVICE_HOST": "127.0.0.1"}
    job = launch(STOPS, nodes=("n0", "n1"), launcher=options, env=env)
    before = job.wait_round(0)
    job.wait_log("running")  # a stop while ranks are still entering has no common step
    evicted = job.agents.pop("n0")
    evicted.terminate()
    assert evicted.wait(60) == ExitCode.TERMINATED
    job.wait_log("deputy")
    job.start_agent("n0", 0)
    assert job.wait_round(1)[1].key == before[1].key
    job.wait_log("running", "round 1 runs")
    for agent in job.agents.values():
        agent.terminate()
    assert job.wait_end() == ExitCode.TERMINATED
    assert len(job.events("stopped", round=1)) == 2
    job.assert_rounds(2)


def test_agents_and_commands_reach_a_separate_controller_with_a_file_of_keys(tmp_path, port):
    def perdure(*words):
        return run_warm([PERDURE, *words], torch=False, cwd=tmp_path)

    assert perdure("keys", "keys").returncode == 0
    reach = ["--controller", f"127.0.0.1:{port}", "--keys", str(tmp_path / "keys")]
    options = launcher(*reach, "--run-dir=private-{}", "--nnodes=2")
    job = Job(tmp_path / "job", STOPS, nodes=("n0", "n1"), launcher=options, env=UNNAMED, port=port, keys=reach[-1])
    try:
        job.start().start_controller()
        before = job.wait_round(0)
        lose_node(job, "n1")
        assert "30 s (replacement_timeout) for 1 node to replace n1" in job.wait_log("replacement")["text"]
        job.start_agent("n2", 1)
        assert job.wait_round(1)[0].key == before[0].key
        job.start_agent("n3", 2)
        job.wait_for(lambda: reserves(job) == {"n3/0"}, "a hot spare")
        assert perdure("drain", "n2", *reach).returncode == 0
        assert job.wait_round(2)[1].slot == "n3/0"
        (tmp_path / "plan.toml").write_text('[[fault]]\nkind = "sigkill"\nrank = 1\nafter = 0.1\n')
        accepted = perdure("chaos", "plan.toml", *reach)
        assert accepted.returncode == 0, accepted.stderr
        job.wait_round(3)
        assert "needs the job's keys" in perdure("stop", *reach[:2]).stderr
        assert perdure("stop", *reach).returncode == 0
        assert job.log("ended"), "the command returns after the controller's last line"
        assert job.wait_end() == ExitCode.TERMINATED
        job.assert_nothing_left()
    finally:
        job.kill_everything()


def test_plain_text_works_only_if_both_sides_ask_for_it(launch, port):
    options = launcher("--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{port}", "--run-dir=private-{}", "--plain-text")
    job = launch(STOPS, nodes=("n0", "n1"), launcher=options, env=UNNAMED)
    job.wait_round(0)
    keyed = {**job.env, "PERDURE_KEYS": new_keys().text(), "PERDURE_NODE": "n2"}
    job.run_dir = job.folder / "private-0"
    ways = ([f"--controller=127.0.0.1:{port}"], ["--agents=2", "--run-dir=private-0", f"--job={job.endpoint()['job']}"])
    others = [
        LightPopen([PERDURE, "run", *way, "train.py"], cwd=job.folder, env=keyed, stderr=subprocess.PIPE, text=True)
        for way in ways
    ]
    by_address, by_directory = (other.communicate(timeout=120)[1] for other in others)
    assert [other.returncode for other in others] == [ExitCode.USAGE] * 2
    assert "give all nodes the same keys" in by_address
    assert "runs without authentication, but this agent has keys" in by_directory
    assert not any("n2" in line["text"] for line in job.log())
    job.agents["n1"].send_signal(signal.SIGTERM)  # neither a range nor Kubernetes
    assert job.wait_end() == ExitCode.TERMINATED


@pytest.mark.release
def test_a_replacement_waits_for_its_name_until_an_evicted_node_whose_ranks_never_stop_is_gone(launch, port):
    knobs = {"on_sigterm": "drain", "preempt_time": 6}
    options = launcher("--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={port}", "--run-dir=run", **knobs)
    job = launch("run()", nodes=("n0", "n1"), launcher=options, env=UNNAMED)
    before = job.wait_round(0)
    evicted = job.agents["n1"]
    job.signal_agent(signal.SIGTERM, "n1")
    job.wait_log("planned")
    job.start_agent("n1", 1)
    assert job.wait_round(1)[0].key == before[0].key
    assert evicted.wait(60) == ExitCode.TERMINATED
    assert "must wait until the evicted one has exited" in job.output("n0")
    assert job.finish() == 0


def test_the_first_node_exits_if_its_port_is_taken(launch):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        options = launcher("--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{taken.getsockname()[1]}", "--run-dir=run")
        job = launch(launcher=options, env={"PERDURE_KEYS": new_keys().text()})
        assert job.wait_end() == ExitCode.USAGE
    assert "the port is already in use" in job.output()


def test_without_any_shared_directory_a_replacement_resumes_from_a_replica(launch, tmp_path, port):
    keys = tmp_path / "keys"
    keys.touch(0o600)
    keys.write_text(new_keys().text())
    local = {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": 50, "replication": 1}
    place = ["--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{port}", "--run-dir=private-{}", f"--keys={keys}"]
    source = "import saving_kit; from trainer_kit import step_together\n"
    source += "saving_kit.train_and_save(step_together, due=True)"
    job = launch(source, nodes=("n0", "n1"), launcher=launcher(*place, on_sigterm="drain", **local), env=UNNAMED)
    job.wait_round(0, "resumed")
    job.wait_for(lambda: " RUNNING " in job.output("n0"), "the controller to see that all ranks have entered")
    evicted = job.agents.pop("n1")
    evicted.terminate()
    assert evicted.wait(60) == ExitCode.TERMINATED
    job.start_agent("n2", 2)  # a node reads only the local checkpoints under its own name
    resumed = job.wait_round(1, "resumed")[1]
    assert (resumed.slot, resumed.more["local"], resumed.more["wrong"]) == ("n2/0", True, "")
    assert f"all ranks stop after step {resumed.more['step']}," in job.output("n0")
    assert job.finish() == 0
