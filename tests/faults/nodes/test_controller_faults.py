"""The controller is killed, suspended or absent in each phase of a job, and training is not affected."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from perdure.worker_runtime.agent.processes.held_port import HeldPort

from ...suites import in_release
from ...warm import run_warm
from ..cluster import (
    STARTED,
    core_of,
    crash_controller,
    freeze,
    kill_controller,
    replace_controller,
    same_processes,
    stamp,
    started,
    wait_new,
    wait_phase,
)
from ..harness import KITS, PERDURE, Job
from ..processes import state_of

TWO = {"nodes": ("n0", "n1"), "nproc": 2}


HELD_IN_EACH_PHASE = """
if os.environ["PERDURE_GENERATION"] == "2":
    wait_flag("respawn")
elif os.environ["PERDURE_NODE"] == "n1":
    wait_flag("come")

def fault(round, step):
    if round.index == 1 and round.rank == 2:
        with round.atomic():
            emit("slow", round)
            wait_flag("unwind", round)

def leave(round):
    if round.rank == 0:
        wait_flag("leave", round)

run(fault, leave=leave)
wait_flag("exit")
emit("exit")
"""


def test_a_controller_crash_in_any_phase_changes_nothing(launch: Callable[..., Job]) -> None:
    """In each phase, a rank waits for a flag and so keeps the job there until the next controller has taken over."""
    job = launch(STARTED + HELD_IN_EACH_PHASE, **TWO)
    job.wait_log("agent", "n0 joined")
    job.wait_log("agent", "n1 joined")
    crash_controller(job, "forming")
    job.set_flag("come")
    first = job.wait_round(0)
    assert len(first) == 4

    for _ in range(3):
        crash_controller(job, "running")
    job.wait_log("listening", "incarnation 5")
    since = job.log().index(job.log("controller_back")[-1])
    wait_new(job, since, "agent", "n0 is back")
    wait_new(job, since, "agent", "n1 is back")
    same_processes(first, job)

    # The replacement of a dead rank is slow to reach the restart barrier.
    job.kill(first[1])
    started(job, first[1].slot, generation=2)
    crash_controller(job, "planning")
    job.set_flag("respawn")
    second = job.wait_round(1)
    assert job.survivors(first, second, dead={1}) == 3
    assert len(second) == 4

    # One rank is slow to leave the round.
    job.wait_event("slow")
    job.wait_log("recovered")
    since = stamp(job)
    job.kill(second[3])
    crash_controller(job, "aborting")
    job.set_flag("unwind")
    third = job.wait_round(2)
    assert job.survivors(second, third, dead={3}) == 3
    assert "not timed because of a controller failover" in wait_new(job, since, "recovered")

    job.set_flag("release")
    for rank in (1, 2, 3):
        job.wait_event("returned", rank=rank)
    crash_controller(job, "completing")
    same_processes(third, job)
    job.set_flag("leave")

    # The function has returned on all ranks, but the scripts are still running.
    job.wait_for(lambda: len(job.events("left")) == 4, "all ranks to leave the function")
    crash_controller(job, "released")
    job.set_flag("exit")
    assert job.wait_end() == 0
    assert len(job.events("exit")) == 4
    job.assert_rounds(3)
    assert job.log("listening")[-1]["incarnation"] == 9


def test_a_fault_while_there_is_no_controller_is_handled_by_the_next(launch: Callable[..., Job]) -> None:
    job = launch(**TWO)
    before = job.wait_round(0)
    wait_phase(job, "running")
    kill_controller(job)
    job.kill(before[0])
    replace_controller(job)
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={0}) == 3
    assert job.finish() == 0
    job.assert_rounds(2)
    assert "SIGKILL" in job.wait_log("recovered")["text"]


def test_a_machine_crash_during_an_abort_loses_no_fault(launch: Callable[..., Job]) -> None:
    """The fault is synced before ranks are interrupted. Truncating the journal simulates a machine crash."""
    job = launch(
        """
        def fault(round, step):
            if round.index == 0 and round.rank == 3 and has_flag("fail"):
                raise ValueError("on purpose")
            if round.index == 0 and round.rank == 2:
                with round.atomic():
                    emit("slow", round)
                    wait_flag("unwind", round)
        run(fault)
        """,
        env={"PYTHONPATH": f"{KITS}{os.pathsep}{KITS / 'injected'}", "FAULTS_SYNCED": "1"},
        **TWO,
    )
    before = job.wait_round(0)
    job.wait_event("slow")
    job.set_flag("fail")
    job.wait_for(lambda: (core := core_of(job)) and core.state.round.to_settle == {2}, "all others to have left")
    kill_controller(job)
    os.truncate(job.run_dir / "journal", int((job.folder / "synced").read_text().split()[-1]))
    assert "(aborting)" in replace_controller(job)
    job.set_flag("unwind")
    assert job.survivors(before, job.wait_round(1)) == 4
    assert job.finish() == 0
    job.assert_rounds(2)
    assert "ValueError" in job.wait_log("recovered")["text"]


@pytest.mark.release
def test_controller_crash_while_stopping(launch: Callable[..., Job]) -> None:
    """The job has received SIGTERM, and one rank on each node delays the stop."""
    job = launch(
        """
        def fault(round, step):
            if round.rank % 2:
                with round.atomic():
                    emit("slow", round)
                    wait_flag("unwind", round)
        run(fault)
        """,
        termination_grace_time=15,
        **TWO,
    )
    job.wait_round(0)
    for rank in (1, 3):
        job.wait_event("slow", rank=rank)
    job.signal_agent(signal.SIGTERM)
    crash_controller(job, "stopping")
    job.set_flag("unwind")
    assert job.wait_end() == 143


@pytest.mark.release
def test_restart_budgets_survive_a_controller_crash(launch: Callable[..., Job]) -> None:
    job = launch(max_rank_faults=2, **TWO)
    for index in range(3):
        before = job.wait_round(index)
        job.kill(before[index])
        if index < 2:
            after = job.wait_round(index + 1)
            assert job.survivors(before, after, dead={index}) == 3
            job.wait_for(lambda: len(job.log("recovered")) == index + 1, "the recovery's log line")  # noqa: B023
            crash_controller(job, "running")
    assert job.wait_end() == 90
    assert "3 rank faults, more than the limit of 2" in job.log("ended")[0]["text"]


FAILS = """
import signal, sys, traceback

def fail(_, frame):
    if not any(each.filename.endswith(("monitor.py", "lines.py")) for each in traceback.extract_stack(frame)):
        raise MemoryError
    signal.setitimer(signal.ITIMER_REAL, 0.01)  # the controller survives errors in its history and its log

if "controller" in sys.orig_argv:
    signal.signal(signal.SIGALRM, fail)
"""


@pytest.mark.parametrize("death", [signal.SIGKILL, signal.SIGALRM])
@pytest.mark.smoke
def test_an_agent_restarts_its_own_controller(
    launch: Callable[..., Job], tmp_path: Path, death: signal.Signals
) -> None:
    """The controller is killed, or exits with an uncaught exception."""
    (tmp_path / "sitecustomize.py").write_text(FAILS)
    job = launch(env={"PYTHONPATH": f"{KITS}{os.pathsep}{tmp_path}"})
    before = job.wait_round(0)
    wait_phase(job, "running")
    first = job.controller_pid()
    os.kill(first, death)
    wait_new(job, 0, "controller_back")
    assert job.controller_pid() != first
    wait_new(job, 0, "agent", "n0 is back")
    same_processes(before, job)
    job.kill(before[1])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 2
    assert job.finish() == 0
    job.assert_rounds(2)


@pytest.mark.parametrize("when", [in_release("waiting"), "working"])
def test_a_suspended_controller_reports_no_lost_agents_when_it_resumes(launch: Callable[..., Job], when: str) -> None:
    env = {"PYTHONPATH": f"{KITS}{os.pathsep}{KITS / 'injected'}", "FAULTS_SUSPEND": "1"}
    job = launch(heartbeat_interval=0.5, heartbeat_timeout=5, env=env, **TWO)
    before = job.wait_round(0)
    wait_phase(job, "running")
    assert job.controller is not None
    if when == "waiting":
        freeze(job.controller.pid)
    else:
        job.set_flag("suspend")
        job.wait_for(lambda: state_of(job.controller.pid) == "T", "the controller to suspend itself")
    time.sleep(8)
    since = stamp(job)
    job.controller.send_signal(signal.SIGCONT)
    wait_new(job, since, "frozen")
    job.kill(before[2])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={2}) == 3
    assert job.finish() == 0
    job.assert_rounds(2)
    assert not [x for x in job.log() if x["event"] in ("agent_lost", "node_lost")]


@pytest.mark.release
def test_a_fault_during_a_controller_suspension_is_handled_afterwards(launch: Callable[..., Job]) -> None:
    job = launch(**TWO)
    before = job.wait_round(0)
    wait_phase(job, "running")
    assert job.controller is not None
    freeze(job.controller.pid)
    job.kill(before[0])
    job.controller.send_signal(signal.SIGCONT)
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={0}) == 3
    assert job.finish() == 0


def second_controller(job: Job) -> "subprocess.CompletedProcess[str]":
    command = [str(PERDURE), "controller", "--run-dir", str(job.run_dir), "--agents", "2", "--host", "127.0.0.1"]
    return run_warm(command, torch=False, env=job.env, cwd=job.folder)


@pytest.mark.parametrize("stopped", [True, in_release(False)])
def test_a_second_controller_is_refused_by_the_lease(launch: Callable[..., Job], stopped: bool) -> None:
    job = launch(**TWO)
    before = job.wait_round(0)
    assert job.controller is not None
    if stopped:
        freeze(job.controller.pid)
    second = second_controller(job)
    job.controller.send_signal(signal.SIGCONT)
    assert second.returncode == 78
    assert "Traceback" not in second.stderr
    assert f"pid {job.controller.pid}" in second.stderr
    assert ("it is stopped (SIGSTOP" if stopped else "it is running") in second.stderr
    same_processes(before, job)
    assert job.finish() == 0
    job.assert_rounds(1)


def test_without_a_controller_the_agents_end_the_job_in_time(launch: Callable[..., Job]) -> None:
    job = launch(controller_timeout=8, heartbeat_timeout=7, **TWO)
    job.wait_round(0)
    wait_phase(job, "running")
    began = time.monotonic()
    kill_controller(job)
    job.controller = None
    assert job.wait_end() == 94
    assert 7.5 < time.monotonic() - began < 60
    for node in job.nodes:
        assert "no controller for 8 s (controller_timeout)" in job.output(node)
        assert "Traceback" not in job.output(node)


@pytest.fixture
def port() -> Iterator[int]:
    """Yield a port that stays reserved while no controller listens on it."""
    with closing(HeldPort()) as held:
        yield held.number


@pytest.mark.alone
def test_an_agent_starts_a_failover_controller_and_a_late_one_stands_by(launch: Callable[..., Job], port: int) -> None:
    """The failover controller keeps the settings and port, which the agents lack. When it dies, the late one leads."""
    job = launch(nodes=("n0", "n1"), nproc=1, takeover_timeout=3, port=port, agent_options=())
    before = job.wait_round(0)
    wait_phase(job, "running")
    kill_controller(job)
    job.wait_log("deputy", "the job had lost its controller")
    assert job.wait_log("listening", "incarnation 2")["text"].endswith(f":{port}")
    job.start_controller()
    job.wait_for(lambda: "this controller waits until it exits" in job.output("controller"), "the late controller")
    # An agent would restart its controller, and either that or the late one may get the lease.
    for agent in job.agents.values():
        os.kill(agent.pid, signal.SIGSTOP)
    assert job.controller is not None
    for incarnation in (3, 4):  # on a busy machine, the second agent has started a controller too
        os.kill(job.controller_pid(), signal.SIGKILL)
        job.wait_for(lambda wanted=incarnation: job.endpoint()["incarnation"] == wanted, "the next controller")
        if job.controller_pid() == job.controller.pid:
            break
    for agent in job.agents.values():
        os.kill(agent.pid, signal.SIGCONT)
    assert job.controller_pid() == job.controller.pid
    same_processes(before, job)
    assert job.finish() == 0
    job.assert_rounds(1)
    assert not [line for line in job.log("settings") if " was " in line["text"]], "settings changed on failover"


@pytest.mark.release
def test_a_controller_that_comes_back_from_a_lost_machine_stands_by(launch: Callable[..., Job]) -> None:
    job = launch(nodes=("n0", "n1"), nproc=1, takeover_timeout=1, heartbeat_interval=0.5, heartbeat_timeout=3)
    before = job.wait_round(0)
    wait_phase(job, "running")
    assert job.controller is not None
    freeze(job.controller.pid)
    (job.run_dir / "lock").unlink()  # as a file server drops an unreachable client's lock
    job.wait_for(lambda: job.endpoint()["incarnation"] == 2, "the failover")
    wait_phase(job, "running")
    job.controller.send_signal(signal.SIGCONT)
    job.wait_for(lambda: "this controller waits until it exits" in job.output("controller"), "the old controller")
    same_processes(before, job)
    assert job.finish() == 0
    job.assert_rounds(1)


@pytest.mark.release
def test_agents_exit_if_no_controller_ever_starts(launch: Callable[..., Job]) -> None:
    job = launch(controller_timeout=2, heartbeat_timeout=1.5, prefixes={"controller": ["true"]}, **TWO)
    kill_controller(job)
    job.controller = None
    assert job.wait_end() == 94
    assert not job.events("entered")
    for node in job.nodes:
        assert "no controller for 2 s (controller_timeout)" in job.output(node)
