"""The rank's socket to the agent, and the runtime thread that reads it.

The thread blocks only in `poll`, so it handles interrupts, the agent's death and the automatic heartbeat promptly. Any
thread may send, because each message is one packet. If the agent dies, this process is no longer part of the job and
exits.

The thread also writes the automatic heartbeat (the *stamp*), but only if the main thread has executed Python since the
last one (`pending_calls.py`). So the stamp goes stale while the main thread is stuck in native code.
"""

import contextlib
import os
import queue
import select
import socket
import sys
import threading
import traceback
from time import monotonic, monotonic_ns, time_ns
from typing import Protocol

import msgspec

from ....protocol.control.chaos import STEP_FAULTS, PlannedFault
from ....protocol.control.rank_orders import RankOrders
from ....protocol.exit_codes import ExitCode
from ....protocol.faults import DETAIL_LIMIT
from ....protocol.host.background import start_thread
from ....protocol.host.notes import described
from ....protocol.host.sockets import is_ready
from ....protocol.host.text import clean, clip
from ....protocol.log_events.job import CompatibilityEvent
from ....protocol.log_events.processes import RankEvent
from ....protocol.messages.agent_rank import (
    RANK_MESSAGE_LIMIT,
    CancelSaves,
    Enter,
    Finish,
    FromRank,
    HoldSteps,
    InjectInRank,
    Interrupt,
    LocalTierCondition,
    Locate,
    Located,
    SaveReply,
    StopAt,
    ToRank,
    TrainOn,
)
from ....protocol.messages.log_line import LogLine
from ....protocol.names import RESERVE
from ....protocol.optional.switches import Switch
from ....protocol.reports.model_hash import RequestParameterHashes
from ....protocol.reports.rescue import AskRescuable, RescueOrder
from ....protocol.reports.stacks import DumpStacks
from ....protocol.settings import Settings
from ...collectives.operations import Operations, operations
from ...collectives.wait_probe import is_at_other_work
from ...cpython.pending_calls import has_run_python
from ...shared.batch_count import count_batches
from ...shared.beat_page import W_AUTO, W_RUNTIME_RAN, W_STACKS_FILE
from ...shared.environment_rules import add_missing
from ...shared.stacks import print_now
from ...shared.stderr import print_line
from ..commands.chaos import inject_fault, is_due
from ..commands.stack_dump import dump_stacks
from ..interrupts.blocked import BlockedWatch
from ..interrupts.interrupt import FunctionCall
from ..interrupts.interrupter import Interrupter
from .supervision import Supervision

IDLE_STAMP_S = 0.25
"""The stamp interval before the first round, when stamps are not checked."""
SEND_LIMIT_S = 60.0
"""The timeout for the agent to read a message."""
FLUSH_LIMIT_S = 0.5
"""The timeout for flushing stdout and stderr before the process exits."""


RuntimeOrder = (
    HoldSteps
    | StopAt
    | TrainOn
    | SaveReply
    | RankOrders
    | AskRescuable
    | RescueOrder
    | CancelSaves
    | LocalTierCondition
    | RequestParameterHashes
)
"""The messages about a round's steps and checkpoints, which the link only passes on."""


class _RoundToRun(Protocol):
    """The part of `RoundRun` that the runtime thread needs to interrupt it."""

    @property
    def call(self) -> FunctionCall: ...

    @property
    def blocked_watch(self) -> BlockedWatch: ...


class LinkListener[RunT: _RoundToRun](Protocol):
    """The part of `RankRuntime` that the runtime thread calls. No method may block."""

    def new_round(self, enter: Enter) -> RunT:
        """Create the object that runs a round."""
        ...

    def obey(self, order: RuntimeOrder) -> None:
        """Handle a message from the agent."""

    def add_step_fault(self, fault: PlannedFault) -> None:
        """Plan a fault that is injected into one step of the round."""

    def poll(self) -> None:
        """Run the periodic checks. Called once in each stamp interval."""


class AgentLink[RunT: _RoundToRun]:
    """A rank's connection to its agent."""

    def __init__(self, supervised: Supervision, listener: LinkListener[RunT]) -> None:
        self.orders: queue.SimpleQueue[RunT | Enter | Interrupt | Finish] = queue.SimpleQueue()
        """For the main thread: a round to run, a hot spare's assignment, or the end of a round or job."""
        self.interrupter = Interrupter(self.wake, self.note)
        self._supervised = supervised
        self._listener = listener
        self._blocked_watch: BlockedWatch | None = None
        """The `BlockedWatch` of the latest round."""
        self._socket = socket.socket(fileno=supervised.socket_fd)
        self._page = supervised.page
        self._interval_s = IDLE_STAMP_S
        self._began_ns = 0
        """The wall time at which the round began."""
        self._wake_fd = -1
        self._closing = False
        self._thread = threading.Thread(target=self._run, name="perdure-runtime", daemon=True)
        self._decoder: msgspec.msgpack.Decoder[ToRank] = msgspec.msgpack.Decoder(ToRank)
        self._encoder = msgspec.msgpack.Encoder()

    def open(self) -> None:
        self._wake_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._socket.settimeout(0.0)  # non-blocking
        self._supervised.on_fork = self._after_fork
        self._thread.start()

    def close(self) -> None:
        """Stop the runtime thread. The socket stays open for the next resilient function."""
        self._closing = True
        self.wake()
        self._thread.join()
        self._supervised.on_fork = None
        wake_fd = self._wake_fd
        self._wake_fd = -1  # first, so that `wake` does not write to a closed descriptor
        os.close(wake_fd)
        self._socket.detach()

    def _after_fork(self) -> None:
        """Close the parent's connection in a forked child."""
        self._socket.close()
        if self._wake_fd >= 0:
            os.close(self._wake_fd)
            self._wake_fd = -1
        self.interrupter.after_fork()

    def wake(self) -> None:
        if self._wake_fd >= 0:
            with contextlib.suppress(BlockingIOError):
                os.eventfd_write(self._wake_fd, 1)

    # ---- sending, from any thread ---------------------------------------------------------------------------

    def send(self, message: FromRank) -> None:
        """Send `message` to the agent. If the agent is gone, drop it; the runtime thread then ends this process."""
        packet = self._encoder.encode(message)
        deadline = monotonic() + SEND_LIMIT_S
        while True:
            try:
                self._socket.send(packet)
                return
            except BlockingIOError:
                if not is_ready(self._socket, select.POLLOUT, deadline - monotonic()):
                    self._exit_process(f"the agent has not read any message for {SEND_LIMIT_S:g} s")
                    return  # the connection is being closed: the message is dropped
            except OSError:
                return

    def note(self, level: str, text: str) -> None:
        """Send a line to the job's log, or print it to stderr if the socket is full or closed.

        Lines of the levels `debug` and `info` are the same on all ranks and are logged once.
        """
        text = clip(clean(text), DETAIL_LIMIT)
        line = LogLine.of(RankEvent(text, level=level), once=level in ("debug", "info"))
        try:
            self._socket.send(self._encoder.encode(line))
        except OSError:
            print_line(text)

    def warn_once(self, text: str) -> None:
        """Send a warning that the job's log shows once, however many ranks send it."""
        text = clip(clean(text), DETAIL_LIMIT)
        self.send(LogLine.of(CompatibilityEvent(text, level="warning"), once=True))

    # ---- the runtime thread ---------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._serve()
        except BaseException as error:
            # Without this thread the rank would wait for the agent's messages forever.
            self.note("error", f"the runtime thread failed, which is a bug in perdure: {traceback.format_exc()}")
            self._exit_process(f"the runtime thread failed: {described(error)}")

    def _serve(self) -> None:
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        poll.register(self._wake_fd, select.POLLIN)
        stamp_due = monotonic()
        while not self._closing:
            now = monotonic()
            if now >= stamp_due:
                self._stamp()
                stamp_due = now + self._interval_s
            self.interrupter.tick()
            wake_at = stamp_due
            tick_due = self.interrupter.due
            if tick_due is not None:
                wake_at = min(wake_at, tick_due)
            for fd, _ in poll.poll(_milliseconds_until(wake_at)):
                if fd == self._wake_fd:
                    with contextlib.suppress(BlockingIOError):
                        os.eventfd_read(self._wake_fd)
                else:
                    self._receive()

    def _stamp(self) -> None:
        self._page.words[W_RUNTIME_RAN] = monotonic_ns()
        self._listener.poll()
        ran_python = has_run_python()
        if ran_python:
            self._page.words[W_AUTO] = monotonic_ns()
        if self._blocked_watch is not None:
            self._blocked_watch.poll(ran_python=ran_python)

    def _receive(self) -> None:
        """Handle all messages that have arrived from the agent."""
        while True:
            try:
                packet = self._socket.recv(RANK_MESSAGE_LIMIT)
            except BlockingIOError:
                return
            except OSError:
                packet = b""
            if not packet:
                self._exit_process("the agent is gone")
                return
            try:
                order = self._decoder.decode(packet)
            except msgspec.DecodeError as error:
                self.note("error", f"cannot decode a message of {len(packet)} bytes from the agent: {error}")
                continue
            self._obey(order)

    def _obey(self, order: ToRank) -> None:
        """Handle a message. Those that begin or end a round or the job also go to the main thread."""
        match order:
            case Enter() if order.rank == RESERVE:
                self.orders.put(order)
            case Enter():
                self.orders.put(self._begin_round(order))
            case Interrupt():
                is_in_function = self.interrupter.request(order.round, order.cause)
                if not is_in_function:
                    self.orders.put(order)
            case Finish():
                self.interrupter.request(None, order.reason)
                self.orders.put(order)
            case Locate():
                self._start_locate(order.question)
            case DumpStacks():
                self._send_stacks()
            case InjectInRank():
                self._inject(order.fault)
            case _:
                self._listener.obey(order)

    def _begin_round(self, enter: Enter) -> RunT:
        """Create a round's run in this thread, because an `Interrupt` may follow immediately and must find it."""
        self._interval_s = stamp_interval(enter.settings)
        self._began_ns = time_ns()
        add_missing(os.environ, enter.environ)
        run = self._listener.new_round(enter)
        self._blocked_watch = run.blocked_watch
        self.interrupter.begin(run.call)
        return run

    def _send_stacks(self) -> None:
        with contextlib.suppress(OSError):  # unlike `send`, never wait for the agent
            self._socket.send(self._encoder.encode(dump_stacks()))

    def _start_locate(self, question: int) -> None:
        print_now(self._page.words[W_STACKS_FILE])
        # Use a separate thread, because the lookup may block on a torch lock that the main thread holds.
        try:
            start_thread("perdure-locate", self._locate, question)
        except RuntimeError:  # running out of threads must not end this process
            self.send(Located(question, (), ()))

    def _locate(self, question: int) -> None:
        try:
            found = operations(self._began_ns, ask_device=True)
        except Exception as error:  # for example on an untested version of torch
            self.note("debug", f"cannot list this rank's pending collectives: {described(error)}")
            found = Operations()
        is_in_background = bool(found.begun) and is_at_other_work()
        reply = Located(
            question,
            found.begun,
            found.entered,
            batches=count_batches(),
            part=Switch.entered,
            is_in_background=is_in_background,
        )
        self.send(reply)

    def _inject(self, fault: PlannedFault) -> None:
        if fault.kind in STEP_FAULTS:
            self._listener.add_step_fault(fault)
        else:
            self.interrupter.inject(lambda: inject_fault(fault, self.note), lambda: is_due(fault, self._page))

    def _exit_process(self, why: str) -> None:
        if self._closing:
            return
        print_line(f"{why}: this process (pid {os.getpid()}) exits with code {int(ExitCode.CONTROLLER_LOST)}")
        # Flush in another thread with a timeout, because a hung main thread may hold a stream's lock.
        flush = start_thread("perdure-flush", _flush)
        flush.join(FLUSH_LIMIT_S)
        os._exit(ExitCode.CONTROLLER_LOST)


def stamp_interval(settings: Settings) -> float:
    """Return the seconds between automatic heartbeats: a twentieth of `soft_timeout`, between 10 and 250 ms."""
    return min(max(settings.soft_timeout / 20, 0.01), 0.25)


def _milliseconds_until(deadline: float) -> float:
    return max(deadline - monotonic(), 0) * 1000


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
