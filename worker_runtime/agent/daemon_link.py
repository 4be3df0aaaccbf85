"""The agent's side of its checkpoint daemon: keeps it running, sends it orders, and forwards its replies.

The daemon (`checkpoint_io/daemon`) does the agent's IO on checkpoint file systems, so that a hung file system never
blocks the agent. If the job saves checkpoints, the daemon starts once a controller has accepted the agent. It has its
own session, carries the agent's token so that the guard finds it, and exits when its socket closes.

Sending never blocks the agent: the orders are one desired state, and the latest is sent when the daemon can receive it.
A daemon that dies is replaced and gets the same orders. After too many deaths the restart is delayed, and meanwhile all
orders are reported as failed, so that the controller does not wait for them.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from ...checkpoint_io.daemon.stream import Frames, send_frame
from ...checkpoint_io.directory.private_removal import remove_private
from ...protocol.blocking import run_abandonable, wait_for
from ...protocol.checkpoints import (
    NO_ORDERS,
    CommitOrder,
    ControllerTerm,
    DaemonOrders,
    JobIdentity,
    SaveEvent,
    SaveReport,
    SaveReports,
    Tier,
    UnusableDirectory,
)
from ...protocol.host.children import RestartLimiter, start, zombie_exit_code
from ...protocol.host.directory_trial import TRIAL_S
from ...protocol.host.notes import Note
from ...protocol.host.private_tier import is_in_private_directory
from ...protocol.host.process_id import this_process
from ...protocol.host.syscalls import pidfd_open
from ...protocol.messages.agent_daemon import (
    AnOrder,
    BadFrame,
    Begin,
    DirectoryProblems,
    FinishDaemon,
    FoundSaves,
    Order,
    decode_from_daemon,
    encode,
    failures,
)
from ...protocol.messages.controller_agent import InventoryPart, Unwritable
from ...protocol.messages.log_line import LogLine
from ...protocol.run_files.keys import JobKeys
from ...protocol.settings import Settings
from ...protocol.transport.wire import listen_address, split_address
from ..shared.environment_rules import Environ
from .container import find_container, is_in_container
from .options import AgentOptions
from .processes.reaper import reap
from .processes.starter import start_child

RESTARTS = 5
"""The maximum number of restarts without backoff within RESTART_WINDOW_S."""

RESTART_WINDOW_S = 60.0
RESTART_PAUSE_S = 0.2
BACKOFF_S = 60.0
"""The restart delay after too many deaths."""

FINISH_S = 5.0
"""How long the daemon may take to finish its commits and deletions at the end of the job."""

EXIT_WAIT_S = 1.0
"""How long the daemon may take to exit once it has no work left."""

REMOVAL_S = 300.0
"""How long the removal of the private local directory may take. Freeing hundreds of GB of memory takes a minute."""

DURABLE_SCANNERS = 4
"""How many of the job's first agents scan the shared durable tier. More than one, because an agent may be lost."""


class DaemonLink:
    """Supervises one agent's checkpoint daemon. The callbacks run in the trio thread and must not block."""

    def __init__(
        self,
        environ: Environ,
        deliver: Callable[[SaveReports | InventoryPart | Unwritable], None],
        log: Note,
    ) -> None:
        """
        Args:
            environ: The daemon's complete environment, including PERDURE_TOKEN.
            deliver: Sends a message to the controller.
            log: Logs a message, given its level and text.
        """
        self._environ = dict(environ)
        self._deliver = deliver
        self._log = log
        self._begin: Begin | None = None
        """The first message for each daemon, or None until `serve` is called."""
        self._private: set[str] = set()
        """The private local directories that the daemons have had. A script may replace the first by its own."""
        self._port = 0
        """The port on which the latest daemon has served this node's shards, or 0."""
        self._session = 0
        self._term: ControllerTerm | None = None
        """The controller of the current session."""
        self._orders_term: ControllerTerm | None = None
        """The controller that gave `_orders`. It differs from `_term` until a new controller's first directive."""
        self._orders = NO_ORDERS
        self._committing: set[CommitOrder] = set()
        """The commit orders that have no reply yet."""
        self._have_writers_ended = False
        self._finishing = False
        self._is_replaced = False
        """Whether the current daemon was killed because `_begin` changed."""
        self._wakeup = trio.Event()
        """Set when there is something to send."""
        self._drained = trio.Event()
        """Set when all of the daemon's messages have been read."""
        self._over = trio.Event()
        """Set when `serve` has returned."""
        self.pid = 0
        """The current daemon's pid, or 0 if none is running."""

    # ---- called by the agent ------------------------------------------------------------------------------------

    @property
    def begun(self) -> bool:
        return self._begin is not None

    def order(self, orders: DaemonOrders) -> None:
        """Replace the checkpoint daemon's orders, such as which checkpoints to commit and replicate."""
        self._orders = orders
        self._committing = set(orders.commit)
        self._wakeup.set()

    def adopt_orders(self) -> None:
        """Record that the current controller has sent a directive, so that the current orders are its own."""
        if self._orders_term != self._term:
            self._orders_term = self._term
            self._wakeup.set()

    def note_end_of_writers(self) -> None:
        """Pass on the orders with `CopyShard.follows_writers` from now on."""
        self._have_writers_ended = True
        self._wakeup.set()

    def _current_order(self) -> Order:
        """Return the daemon's desired state. An older controller's orders must not pass the fence of a newer one."""
        if self._orders_term != self._term:
            return Order(self._session, NO_ORDERS, self._term)
        copies = tuple(copy for copy in self._orders.copy if self._have_writers_ended or not copy.follows_writers)
        return Order(self._session, replace(self._orders, copy=copies), self._term)

    def begin_session(self, term: ControllerTerm | None = None) -> None:
        """Make the daemon report its checkpoint inventory to the controller that has just accepted this agent."""
        self._session += 1
        self._term = term
        self._wakeup.set()

    def change(self, begin: Begin) -> None:
        """Restart the checkpoint daemon if a new controller has changed its settings or this host's address."""
        if begin == self._begin or self._finishing:
            return
        self._begin = begin
        self._is_replaced = True
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)  # the next daemon gets the same orders

    async def serve(self, begin: Begin) -> None:
        """Keep a checkpoint daemon running until `finish` or cancellation."""
        self._begin = begin
        try:
            await self._keep_serving()
        finally:
            self._over.set()

    async def finish(self) -> None:
        """At the end of the job, give the checkpoint daemon up to FINISH_S for its last orders, and await its exit."""
        if self._begin is None:
            return
        self._finishing = True
        self._wakeup.set()
        limit_s = EXIT_WAIT_S
        if self._committing or self._orders.prune or self._orders.sweep or self._orders.training:
            limit_s += FINISH_S
        if await wait_for(self._over, limit_s):
            return
        text = "the checkpoint daemon did not exit in time"
        if self._committing:
            text += "; not committed: " + ", ".join(str(order.save) for order in self._committing)
        self._log("error", text)

    async def remove_private_directory(self) -> str | None:
        """After `finish`, remove this node's private local directory unless it is needed. Return it if it stays."""
        begin = self._begin
        kept = None
        if begin is None:
            return None
        with trio.move_on_after(REMOVAL_S):
            for directory in self._private:
                is_stored = self._orders.is_all_stored and directory == begin.local
                if await run_abandonable(partial(remove_private, Path(directory), begin.node, is_stored=is_stored)):
                    kept = directory
        return kept

    # ---- the daemon process -------------------------------------------------------------------------------------

    async def _keep_serving(self) -> None:
        restarts = RestartLimiter(RESTARTS, RESTART_WINDOW_S, first_pause_s=BACKOFF_S)
        while not self._finishing:
            assert self._begin is not None
            self._is_replaced = False
            why = await self._serve_once(replace(self._begin, port=self._port))
            if self._finishing:
                return
            if self._is_replaced:
                continue
            pause_s = restarts.died(trio.current_time())
            if pause_s:
                count = f"{restarts.deaths} failures within {RESTART_WINDOW_S:g} s"
                await self._back_off(f"the checkpoint daemon {why} ({count})")
            else:
                self._log("warning", f"the checkpoint daemon {why}; restarting it")
                await trio.sleep(RESTART_PAUSE_S)

    async def _back_off(self, why: str) -> None:
        """Report commits and transfers as failed for BACKOFF_S, so that the controller does not wait."""
        pause = f"restarting it in {BACKOFF_S:g} s; until then this agent cannot commit or replicate checkpoints"
        self._log("error", f"{why}; {pause}")
        assert self._begin is not None
        reported: frozenset[AnOrder] = frozenset()
        until = trio.current_time() + BACKOFF_S
        while not self._finishing and trio.current_time() < until:
            orders = (*self._orders.commit, *self._orders.replicate, *self._orders.copy)
            unreported = [order for order in orders if order not in reported]
            reports = failures(unreported, self._begin.node, why)
            reported = frozenset(orders)
            if reports:
                self._forward_reports(reports)
            self._wakeup = trio.Event()
            with trio.move_on_at(until):
                await self._wakeup.wait()

    async def _serve_once(self, begin: Begin) -> str:
        """Run one checkpoint daemon until it exits, and describe how it ended."""
        self._drained = trio.Event()
        if begin.local is not None and is_in_private_directory(begin.local):
            self._private.add(begin.local)
        try:
            self.pid, ours = await self._launch()
        except OSError as error:
            return f"could not be started: {error}"
        if self._is_replaced:  # during the start
            os.kill(self.pid, signal.SIGKILL)
        pidfd = pidfd_open(self.pid)
        ours.settimeout(0.0)  # non-blocking
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(ours))
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_orders, stream, begin)
                nursery.start_soon(self._receive_replies, stream)
                await trio.lowlevel.wait_readable(pidfd)
                code = zombie_exit_code(self.pid, pidfd)
                await wait_for(self._drained, EXIT_WAIT_S)
                nursery.cancel_scope.cancel()
        finally:
            stream.socket.close()
            await reap(self.pid, pidfd)
            self.pid = 0
        if code < 0:
            return f"was killed by signal {-code}"
        return f"exited with code {code}"

    async def _launch(self) -> tuple[int, socket.socket]:
        """Start a checkpoint daemon. Return its pid and the agent's end of its socket. Raises OSError."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            launch = partial(
                start,
                [sys.executable, "-P", "-m", "perdure.checkpoint_io.daemon.process", str(theirs.fileno())],
                env=self._environ,
                stdout=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                own_session=True,
            )
            pid = await start_child(launch)
        except BaseException:
            ours.close()
            raise
        finally:
            theirs.close()
        return pid, ours

    async def _send_orders(self, stream: trio.SocketStream, begin: Begin) -> None:
        """Send the checkpoint daemon its orders whenever they change."""
        sent: Order | None = None
        try:
            await self._check_container(begin)  # first, so that a refusal precedes the daemon's inventory
            await send_frame(stream, encode(begin))
            while True:
                self._wakeup = trio.Event()
                order = self._current_order()
                if order != sent:  # first, because new orders may arrive together with `finish`
                    await send_frame(stream, encode(order))
                    sent = order
                elif self._finishing:
                    break
                else:
                    await self._wakeup.wait()
            await send_frame(stream, encode(FinishDaemon(FINISH_S)))
        except trio.BrokenResourceError:
            pass  # the daemon died, which `_serve_once` detects through its pidfd

    async def _check_container(self, begin: Begin) -> None:
        """Report a durable directory that will vanish with the container as unusable, and warn of one that may."""
        container = find_container(self._environ, os.getpid())
        if container is None or begin.home is None:
            return
        with trio.move_on_after(TRIAL_S):  # the daemon reports a file system that hangs
            if not await run_abandonable(is_in_container, begin.home):
                return
            problem = f"{begin.home} is inside the container"
            if container.ends_with_agent and begin.save is not None:
                why = f"{problem}, which is removed with all checkpoints when the job ends: {container.fix}"
                self._deliver(Unwritable((UnusableDirectory(Tier.DURABLE, why),)))
            elif begin.durable:  # thousands of nodes would log the same
                self._log("warning", f"{problem}, so the checkpoints are lost when that is removed: {container.fix}")

    async def _receive_replies(self, stream: trio.SocketStream) -> None:
        frames = Frames(stream)
        try:
            while (frame := await frames.next()) is not None:
                self._handle_reply(frame)
        except BadFrame as error:
            self._log("error", f"killing the checkpoint daemon, which sent an invalid message: {error}")
            os.kill(self.pid, signal.SIGKILL)
        self._drained.set()

    def _handle_reply(self, frame: bytes) -> None:
        message = decode_from_daemon(frame)
        match message:
            case FoundSaves():
                if message.address:
                    _, self._port = split_address(message.address)
                durable = self._begin is not None and self._begin.durable
                self._deliver(InventoryPart(message.address, message.reports, durable, message.last, message.training))
            case SaveReports():
                self._forward_reports(message.reports)
            case DirectoryProblems():
                self._deliver(Unwritable(message.bad))
            case LogLine():
                self._log(message.level, message.text)

    def _forward_reports(self, reports: tuple[SaveReport, ...]) -> None:
        answered = {report.save for report in reports if report.event in (SaveEvent.COMMITTED, SaveEvent.COMMIT_FAILED)}
        self._committing = {order for order in self._committing if order.save not in answered}
        self._deliver(SaveReports(reports))


def daemon_begin_message(
    options: AgentOptions, settings: Settings, host: str, keys: JobKeys | None, job: JobIdentity | None = None
) -> Begin | None:
    """Return the first message for this agent's daemon, or None if the job saves no checkpoints.

    Args:
        host: The address at which other nodes reach this host.
        keys: The keys of the current controller connection, or None if it is not encrypted.
        job: The identity under which the daemon claims the checkpoint directories.
    """
    if settings.save is None and settings.non_persistent_local_ckpt_dir is None:
        return None
    trainer_save_dir = None
    if settings.save in (None, settings.trainer_save_dir):
        trainer_save_dir = settings.trainer_save_dir
    return Begin(
        node=options.node,
        host=host,
        save=settings.save,
        local=settings.non_persistent_local_ckpt_dir,
        limit_s=settings.save_timeout,
        keys=keys,
        durable=options.order < DURABLE_SCANNERS,
        job=job,
        agent=this_process() if job else None,
        lists_all=settings.most_recent_k is not None,
        ckpt_step=settings.ckpt_step,
        is_total=settings.save_is_total,
        listen=listen_address(host, settings.network_interface),
        trainer_save_dir=trainer_save_dir,
        unreadable_wait_s=settings.forming_timeout,
        lazy_save=settings.lazy_save,
    )
