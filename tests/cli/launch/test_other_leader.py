"""How long a second controller waits for a leader that writes no heartbeat."""

import socket
from types import SimpleNamespace

import pytest
import zmq

from perdure.cli.launch import other_leader
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.host.process_id import this_process
from perdure.protocol.run_files.endpoint import Endpoint
from perdure.protocol.settings import Settings

LIMIT_S = 60.0


@pytest.fixture
def wait_for(tmp_path, monkeypatch):
    """Return a function that waits for the leader at a port, and returns the seconds that a fake clock has counted."""
    pauses = []

    def sleep(seconds):
        pauses.append(seconds)
        assert sum(pauses) < 10 * LIMIT_S, "the wait has no end"

    monkeypatch.setattr(other_leader, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=sleep))

    def wait(port, heartbeats_at=()):
        """heartbeats_at: the times at which the leader does write a heartbeat."""
        due = list(heartbeats_at)
        monkeypatch.setattr(other_leader, "live_leader", lambda *_: due and due[0] <= sum(pauses) and due.pop(0))
        directory = RunDirectory(tmp_path)
        Endpoint("job", 1, 1, f"tcp://127.0.0.1:{port}", this_process()).publish(directory.endpoint)
        other_leader.wait_for_its_end(directory, 1, Settings(controller_timeout=LIMIT_S))
        return sum(pauses)

    return wait


@pytest.mark.parametrize("heartbeats_at", [(), (30.0,)])
def test_a_leader_that_greets_has_controller_timeout_after_its_last_heartbeat(wait_for, capfd, heartbeats_at):
    with zmq.Context() as context, context.socket(zmq.ROUTER) as leader:
        waited_s = wait_for(leader.bind_to_random_port("tcp://127.0.0.1"), heartbeats_at)
    assert LIMIT_S < waited_s - sum(heartbeats_at) <= LIMIT_S + other_leader.STALE_S
    assert capfd.readouterr().err.count("still answers") == 1 + len(heartbeats_at)


def test_a_frozen_leader_is_not_awaited_although_its_port_accepts(wait_for, monkeypatch):
    monkeypatch.setattr(other_leader, "STALE_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        assert wait_for(frozen.getsockname()[1]) == 0
