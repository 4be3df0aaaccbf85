"""An agent reads the last reports on the socket that a rank shares with its checkpoint writer."""

import socket
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest

from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, SaveReports, Tier
from perdure.protocol.faults import ErrorOrigin, Fault, FaultKind
from perdure.protocol.messages.agent_rank import Raised
from perdure.worker_runtime.agent.processes.staged_shards import StagedShards
from perdure.worker_runtime.agent.rank_receiver import RankReceiver


def test_a_written_shard_is_reported_although_its_rank_has_died_with_an_order_unread():
    written = SaveReports((SaveReport(SaveId(20, 1, 0), SaveEvent.WRITTEN, Tier.DURABLE),))
    passed_on = []
    context = SimpleNamespace(machine=SimpleNamespace(job=SimpleNamespace(directive=None)), do=passed_on.extend)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with ours:
        with theirs:
            ours.send(b"an order")
            theirs.send(msgspec.msgpack.encode(written))
        process = SimpleNamespace(sock=ours, finished=False, staged=StagedShards())
        assert not RankReceiver(context, forks=None).drain(process)
    assert passed_on == [written]


@pytest.mark.parametrize("origin", [None, ErrorOrigin.END_OF_DATA, ErrorOrigin.END_OF_STREAM])
def test_the_end_of_the_data_does_not_count_against_the_fork_server(origin):
    forks = mock.Mock()
    receiver = RankReceiver(mock.Mock(), forks=forks)
    receiver.read_progress = lambda process: -1
    fault = Fault("n0/0", 2, 1, FaultKind.EXCEPTION, "StopIteration", origin=origin)
    receiver._pass_to_machine(mock.Mock(forked=True), Raised(fault=fault))
    assert forks.on_fork_failed.called == (origin is None)
