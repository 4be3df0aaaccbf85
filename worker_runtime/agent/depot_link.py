"""The agent's side of its depot: keeps one running, sends it orders, and passes its answers to the controller.

The depot (`checkpoint_io/depot`) is the process that touches the file systems of checkpoints, so that a file system
that hangs never holds up the agent. It is started once a controller has accepted this agent, if the job keeps
checkpoints. It runs in a session of its own, carries the agent's token, by which the guard finds it, and ends when its
socket closes.

Nothing here waits for the depot: all its orders are one state, sent when the depot can take it. A depot that dies is
replaced and gets the same orders. After too many deaths there is none for a while, and all orders are answered as
failed, so that the controller does not wait for them.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping

import trio

from ...checkpoint_io.depot.stream import Frames, send_frame
from ...protocol.checkpoints import (
    NO_ORDERS,
    DepotOrders,
    JobIdentity,
    Publish,
    Replicate,
    SaveEvent,
    SaveReport,
    SaveReports,
)
from ...protocol.host.children import RestartLimiter, exit_code, start
from ...protocol.host.process_id import this_process
from ...protocol.messages.agent_depot import (
    BadFrame,
    Begin,
    FinishDepot,
    FoundSaves,
    Order,
    Tried,
    decode_from_depot,
    encode,
    failures,
)
from ...protocol.messages.controller_agent import Stock, Unwritable
from ...protocol.messages.log_line import LogLine
from ...protocol.run_files.keys import JobKeys
from ...protocol.settings import Settings
from .options import AgentOptions
from .processes.reaper import claim_child, reap

RESTARTS = 5
"""How often a depot may die within RESTART_WINDOW_S."""

RESTART_WINDOW_S = 60.0
RESTART_PAUSE_S = 0.2
WITHOUT_S = 60.0
"""How long none is started when one has died too often."""

FINISH_S = 5.0
"""How long the depot may take, at the end of the job, to publish and delete what is ordered."""

FAREWELL_S = 1.0
"""How long it may take to end after that, or if there is nothing to do."""


STOCKTAKERS = 4
"""So many agents, the first ones of the job, list the saves of the durable tier, where all agents see the same. More
than one, since an agent may be lost."""


class DepotLink:
    """Keeps one agent's depot. The callables run in the agent's trio thread and return at once."""

    def __init__(
        self,
        environ: Mapping[str, str],
        deliver: Callable[[SaveReports | Stock | Unwritable], None],
        write: Callable[[str, str], None],
    ) -> None:
        """
        environ: the depot's whole environment, with PERDURE_TOKEN
        deliver: gets messages for the controller
        write: gets level and text of a line for the log
        """
        self._environ = dict(environ)
        self._deliver = deliver
        self._write = write
        self._begin: Begin | None = None
        self._session = 0
        self._orders = NO_ORDERS
        self._publishing: set[Publish] = set()
        """Orders to publish that have no answer yet."""
        self._finishing = False
        self._changed = False
        """The present depot was killed because `_begin` has changed."""
        self._bell = trio.Event()
        """Rings when there is something to send."""
        self._listened = trio.Event()
        """All that the depot has sent is read."""
        self._over = trio.Event()
        self.pid = 0
        """The present depot's pid, 0 if there is none."""

    # ---- what the agent calls ---------------------------------------------------------------------------------

    @property
    def begun(self) -> bool:
        return self._begin is not None

    def order(self, orders: DepotOrders) -> None:
        """Replace the depot's orders."""
        self._orders = orders
        self._publishing = set(orders.publish)
        self._bell.set()

    def begin_session(self) -> None:
        """A controller has just accepted this agent: the depot is to list its saves for it."""
        self._session += 1
        self._bell.set()

    def change(self, begin: Begin) -> None:
        """Replace the depot if a new controller has other settings for it, or sees this host under another address."""
        if begin == self._begin or self._finishing:
            return
        self._begin, self._changed = begin, True
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)  # its orders stay, and are carried out by the next one

    async def serve(self, begin: Begin) -> None:
        """Keep a depot running until `finish` or a cancellation."""
        self._begin = begin
        try:
            await self._keep_serving()
        finally:
            self._over.set()

    async def finish(self) -> None:
        """The job is over: let the depot carry out its last orders, for at most FINISH_S, and end."""
        if self._begin is None:
            return
        self._finishing = True
        self._bell.set()
        works = self._publishing or self._orders.prune or self._orders.sweep
        with trio.move_on_after(FAREWELL_S + (FINISH_S if works else 0.0)):
            await self._over.wait()
            return
        left = ", ".join(str(order.save) for order in self._publishing)
        self._write("error", f"the checkpoint daemon did not exit in time{f'; not committed: {left}' if left else ''}")

    # ---- a process --------------------------------------------------------------------------------------------

    async def _keep_serving(self) -> None:
        restarts = RestartLimiter(RESTARTS, RESTART_WINDOW_S, first_pause_s=WITHOUT_S)
        while not self._finishing:
            assert self._begin is not None
            self._changed = False
            why = await self._serve_once(self._begin)
            if self._finishing:
                return
            if self._changed:
                continue
            now = trio.current_time()
            restarts.died(now)
            if restarts.pause_s(now):
                count = f"{restarts.deaths} failures within {RESTART_WINDOW_S:g} s"
                await self._do_without(f"the checkpoint daemon {why} ({count})")
                continue
            self._write("warning", f"the checkpoint daemon {why}; restarting it")
            await trio.sleep(RESTART_PAUSE_S)

    async def _do_without(self, why: str) -> None:
        """Answer every order as failed for WITHOUT_S seconds, so that the controller does not wait for it."""
        pause = f"restarting it in {WITHOUT_S:g} s; until then this agent cannot commit or replicate checkpoints"
        self._write("error", f"{why}; {pause}")
        assert self._begin is not None
        told: frozenset[Publish | Replicate] = frozenset()
        until = trio.current_time() + WITHOUT_S
        while not self._finishing and trio.current_time() < until:
            orders = (*self._orders.publish, *self._orders.replicate)
            reports = failures([order for order in orders if order not in told], self._begin.node, why)
            told = frozenset(orders)
            if reports:
                self._done(reports)
            self._bell = trio.Event()
            with trio.move_on_at(until):
                await self._bell.wait()

    async def _serve_once(self, begin: Begin) -> str:
        """Run one depot until it ends. Returns how it ended, in words."""
        self._listened = trio.Event()
        try:
            self.pid, ours = self._launch()
        except OSError as error:
            return f"could not be started: {error}"
        pidfd = os.pidfd_open(self.pid)
        ours.setblocking(False)
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(ours))
        code: int | None = None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._speak, stream, begin)
                nursery.start_soon(self._listen, stream)
                await trio.lowlevel.wait_readable(pidfd)
                code = exit_code(pidfd, os.WNOWAIT)
                with trio.move_on_after(FAREWELL_S):
                    await self._listened.wait()
                nursery.cancel_scope.cancel()
        finally:
            stream.socket.close()
            await reap(self.pid, pidfd)
            self.pid = 0
        return f"was killed by signal {-code}" if code is not None and code < 0 else f"exited with code {code}"

    def _launch(self) -> tuple[int, socket.socket]:
        """Start a depot. Returns its pid, claimed, and the agent's end of its socket. Raises OSError."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            pid = start(
                [sys.executable, "-P", "-m", "perdure.checkpoint_io.depot.process", str(theirs.fileno())],
                env=self._environ,
                stdout=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                own_session=True,
            )
        except OSError:
            ours.close()
            raise
        finally:
            theirs.close()
        return claim_child(pid), ours

    async def _speak(self, stream: trio.SocketStream, begin: Begin) -> None:
        """Send the orders whenever they have changed."""
        sent: Order | None = None
        try:
            await send_frame(stream, encode(begin))
            while not self._finishing:
                self._bell = trio.Event()
                order = Order(self._session, self._orders)
                if order != sent:
                    await send_frame(stream, encode(order))
                    sent = order
                    continue  # they may have changed meanwhile
                await self._bell.wait()
            order = Order(self._session, self._orders)
            if order != sent:
                await send_frame(stream, encode(order))  # the last orders may have come together with the end
            await send_frame(stream, encode(FinishDepot(FINISH_S)))
        except trio.BrokenResourceError:
            pass  # the depot is dead, which `_serve_once` sees by its pidfd

    async def _listen(self, stream: trio.SocketStream) -> None:
        frames = Frames(stream)
        try:
            while (frame := await frames.next()) is not None:
                self._hear(frame)
        except BadFrame as error:
            self._write("error", f"killing the checkpoint daemon, which sent an invalid message: {error}")
            os.kill(self.pid, signal.SIGKILL)
        self._listened.set()

    def _hear(self, frame: bytes) -> None:
        message = decode_from_depot(frame)
        match message:
            case FoundSaves():
                durable = self._begin is not None and self._begin.durable
                self._deliver(Stock(message.address, message.reports, durable, message.last))
            case SaveReports():
                self._done(message.reports)
            case Tried():
                self._deliver(Unwritable(message.bad))
            case LogLine():
                self._write(message.level, message.text)

    def _done(self, reports: tuple[SaveReport, ...]) -> None:
        answered = {report.save for report in reports if report.event in (SaveEvent.PUBLISHED, SaveEvent.UNPUBLISHED)}
        self._publishing = {order for order in self._publishing if order.save not in answered}
        self._deliver(SaveReports(reports))


def begin_of(
    options: AgentOptions, settings: Settings, host: str, keys: JobKeys | None, job: JobIdentity | None = None
) -> Begin | None:
    """The first message to a depot of this agent; None if the job keeps no checkpoints.

    host: this host's address, as other nodes reach it
    keys: of the present connection to the controller; None for plain text
    job: the identity under which the depot claims the directories
    """
    save, local = settings.save, settings.non_persistent_local_ckpt_dir
    if save is None and local is None:
        return None
    durable = options.order < STOCKTAKERS
    return Begin(
        options.node, host, save, local, settings.save_timeout, keys, durable, job, this_process() if job else None
    )
