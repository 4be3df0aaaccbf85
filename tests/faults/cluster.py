"""Helpers that inject faults into the controller, the agents and whole nodes."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from perdure.controller.core.job import Job as Core
from perdure.controller.core.policies.placement.spares import hot_spares
from perdure.controller.journal.format import JournalError
from perdure.controller.journal.journal import read_records
from perdure.controller.journal.replay import decode_entry, replay
from perdure.protocol.host.signals import REPEAT_WINDOW_S

from .harness import DEADLINE_S, Assignments, Event, Job
from .processes import Key, command_of, lives, processes_with, state_of

STARTED = 'emit("started", generation=int(os.environ["PERDURE_GENERATION"]))\n'
"""First line of a script: records that the process has started, before it reaches the restart barrier."""


def core_of(job: Job) -> Core | None:
    """Replay the job's journal and return the state, or None if there is no readable journal yet."""
    core = Core()
    try:
        replay(job.run_dir / "journal", core)
    except JournalError:
        return None
    return core


def run_times_s(job: Job) -> dict[int, float]:
    """Map each round of a finished job to the seconds that it ran before its fault, by the controller's clock."""
    core, found = Core(), dict[int, float]()
    for _, payload in read_records(job.run_dir / "journal"):
        entry = decode_entry(payload)
        core.on(entry.event, entry.now)
        if (closed := core.state.closed) is not None:
            found[closed.index] = closed.times.ran_s
    return found


def phase_of(job: Job) -> str:
    """Return the job's phase. Unlike in the core, it is "running" only once all ranks have entered the round."""
    core = core_of(job)
    if core is None:
        return ""
    if core.state.phase.value == "running" and core.state.round.times.entered is None:
        return "entering"
    return core.state.phase.value


def reserves(job: Job) -> set[str]:
    """Return the slots of the hot spares."""
    core = core_of(job)
    return set() if core is None else {str(record.slot) for record in hot_spares(core.state)}


def wait_phase(job: Job, phase: str) -> None:
    job.wait_for(lambda: phase_of(job) == phase, f"the phase {phase}")


def stamp(job: Job) -> int:
    """Return the current number of log lines, to be passed to `wait_new`."""
    return len(job.log())


def wait_new(job: Job, since: int, event: str, text: str = "", deadline_s: float = DEADLINE_S) -> str:
    """Wait for a log line of type `event` that contains `text` and follows line `since`. Return its text."""

    def found() -> str:
        lines = job.log()[since:]
        return next((str(x["text"]) for x in lines if x["event"] == event and text in x["text"]), "")

    return job.wait_for(found, f"a new line {event!r} with {text!r} in the log", deadline_s)


def kill_controller(job: Job) -> None:
    """Send SIGKILL to the standalone controller."""
    assert job.controller is not None
    job.controller.kill()
    job.controller.wait(120)


def replace_controller(job: Job) -> str:
    """Start a new controller and return the text of its `controller_back` line."""
    since = stamp(job)
    job.start_controller()
    return wait_new(job, since, "controller_back")


def crash_controller(job: Job, phase: str) -> None:
    """Kill the controller in `phase`, start a new one, and check that it resumes in the same phase."""
    wait_phase(job, phase)
    kill_controller(job)
    said = replace_controller(job)
    assert f"({phase})" in said, said


def ranks_of(job: Job, node: str) -> set[Key]:
    """Return the live rank processes of `node`."""
    return {each.key for each in job.events() if each.slot.startswith(f"{node}/") and lives(each.key)}


def lose_node(job: Job, node: str) -> None:
    """Kill the agent of `node` and all its ranks at the same moment."""
    agent = job.agents.pop(node)
    victims = [agent.pid, *(pid for pid, _ in ranks_of(job, node))]
    for pid in victims:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP)
    for pid in victims:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    agent.wait(120)


def lose_agent(job: Job, node: str) -> set[Key]:
    """Kill only the agent of `node`. Return its orphaned ranks."""
    left = ranks_of(job, node)
    agent = job.agents.pop(node)
    agent.kill()
    agent.wait(120)
    return left


def wait_gone(job: Job, keys: Iterable[Key], deadline_s: float) -> float:
    """Wait until these processes are dead. Return the elapsed seconds."""
    started = time.monotonic()
    job.wait_for(lambda: not any(map(lives, keys)), "the end of the ranks of a dead agent", deadline_s)
    return time.monotonic() - started


def second_agent(job: Job, node: str) -> subprocess.Popen[bytes]:
    """Start a second agent with the name `node`. The original agent stays in `job.agents`."""
    own = job.agents[node]
    try:
        return job.start_agent(node)
    finally:
        job.agents[node] = own


def of_node(assigned: Assignments, node: str) -> set[int]:
    """Return the ranks that run on `node`."""
    return {rank for rank, each in assigned.items() if each.slot.startswith(f"{node}/")}


def same_processes(before: Assignments, job: Job) -> None:
    """Assert that all processes of `before` are alive and that no later round has started."""
    for rank, each in before.items():
        assert lives(each.key), f"rank {rank} (pid {each.pid}) is dead"
    newest = max(job.rounds())
    assert {each.round for each in before.values()} == {newest}, f"the job is in round {newest}"


def pids(job: Job, program: str) -> list[int]:
    """Return the pids of the job's checkpoint processes of one kind: `writer` or `daemon`."""
    return [pid for pid, _ in processes_with(job.mark) if f"checkpoint_io.{program}." in command_of(pid)]


def freeze(pid: int) -> None:
    """Send SIGSTOP and wait until the process has stopped."""
    os.kill(pid, signal.SIGSTOP)
    end = time.monotonic() + 5
    while state_of(pid) != "T":
        assert time.monotonic() < end, f"pid {pid} does not stop"
        time.sleep(0.002)


def started(job: Job, slot: str, generation: int = 1) -> Event:
    """Wait until a process starts in `slot`. The script must begin with STARTED."""
    return job.wait_event("started", slot=slot, more={"generation": generation})


STEP = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "PATH": str(Path(sys.executable).parent)}


def insist(job: Job, number: signal.Signals) -> None:
    """Signal the agent again after REPEAT_WINDOW_S, because an earlier repeat would be ignored as a duplicate."""
    later = time.monotonic() + REPEAT_WINDOW_S
    job.wait_for(lambda: time.monotonic() > later, "the end of the first signal's echo")
    job.agents["n0"].send_signal(number)
