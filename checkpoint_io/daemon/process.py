"""The checkpoint daemon's main program. One runs beside each agent.

    main ── run ─┬─ _listen         receives the agent's orders over a socket
                 ├─ _Outbox         sends results and inventories to the agent
                 ├─ DaemonServer    serves this node's shards, with a thread for each connection
                 ├─ Ownership       refreshes this job's claims on the directories
                 ├─ TrainingKeeper  stores the training's record
                 ├─ Work            runs a thread for each order
                 ├─ Prefetcher      fetches the shards of ranks that have moved here, in threads
                 └─ Scanner         scans the directories for each new controller session

A hung file system blocks only threads of this process: the agent keeps running, and so does all work that does not need
that file system. The daemon does not import torch, runs at a lower priority than training, and ignores the signals that
stop a job. It exits promptly when the agent asks it to or closes the socket, even if threads are stuck.
"""

import os
import signal
import socket
import sys
import traceback
from contextlib import suppress
from math import inf

import trio
from msgspec.structs import replace

from ...protocol.blocking import wait_for
from ...protocol.checkpoints import SaveReport, SaveReports, UnusableDirectory
from ...protocol.log_events.checkpoints import DaemonEvent
from ...protocol.messages.agent_daemon import (
    BadFrame,
    Begin,
    DirectoryProblems,
    FinishDaemon,
    FromDaemon,
    Order,
    decode_to_daemon,
    encode,
)
from ...protocol.messages.log_line import LogLine
from ...protocol.transport.wire import WireError
from .orders import Work
from .ownership import Ownership
from .prefetch import Prefetcher
from .scanning import MarkerKeeper, Scanner
from .server import DaemonServer
from .stream import Frames, send_frame
from .training import TrainingKeeper

NICENESS = 10
BEGIN_S = 60.0
"""Timeout for the agent's first message."""

ORPHAN_S = 0.5
"""How long pending commits may take once the agent is gone. The agent's guard kills this process soon afterwards."""

FLUSH_S = 1.0
"""How long the exit waits for messages to be sent, and for a test file to be removed."""


class _Outbox:
    """The messages to the agent. Sending never blocks, because a task of its own writes them to the socket."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self._sender, self._receiver = trio.open_memory_channel[FromDaemon | trio.Event](inf)
        self._last_line = ""
        self._token = trio.lowlevel.current_trio_token()

    def send(self, message: FromDaemon) -> None:
        self._sender.send_nowait(message)

    def send_reports(self, reports: tuple[SaveReport, ...]) -> None:
        self.send(SaveReports(reports))

    def send_problem(self, problem: UnusableDirectory) -> None:
        self.send(DirectoryProblems((problem,)))

    def log(self, level: str, text: str) -> None:
        """Send a log line unless it repeats the previous one, so that a misbehaving peer cannot flood the log."""
        if text != self._last_line:
            self._last_line = text
            self.send(LogLine.of(DaemonEvent(text, level=level)))

    def log_from_thread(self, level: str, text: str) -> None:
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self.log, level, text)

    async def run(self) -> None:
        with suppress(trio.BrokenResourceError):  # the agent is gone, which `_listen` notices
            async for message in self._receiver:
                if isinstance(message, trio.Event):
                    message.set()
                else:
                    await send_frame(self._stream, encode(message))

    async def flush(self) -> None:
        flushed = trio.Event()
        self._sender.send_nowait(flushed)
        await wait_for(flushed, FLUSH_S)


class CheckpointDaemon:
    """The part of the daemon that needs the claims on the directories. Its tasks run in `nursery`."""

    def __init__(
        self,
        begin: Begin,
        outbox: _Outbox,
        server: DaemonServer | None,
        ownership: Ownership,
        marker: MarkerKeeper,
        nursery: trio.Nursery,
    ) -> None:
        self._begin = begin
        self._server = server
        self._ownership = ownership
        self._marker = marker
        self._nursery = nursery
        self._keeper = TrainingKeeper(begin, nursery, ownership.check, outbox.log, outbox.send_reports)
        self._work = Work(
            begin, nursery, outbox.send_reports, outbox.log, self._keeper.before_change, ownership.check_term
        )
        address = "" if server is None else server.address
        self._scanner = Scanner(ownership, marker, address, outbox.send, outbox.log)
        self._prefetcher = Prefetcher(begin, outbox.log_from_thread)
        self._session = 0
        self._search: tuple[int, int] | None = None
        """The controller's latest request to search for a step; see `DaemonOrders.search`."""

    async def serve(self, frames: Frames) -> None:
        """Execute the controller's orders until the job ends or the agent is gone, and then finish the last ones."""
        within_s = await self._listen(frames)
        with trio.move_on_after(within_s):
            await self._work.finish()
            await self._keeper.finish()
            with trio.move_on_after(FLUSH_S):
                await self._scanner.until_checked()

    async def _listen(self, frames: Frames) -> float:
        """Apply the agent's messages until the last one. Return the seconds left to finish."""
        while (frame := await frames.next()) is not None:
            message = decode_to_daemon(frame)
            if isinstance(message, FinishDaemon):
                return message.within_s
            if isinstance(message, Order):
                self._apply(message)
        return ORPHAN_S

    def _apply(self, message: Order) -> None:
        orders = message.orders
        self._ownership.term = message.term
        if self._server is not None:
            self._server.shards.set_table(orders.table)
        self._prefetcher.order(orders.prefetch)
        self._scan_if_due(message)
        if orders.confirmed and not self._marker.is_confirmed:
            self._marker.is_confirmed = True
            self._nursery.start_soon(self._marker.update)
        self._keeper.order(orders, message.session)
        self._work.order(message.session, orders, message.term)

    def _scan_if_due(self, message: Order) -> None:
        """Start a scan for a new session, or for a new search of a step on the durable tier."""
        if message.orders.awaited_directories:
            return
        search = message.orders.search if self._begin.durable else None
        if message.session == self._session and search in (None, self._search):
            return
        self._session = message.session
        self._search = search
        begin = self._begin
        if search is not None:
            _, step = search
            begin = replace(begin, ckpt_step=step)
        self._scanner.start(self._nursery, begin, has_begun=message.orders.training is not None)


async def run(stream: trio.SocketStream) -> None:
    """Run the checkpoint daemon, from the agent's first message until exit."""
    frames = Frames(stream)
    begin = await _receive_begin(frames)
    if begin is None:
        return
    outbox = _Outbox(stream)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(outbox.run)
        server = await _start_server(begin, outbox, nursery)
        ownership = Ownership(begin, outbox.send_problem, outbox.log)
        marker = MarkerKeeper()
        # Every task that needs a claim ends with this block, so none is left to fail when the claims are released.
        async with trio.open_nursery() as claiming:
            claiming.start_soon(ownership.keep)
            await CheckpointDaemon(begin, outbox, server, ownership, marker, claiming).serve(frames)
            claiming.cancel_scope.cancel()
        async with trio.open_nursery() as leaving:
            leaving.start_soon(marker.settle)
            leaving.start_soon(ownership.release)
        await outbox.flush()
        nursery.cancel_scope.cancel()


async def _receive_begin(frames: Frames) -> Begin | None:
    """Return the agent's first message, or None if the agent is gone."""
    with trio.fail_after(BEGIN_S):
        frame = await frames.next()
    if frame is None:
        return None
    begin = decode_to_daemon(frame)
    if not isinstance(begin, Begin):
        raise BadFrame(f"unexpected first message from the agent: {type(begin).__name__}")
    return begin


async def _start_server(begin: Begin, outbox: _Outbox, nursery: trio.Nursery) -> DaemonServer | None:
    """Start serving this node's shards. Return None if the server cannot listen."""
    try:
        server = await DaemonServer.listen(begin, outbox.log)
    except (OSError, WireError) as error:
        if begin.port:  # another program has taken it
            return await _start_server(replace(begin, port=0), outbox, nursery)
        outbox.log("error", f"checkpoint daemon: other nodes cannot read this node's checkpoints: {error}")
        return None
    nursery.start_soon(server.serve)
    return server


async def _main(descriptor: int) -> None:
    connection = socket.socket(fileno=descriptor)
    await run(trio.SocketStream(trio.socket.from_stdlib_socket(connection)))  # trio makes the socket non-blocking


def main() -> None:
    """Run the daemon. The command-line argument is the descriptor of the socket to the agent."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        # A signal to the whole job reaches the daemon too, but it must outlive the ranks. It exits on socket EOF.
        signal.signal(number, signal.SIG_IGN)
    os.nice(NICENESS)
    try:
        trio.run(_main, int(sys.argv[1]))
    except BaseException:
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)
    os._exit(0)  # threads blocked on a file system must not delay the exit


if __name__ == "__main__":
    main()
