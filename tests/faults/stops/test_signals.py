"""Signals to the agent, the controller and the whole group, at any moment: one orderly end with one exit code."""

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from perdure.protocol.host.signals import WARNINGS
from perdure.worker_runtime.agent import controller_keeper

from ...suites import in_release
from ..cluster import STARTED, insist, started, wait_phase
from ..harness import Job
from ..processes import is_zombie, lives, state_of

CODES = {signal.SIGINT: 130, signal.SIGTERM: 143, signal.SIGHUP: 129}


def end_of(job: Job, deadline_s: float = 60) -> set[int]:
    """Wait for all processes and return their exit codes. As in a shell, death by a signal gives 128 + its number."""
    job.wait_for(lambda: all(p.poll() is not None for p in job.processes()), "the end of the job", deadline_s)
    return {128 - p.returncode if p.returncode < 0 else p.returncode for p in job.processes()}


def assert_quiet(job: Job) -> None:
    for name in ("controller", *job.nodes):
        said = job.output(name)
        assert "Traceback" not in said, said
        assert "ExceptionGroup" not in said, said


def has_handlers(pid: int) -> bool:
    """Whether perdure has installed its signal handlers.

    During the tens of milliseconds in which Python starts and finds the package, the interpreter handles SIGINT itself.
    It prints a traceback, and even discards the KeyboardInterrupt if one of importlib's callbacks is running.
    """
    caught = int(Path(f"/proc/{pid}/status").read_text().partition("SigCgt:")[2].split()[0], 16)
    return all(caught >> (number - 1) & 1 for number in (signal.SIGTERM, *WARNINGS))


@pytest.mark.cold
def test_a_starting_controller_defers_ctrl_c_until_it_can_handle_it(capfd: pytest.CaptureFixture[str]) -> None:
    early = "import os; os.kill(os.getpid(), 2); from perdure.cli.early_signals import exit_on_signal; exit_on_signal()"
    _, status = os.waitpid(controller_keeper._start([sys.executable, "-P", "-c", early]), 0)
    assert os.waitstatus_to_exitcode(status) == CODES[signal.SIGINT]
    assert capfd.readouterr().err == ""


RANDOM = random.Random(20261130)
DRAWN = sorted(round(RANDOM.uniform(0.08, 1.6), 3) for _ in range(7))
MOMENTS = [0.0, 0.05, *DRAWN[::3], *map(in_release, [0.02, *DRAWN[1::3], *DRAWN[2::3]])]
"""Delays in seconds, from before the interpreter has started until the job is running."""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.cold
def test_a_signal_at_any_time_ends_the_job_cleanly(
    launch: Callable[..., Job], number: signal.Signals, moment: float
) -> None:
    job = launch(nproc=2)
    if number is signal.SIGINT:
        job.wait_for(lambda: has_handlers(job.agents["n0"].pid), "perdure's signal handlers")
    time.sleep(moment)
    job.agents["n0"].send_signal(number)
    assert end_of(job) == {CODES[number]}
    assert_quiet(job)


@pytest.mark.parametrize("number", [in_release(signal.SIGINT), signal.SIGTERM])
def test_a_signal_during_a_restart(launch: Callable[..., Job], number: signal.Signals) -> None:
    """A round is being aborted, and one rank is slow to leave it."""
    job = launch("""
        def fault(round, step):
            if round.index == 0 and round.rank == 2:
                with round.atomic():
                    emit("slow", round)
                    wait_flag("never", round)
        run(fault)
        """)
    before = job.wait_round(0)
    job.wait_event("slow")
    job.kill(before[1])
    wait_phase(job, "aborting")
    job.agents["n0"].send_signal(number)
    assert end_of(job) == {CODES[number]}
    assert_quiet(job)


@pytest.mark.parametrize("number", [in_release(signal.SIGINT), signal.SIGTERM])
def test_a_signal_while_waiting_for_other_agents(launch: Callable[..., Job], number: signal.Signals) -> None:
    job = launch(nodes=("n0", "n1"), nproc=1)
    job.wait_log("agent", "n0 joined")
    job.agents["n0"].send_signal(number)
    assert end_of(job) == {CODES[number]}


def test_a_signal_to_the_controller(launch: Callable[..., Job]) -> None:
    job = launch(nodes=("n0", "n1"), nproc=2)
    job.wait_round(0)
    assert job.controller is not None
    job.wait_running()
    job.controller.send_signal(signal.SIGTERM)
    assert end_of(job) == {143}
    assert "SIGTERM to the controller" in job.reason()
    assert_quiet(job)


def test_a_signal_to_one_of_two_agents_ends_the_whole_job(launch: Callable[..., Job]) -> None:
    job = launch(nodes=("n0", "n1"), nproc=2)
    job.wait_round(0)
    job.signal_agent(signal.SIGTERM, "n1")
    assert end_of(job) == {143}
    assert "SIGTERM to agent n1" in job.reason()
    assert_quiet(job)


def test_a_signal_to_all_processes_at_once(launch: Callable[..., Job]) -> None:
    """Like `scancel`, signal the agents, the controller, the ranks and their descendants."""
    job = launch(nodes=("n0", "n1"), nproc=2)
    job.wait_round(0)
    job.signal_all(signal.SIGTERM)
    assert end_of(job) == {143}
    assert "SIGTERM" in job.reason()
    job.assert_rounds(1)
    assert job.log("recovered") == [], "the ranks' signals are no faults to recover from"
    assert_quiet(job)


@pytest.mark.parametrize("number", [in_release(signal.SIGINT), signal.SIGTERM])
def test_a_second_signal_forces_the_end(launch: Callable[..., Job], number: signal.Signals) -> None:
    """Otherwise, ranks that ignore SIGTERM would delay the end by termination_grace_time."""
    job = launch(
        """
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        def fault(round, step):
            with round.atomic():
                emit("slow", round)
                wait_flag("never", round)
        run(fault)
        """,
        nproc=2,
        termination_grace_time=20,
    )
    job.wait_round(0, "slow")
    agent = job.agents["n0"]
    job.signal_agent(number)
    job.wait_for(lambda: [x for x in job.log() if f"{number.name} to agent n0" in x["text"]], "the word of the stop")
    assert agent.poll() is None
    began = time.monotonic()
    insist(job, number)
    assert end_of(job) == {CODES[number]}
    assert time.monotonic() - began < 15  # termination_grace_time is 20
    assert_quiet(job)


def test_a_signal_while_the_controller_is_down(launch: Callable[..., Job]) -> None:
    job = launch(nodes=("n0", "n1"), nproc=2, preempt_time=1, controller_timeout=600)
    job.wait_round(0)
    wait_phase(job, "running")
    assert job.controller is not None
    job.controller.kill()
    job.controller.wait(120)
    job.controller = None
    for agent in job.agents.values():
        agent.send_signal(signal.SIGTERM)
    assert end_of(job) == {143}, "the agents do not wait for controller_timeout"
    assert_quiet(job)


def test_hangup_ends_the_job(launch: Callable[..., Job]) -> None:
    """The terminal is gone."""
    job = launch()
    job.wait_round(0)
    job.signal_agent(signal.SIGHUP)
    assert end_of(job) == {129}
    assert "SIGHUP to agent n0" in job.reason()
    assert_quiet(job)


def test_hangup_is_ignored_under_nohup(launch: Callable[..., Job]) -> None:
    job = launch(prefix=["nohup"], nproc=2)
    before = job.wait_round(0)
    job.signal_agent(signal.SIGHUP)
    for each in before.values():
        os.kill(each.pid, signal.SIGHUP)
    os.kill(job.controller_pid(), signal.SIGHUP)
    job.kill(before[1])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 1
    assert job.finish() == 0


def test_a_signal_while_ranks_are_starting(launch: Callable[..., Job]) -> None:
    job = launch(STARTED + "wait_flag('never')\n", nproc=2)
    started(job, "n0/0")
    started(job, "n0/1")
    job.agents["n0"].send_signal(signal.SIGTERM)
    assert end_of(job) == {143}
    assert_quiet(job)


PID_1 = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]


@pytest.fixture
def needs_unshare() -> None:
    if os.geteuid() != 0 or subprocess.run([*PID_1, "true"], capture_output=True, check=False).returncode:
        pytest.skip("no pid namespaces can be made here")


@pytest.mark.usefixtures("needs_unshare")
@pytest.mark.parametrize("number", [in_release(signal.SIGINT), signal.SIGTERM])
def test_an_agent_as_pid_1_reaps_orphans_and_handles_signals(
    launch: Callable[..., Job], number: signal.Signals
) -> None:
    """The kernel does not deliver a signal to PID 1 unless it has a handler for it."""
    job = launch(
        """
        import subprocess
        def enter(round):
            for _ in range(5):
                subprocess.run(["sh", "-c", "true & true & exit"], check=True)
            emit("spread", round)
        run(enter=enter)
        """,
        nproc=1,
        prefix=PID_1,
    )
    job.wait_round(0, "spread")
    agent = inner_child(job)
    job.wait_for(lambda: not zombies_below(agent), "all orphans to be reaped")
    os.kill(agent, number)
    assert end_of(job) == {CODES[number]}
    assert_quiet(job)


@pytest.mark.release
def test_an_agent_as_pid_1_recovers_from_a_killed_rank(launch: Callable[..., Job], needs_unshare: None) -> None:
    job = launch("emit('outer')\nrun()\n", prefix=PID_1)
    before = job.wait_round(0)
    agent = inner_child(job)
    victim = next(pid for pid in below(agent) if inner_pid(pid) == before[1].pid)
    os.kill(victim, signal.SIGKILL)
    after = job.wait_round(1)
    assert {each.pid for each in after.values()} & {before[0].pid, before[2].pid} == {before[0].pid, before[2].pid}
    assert job.finish() == 0


def inner_child(job: Job) -> int:
    """Return the pid of the agent that `unshare` forked."""
    (child,) = children_of(job.agents["n0"].pid)
    return child


def children_of(pid: int) -> list[int]:
    found: list[int] = []
    for thread in os.listdir(f"/proc/{pid}/task"):
        with open(f"/proc/{pid}/task/{thread}/children") as file:
            found += [int(word) for word in file.read().split()]
    return found


def below(pid: int) -> list[int]:
    found: list[int] = []
    waiting = [pid]
    while waiting:
        for child in children_of(waiting.pop()):
            found.append(child)
            waiting.append(child)
    return found


def zombies_below(pid: int) -> list[int]:
    return [child for child in children_of(pid) if state_of(child) == "Z"]


def inner_pid(pid: int) -> int:
    """Return the pid that a process has in its own namespace."""
    with open(f"/proc/{pid}/status") as file:
        line = next(line for line in file if line.startswith("NSpid:"))
    return int(line.split()[-1])


@pytest.mark.release
def test_a_signal_to_one_job_does_not_affect_another(launch: Callable[..., Job]) -> None:
    """Two jobs run on one host with default settings, and recover and end independently."""
    first, second = launch(), launch()
    one, two = first.wait_round(0), second.wait_round(0)
    first.kill(one[1])
    second.kill(two[0])
    assert first.survivors(one, first.wait_round(1), dead={1}) == 2
    after = second.wait_round(1)
    assert second.survivors(two, after, dead={0}) == 2
    first.signal_agent(signal.SIGTERM)
    assert end_of(first) == {143}
    assert all(lives(each.key) for each in after.values())
    assert second.finish() == 0


@pytest.mark.release
def test_a_rerun_in_the_same_run_directory_is_a_new_attempt(launch: Callable[..., Job]) -> None:
    """The second run is attempt 2 and has its own journal."""
    job = launch("def enter(round):\n    emit('attempt', round)\nrun(enter=enter)\n", nproc=2)
    job.wait_round(0)
    assert job.finish() == 0
    (job.folder / "said-release").unlink()
    (job.folder / "events").unlink()
    job.start_agent("n0")
    job.wait_round(0)
    assert job.finish() == 0
    assert (job.run_dir / "attempt-1" / "journal").exists()
    assert job.endpoint()["attempt"] == 2
    assert not any(is_zombie(each.key) for each in job.events())
