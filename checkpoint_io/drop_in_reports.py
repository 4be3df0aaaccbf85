"""Connects the saves of the drop-in functions to the job, if perdure has started this process.

A script may never check the future of an `async_save`. So the controller receives each outcome, and a rank waits for
pending saves before it leaves the training function at a stop.
"""

import os
import select
import socket
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any

from ..protocol.checkpoints import SaveEvent, SaveId, SaveReport, SaveReports, Tier
from ..protocol.host.text import shortened
from ..protocol.messages.codec import encode_rank

SEND_LIMIT_S = 10.0
_TEXT_LIMIT = 4000

_pending: set[Future[Any]] = set()


def track(future: Future[Any]) -> None:
    _pending.add(future)
    future.add_done_callback(_pending.discard)


def await_drop_ins(limit_s: float) -> None:
    """Wait until the drop-in saves of this process are committed or have failed."""
    if pending := _pending.copy():
        wait(pending, limit_s)


def report(save: SaveId, first_rank: int, error: str) -> None:
    """Send the outcome of a save to the agent. `first_rank` identifies the process group that has saved."""
    descriptor = os.environ.get("PERDURE_RANK_FD", "")
    if not descriptor.isdecimal() or os.getsid(0) != os.getpid():  # a rank's children inherit its environment
        return
    event, why = SaveEvent.FAILED if error else SaveEvent.PUBLISHED, shortened(error, _TEXT_LIMIT)
    packet = encode_rank(SaveReports((SaveReport(save, event, Tier.DURABLE, first_rank, why=why, drop_in=True),)))
    with suppress(OSError):
        agent = socket.socket(fileno=int(descriptor))
        is_agent = (agent.family, agent.type) == (socket.AF_UNIX, socket.SOCK_SEQPACKET)
        waiter = select.poll()
        waiter.register(agent.detach(), select.POLLOUT)
        if is_agent and waiter.poll(SEND_LIMIT_S * 1000):
            os.write(int(descriptor), packet)
