"""A request to a job fails at once if all its processes are gone, and waits if a controller may still come."""

import os
import socket
import time

import pytest
from msgspec.structs import replace

from perdure.cli.control import killed_job
from perdure.cli.launch import launch_liveness
from perdure.cli.launch.launch_registry import LaunchRegistry
from perdure.cli.launch.launches import Launch
from perdure.cli.main import main
from perdure.controller.core.state.events import Attached, Opened
from perdure.controller.journal.lease import Lease
from perdure.controller.journal.replay import ReplayedJob
from perdure.controller.journal.run_directory import RunDirectory
from perdure.controller.log.logbook import Logbook
from perdure.protocol.host.process_id import ProcessId, this_process
from perdure.protocol.messages.controller_agent import PROTOCOL_VERSION, Hello, SlotPhase, SlotState
from perdure.protocol.run_files.endpoint import Endpoint
from perdure.protocol.run_files.keys import create_keys
from perdure.protocol.settings import Settings

HOST = socket.gethostname()
DEAD, ELSEWHERE = replace(this_process(), start=1), ProcessId("another boot", 1, 1)


def job(path, agents, controller=DEAD, attempt=1):
    """Leave the files of a killed controller that had `agents`, as pairs of a host and a process."""
    directory = RunDirectory(path)
    directory.lock.touch()
    memory = ReplayedJob(directory, "gpt", attempt, Logbook(None, "gpt", HOST))
    events = [Opened("gpt", attempt, 1, len(agents), Settings())]
    for index, (host, process) in enumerate(agents):
        name = f"n{index}"
        slots = (SlotState(f"{name}/0", 0, generation=1, phase=SlotPhase.AT_BARRIER, port=9000, change=1),)
        events.append(Attached(Hello(PROTOCOL_VERSION, name, name, host, "127.0.0.1", index, 1, process, 0, slots)))
    memory.take(events, 0.0)
    memory.close()
    return Endpoint("gpt", attempt, 1, "tcp://127.0.0.1:1", controller, "key")


@pytest.mark.parametrize(
    ("agents", "controller", "expected"),
    [
        ([(HOST, DEAD), (HOST, DEAD)], DEAD, True),
        ([(HOST, DEAD)], this_process(), False),
        ([(HOST, DEAD), (HOST, this_process())], DEAD, False),
        ([(HOST, DEAD), ("other", ELSEWHERE)], DEAD, False),
        ([("container", DEAD)], DEAD, False),
        ([], DEAD, False),
    ],
)
def test_a_job_is_killed_only_if_no_process_can_be_left(tmp_path, agents, controller, expected):
    assert killed_job.is_killed(tmp_path, job(tmp_path, agents, controller)) is expected


def test_a_starting_controller_or_a_damaged_journal_is_no_evidence(tmp_path):
    endpoint = job(tmp_path, [(HOST, DEAD)])
    with Lease.acquire(tmp_path / "lock", "the next controller"):
        assert not killed_job.is_killed(tmp_path, endpoint)
    (tmp_path / "journal").write_bytes(b"garbage" * 100)
    assert not killed_job.is_killed(tmp_path, endpoint)


@pytest.mark.parametrize("name", ["7", "7.job2"])
def test_under_slurm_the_launch_decides_on_any_host(tmp_path, monkeypatch, name):
    monkeypatch.setattr(launch_liveness, "BEAT_S", 0.05)
    registry, run_dir = LaunchRegistry(tmp_path / "7"), tmp_path / name
    for step in "01":
        registry.enter(Launch(f"step {step}", "7", agents=2, command=step, began=time.time()))
    endpoint = job(run_dir, [("a", ELSEWHERE), ("b", ELSEWHERE)], ELSEWHERE)
    assert not killed_job.is_killed(run_dir, endpoint)
    (registry.path / "alive").rename(registry.path / "the locks of other nodes")
    (registry.path / "alive").touch()
    assert not killed_job.is_killed(run_dir, endpoint), "the heartbeat shows the agents"
    registry.close()
    monkeypatch.setattr(launch_liveness, "WATCH_S", 0.01)
    assert killed_job.is_killed(run_dir, endpoint)
    (earlier := run_dir / "attempt-1").mkdir()
    (earlier / "endpoint.json").touch()
    os.utime(earlier / "endpoint.json", (time.time() + 5,) * 2)
    assert not killed_job.is_killed(run_dir, replace(endpoint, attempt=2)), "the launch was that of attempt 1"
    monkeypatch.setattr(killed_job, "live_leader", lambda *_: (1, 1))
    assert not killed_job.is_killed(run_dir, endpoint)


def test_stop_does_not_wait_for_a_killed_job(tmp_path, capsys):
    job(tmp_path, [(HOST, DEAD)]).publish(tmp_path / "endpoint.json")
    create_keys(tmp_path / "keys.json")
    assert main(["stop", str(tmp_path)]) == 1
    error = capsys.readouterr().err
    assert "was killed" in error
    assert "waiting" not in error
