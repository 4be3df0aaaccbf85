"""A controller that stands by does not take a stall of the run directory for the leader's death."""

import time
from unittest.mock import Mock

from perdure.controller.journal import leadership
from perdure.protocol.host.process_id import ProcessId


def test_a_leader_whose_heartbeat_follows_a_stall_keeps_the_job(tmp_path, monkeypatch):
    (tmp_path / "leaders/1.1").mkdir(parents=True)
    clock = Mock(wraps=time)
    clock.monotonic.return_value = 0.0
    clock.sleep.return_value = None
    beats = iter([7, 7, 7, 8])

    def read_slowly(ticket):
        clock.monotonic.return_value += 480.0
        return leadership.TicketHolder(ProcessId("another node", 1, 1), 0, next(beats))

    monkeypatch.setattr(leadership, "time", clock)
    monkeypatch.setattr(leadership, "_read_holder", read_slowly)
    assert leadership.live_leader(tmp_path, 1) == (1, 1)
