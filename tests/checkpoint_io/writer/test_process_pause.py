"""A pause holds up only local writes, ends with the rank's next message or its death, and takes none of their time."""

import socket
import threading
import time
from types import SimpleNamespace

import pytest

from perdure.checkpoint_io.writer import transfer
from perdure.checkpoint_io.writer.messages import AssignWriters, PauseWrite, encode, send
from perdure.checkpoint_io.writer.process import ShardWriter
from perdure.checkpoint_io.writer.transfer import Transfer
from perdure.protocol.checkpoints import SaveId

from ..writing import DEADLINE_S


@pytest.fixture
def sockets():
    rank, end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with rank, end:
        yield rank, end


def task_for(durable_dir):
    order = SimpleNamespace(durable_dir=durable_dir, save=None)
    return SimpleNamespace(order=order, transfer=Transfer(time.monotonic(), 2, DEADLINE_S))


@pytest.mark.parametrize("ending", [PauseWrite(0.0), AssignWriters(SaveId(1, 1, 0)), None])
def test_a_pause_ends_with_the_next_message_or_the_rank(sockets, ending):
    rank, end = sockets
    writer = ShardWriter(end, None, None)
    task = task_for(None)
    writer._tasks.append(task)
    is_paused = threading.Event()
    task.transfer.pause = lambda wait: (is_paused.set(), wait())
    writer._pause(100 * DEADLINE_S)
    writing = threading.Thread(target=writer._advance, args=(task, 1), daemon=True)
    serving = threading.Thread(target=writer._serve_rank)
    writing.start()
    serving.start()
    try:
        assert is_paused.wait(DEADLINE_S)
        assert writing.is_alive()
        if ending is None:
            rank.shutdown(socket.SHUT_WR)
        else:
            send(rank, encode(ending))
        writing.join(DEADLINE_S)
        assert not writing.is_alive()
    finally:
        rank.close()
        serving.join()


def test_nothing_is_paused_while_a_shard_has_yet_to_reach_the_durable_tier(sockets):
    writer = ShardWriter(sockets[1], None, None)
    local = task_for(None)
    writer._tasks += [local, task_for("durable")]
    local.transfer.pause = pytest.fail
    writer._pause(DEADLINE_S)
    writer._advance(local, 1)


def test_a_pause_counts_neither_for_the_deadline_nor_as_time_spent_writing(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(transfer, "monotonic", lambda: clock[-1])
    shard = Transfer(0.0, 2, stall_s=10.0, total_s=10.0)
    shard.begin_tier(100)
    clock.append(1.0)
    shard.pause(lambda: clock.append(51.0))
    assert (shard.write_s, shard.due) == (1.0, 60.0)
