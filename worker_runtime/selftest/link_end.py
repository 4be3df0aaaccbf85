"""The program of one end of a link in the pair test (`protocol/reports/pair_test.py`): an all-reduce between two nodes.

Its only argument is the descriptor of a socket to the agent. There it reads a `LinkEnd` for each of the two steps, and
answers each with an `EndResult`, all as lines of JSON. The agent enforces the deadlines, and kills the process.
"""

import os
import socket
import sys
from datetime import timedelta

import msgspec
import torch

from ...protocol.host.notes import described
from ...protocol.host.text import clean, excerpt
from ...protocol.names import LISTEN_ADDRESS
from ...protocol.reports.pair_test import EndResult, EndState, LinkEnd
from ..collectives.store import Port, host_store
from ..shared.peer_errors import blames_a_peer, with_nccl_reason
from .ranks import dist, select_device

ELEMENTS = 1 << 20
"""Enough for full-size packets on all of NCCL's channels, because a bad path may still pass small ones."""
PATIENCE = timedelta(minutes=5)
"""Longer than the agent's deadlines. It only ends a process whose agent has been killed."""


def _all_reduce(end: LinkEnd, port: Port | None, tensor: torch.Tensor) -> None:
    assert end.store is not None, "the second step names the store"
    store = host_store(port, *end.store) if end.rank == 0 else dist.TCPStore(*end.store, timeout=PATIENCE)
    dist.init_process_group(end.backend, store=store, rank=end.rank, world_size=2, timeout=PATIENCE)
    # With a timeout, the host waits and raises NCCL's error. It would otherwise hang in the comparison below.
    dist.all_reduce(tensor, async_op=True).wait(PATIENCE)
    if not (tensor == 2).all().item():
        raise ValueError("the all-reduce has given a wrong sum")
    # A process that has answered is killed, so neither may answer while the other still needs its data or its store.
    if end.rank == 0:
        store.set("first", "")
        store.get("second")
    else:
        store.get("first")
        store.set("second", "")


def _result_of(end: LinkEnd, error: Exception) -> EndResult:
    is_of_network = end.store is not None and blames_a_peer([kind.__name__ for kind in type(error).__mro__], str(error))
    text = excerpt(clean(with_nccl_reason(described(error))).partition("\n")[0], 400)
    return EndResult(end.link, EndState.FAILED if is_of_network else EndState.BROKEN, error=text)


def _send(agent: socket.socket, result: EndResult) -> None:
    agent.sendall(msgspec.json.encode(result) + b"\n")


def _serve(agent: socket.socket) -> None:
    orders = (msgspec.json.decode(line, type=LinkEnd) for line in agent.makefile("rb"))
    end = next(orders)
    try:
        tensor = torch.ones(ELEMENTS, device=select_device(end.index, end.backend))
        tensor.sum().item()  # so that a GPU's own problem shows in this step
        port = Port(host=os.environ.get(LISTEN_ADDRESS, "")) if end.rank == 0 else None
        _send(agent, EndResult(end.link, EndState.READY, port.number if port else 0))
        end = next(orders)
        _all_reduce(end, port, tensor)
        result = EndResult(end.link, EndState.PASSED)
    except Exception as error:
        result = _result_of(end, error)
    _send(agent, result)
    os._exit(0)  # the teardown of a failed communicator may hang


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
