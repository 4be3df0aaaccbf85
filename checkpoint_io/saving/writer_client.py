"""The trainer's side of its writer process: sends requests without blocking, and reports outcomes by callback.

Rules:
- No call waits for a disk. A process that misses a checkpoint's deadline is killed, and replaced for the next
  checkpoint. Training continues. The process moves the deadlines as it makes progress.
- Each shard is announced to the agent, which lets the process finish it if the rank dies.
- After a fault, the release of a pending shard's buffer is withheld until the next round has restored its state.
- A staging buffer is released only when the process reports that, or has exited. A killed process that is
  stuck in the kernel keeps its buffers, because they must not be overwritten while it may still read them.
- Every checkpoint gets exactly one outcome per tier: `Written`, or `Failed` with the reason.
- The death of the process is detected immediately. The next process gets the same orders, for the shards that are
  still in their staging buffers. A shard that has left its buffer is on the local tier, and the controller copies it.
- A process that keeps dying without writing anything is restarted with exponential backoff. Checkpoints fail with that
  reason in the meantime.
- One thread runs all callbacks, in order and without holding a lock. It sleeps until a reply arrives or a deadline
  passes.
- A forked child of the trainer closes the inherited descriptors and cannot use the writer.
"""

import os
import select
import signal
import socket
import subprocess
import sys
import threading
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from math import inf
from time import monotonic

from msgspec.structs import replace

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, ShardFailure, StagedShard, Tier
from ...protocol.host.children import RestartLimiter, collect, has_ended, kill, start
from ...protocol.host.notes import Note
from ...protocol.host.sockets import is_ready
from ...protocol.host.syscalls import pidfd_open
from ...protocol.log_events.checkpoints import CheckpointsEvent
from ...protocol.messages.log_line import LogLine
from ..storage.location import absolute_location
from ..writer.messages import (
    Abandon,
    AssignWriters,
    BadWriterPacket,
    BufferReleased,
    Damaged,
    Deadlines,
    DeferFile,
    DropSave,
    Failed,
    FromWriter,
    Hashed,
    HashStandby,
    OfferShards,
    Supersede,
    UseBuffer,
    UseLayout,
    WriterReady,
    WriteSave,
    Written,
    encode,
    receive_reply,
    send,
)
from ..writer.offers import listen, new_address
from ..writer.transfer import OnReport

Outcome = Written | Failed | Damaged | BufferReleased | Hashed
"""The result of a checkpoint write, or the release of its staging buffer."""
_AboutSave = DropSave | HashStandby | AssignWriters
_Layout = tuple[bytes, StagedShard]
"""An encoded layout, and what follows from it for the readers of a staged shard."""

MODULE = "perdure.checkpoint_io.writer.process"

GRACE_S = 2.0
"""Extra time after a checkpoint's deadline, because a responsive process enforces the deadline itself."""
ABANDON_LIMIT_S = 60.0
"""How long an abandoned checkpoint may keep its staging buffer."""
STOP_LIMIT_S = 7.0
"""How long the process may take to remove partial files at shutdown."""
FREE_DEATHS = 3
"""After this many consecutive deaths the next start is delayed by FIRST_PAUSE_S, doubling with each further death."""
MAX_WRITERS = 3
"""The number of processes that may get one order, because the order itself may be what kills them."""
FIRST_PAUSE_S = 10.0
LONGEST_PAUSE_S = 600.0
LAYOUTS = 4
"""The number of layouts that the rank remembers."""
MAX_PEERS = 64
"""A state that is spread over more ranks than this is not on one node."""
MAX_THREAD_ERRORS = 10
"""The number of unexpected exceptions after which the monitor thread exits."""


class WriterRefused(Exception):
    """The writer process cannot be restarted yet, because the delay after its last failure has not passed."""


@dataclass(slots=True)
class SaveInFlight:
    """A checkpoint that has been sent to a writer process.

    Attributes:
        order: The request. Its values may be large, so they are dropped with the staging buffer.
        layout: The layout that the request names, if that is registered.
        due: The monotonic time at which the process is considered stuck.
        left: The tiers whose outcome has yet to be reported to the caller.
        silent: The tiers for which the process has not sent a final result, including those of an abandoned checkpoint.
        reads: Whether the process may still read the staging buffer.
        abandoned: Whether the caller no longer waits for the outcome.
        staged: What the controller needs to know to restore from the staging buffer.
        is_standby: Whether the write has yet to be asked for, so that it has no deadline.
        is_offered: Whether the checkpoint was pending at a fault, so that the controller may rely on its write.
        is_dropped: Whether the caller has cancelled the checkpoint.
        is_hashed: Whether the caller has got its checksums.
        writers: The number of processes that have got the request.
    """

    order: WriteSave
    layout: _Layout | None
    due: float
    left: tuple[Tier, ...]
    silent: set[Tier]
    reads: bool = True
    abandoned: bool = False
    staged: StagedShard | None = None
    is_standby: bool = False
    is_offered: bool = False
    is_dropped: bool = False
    is_hashed: bool = False
    writers: int = 1

    def reports(self, writer: int = 0) -> list[SaveReport]:
        """Return the reports that announce the unwritten tiers. writer: the pid of the writer process."""
        staged = None
        if self.staged is not None:
            staged = replace(self.staged, writer=writer)
        reports = [self.order.report(SaveEvent.PROGRESS, tier) for tier in self.left]
        return [replace(report, staged=staged) for report in reports]

    @property
    def awaited(self) -> bool:
        """Whether the caller still waits for an outcome or for the staging buffer."""
        return bool(self.left) or self.reads

    @property
    def can_repeat(self) -> bool:
        """Whether another process may write the shard.

        A process releases the buffer before it reports the last tier, so this never rewrites a shard of a commit.
        """
        return bool(self.left) and self.reads and not self.is_dropped and self.writers < MAX_WRITERS

    def where(self) -> str:
        """Return the directory of the tier that is being written, or was written last."""
        tier = self.order.tiers[-1]
        if self.left:
            tier = self.left[0]
        if tier is Tier.LOCAL:
            return str(self.order.local_dir)
        return str(self.order.durable_dir)


class Child:
    """One writer process and its pending work. Not thread-safe: `Writer` holds its lock around every use.

    Attributes:
        layout: The encoded layout that was sent to the process last.
        buffer_ids: The ids of the staging buffers sent to the process.
        ready: Whether the process has reported that it is running.
        lost: Why the process gets no more work, which is also the reason for its pending checkpoints to fail. Empty
            while it is healthy.
        ends: The monotonic time by which the process must exit, once it has been asked to.
        moved_at: The monotonic time at which the process last made progress.
        replaceable_at: See `Deadlines`.
    """

    def __init__(self, agent: int, *, outlives: bool) -> None:
        """Start a writer process. See `Writer` for `agent`. Raises OSError."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.address = ""
        readers = -1
        try:
            with theirs, ExitStack() as stack:
                with suppress(OSError):  # the process then ends with its rank
                    if outlives:
                        address = new_address()
                        readers = stack.enter_context(listen(address)).fileno()
                        self.address = address
                self.pid = _launch(theirs.fileno(), agent, readers)
            self.pidfd = pidfd_open(self.pid)
        except BaseException:
            ours.close()
            raise
        ours.settimeout(0)  # non-blocking
        self.socket = ours
        self.flights: dict[SaveId, SaveInFlight] = {}
        self.layout = b""
        self.buffer_ids: set[int] = set()
        self.ready = False
        self.lost = ""
        self.failure = ShardFailure.ERROR
        """The kind of failure that `lost` describes."""
        self.ends = inf
        self.moved_at = 0.0
        self.replaceable_at = 0.0

    def handle_reply(self, reply: FromWriter) -> Outcome | LogLine | None:
        """Update the pending checkpoints from a writer process's reply, and return what to report, if anything."""
        if isinstance(reply, WriterReady):
            self.ready = True
            return None
        if isinstance(reply, Deadlines):
            self._move_deadlines(reply)
            return None
        if isinstance(reply, LogLine | Damaged):
            return reply
        flight = self.flights.get(reply.save)
        if flight is None:
            return None
        if isinstance(reply, Hashed):
            # A second comparison would count this rank twice. The answer to the first one goes to this process.
            is_reported = not flight.is_hashed
            flight.is_hashed = True
        elif isinstance(reply, BufferReleased):
            is_reported = flight.reads
            flight.reads = False
            flight.order = replace(flight.order, values=())
        else:
            # Report a written shard even if its checkpoint was abandoned, because the files exist.
            is_reported = reply.tier in flight.left or (flight.abandoned and isinstance(reply, Written))
            flight.left = tuple(tier for tier in flight.left if tier is not reply.tier)
            flight.silent.discard(reply.tier)
        # Keep an abandoned checkpoint until the process is done with it, so that `is_writing` is true until then.
        if not flight.silent and not flight.reads:
            del self.flights[reply.save]
        return reply if is_reported else None

    def _move_deadlines(self, deadlines: Deadlines) -> None:
        self.moved_at = max(self.moved_at, deadlines.moved_at)
        self.replaceable_at = deadlines.replaceable_at
        for save, due in deadlines.due:
            flight = self.flights.get(save)
            # Progress must not extend the limit that `abandon` has set.
            if flight is not None and not flight.abandoned:
                flight.due = due + GRACE_S

    def abandon(self, order: Abandon, limit: float) -> None:
        """Abandon the checkpoints of other rounds. Their staging buffers must be released by the time `limit`."""
        for save, flight in self.flights.items():
            if order.cancels(save):
                flight.abandoned = True
                flight.left = ()
                flight.due = min(flight.due, limit)
        self.try_send(order)

    def forward(self, order: _AboutSave, now: float) -> None:
        """Send a request about a checkpoint if this process has that checkpoint, and has a tier left to cancel."""
        flight = self.flights.get(order.save)
        if flight is not None and (flight.left or isinstance(order, AssignWriters)):
            self.try_send(order)
            if isinstance(order, AssignWriters):
                flight.order = replace(flight.order, writers=order.writers)
            elif isinstance(order, DropSave):
                flight.is_dropped = True
                # A standby checkpoint has no deadline, but a dropped one must release its buffer.
                if flight.is_standby:
                    flight.due = min(flight.due, now + ABANDON_LIMIT_S)

    def try_send(self, order: _AboutSave | Abandon | Supersede | OfferShards | DeferFile) -> None:
        with suppress(OSError):  # a dead or stuck process is detected by its pidfd or deadline
            send(self.socket, encode(order))

    def forget_buffer(self, buffer_id: int) -> None:
        """Forget the buffer with the id `buffer_id`, which is being reused. Its release is not reported."""
        self.buffer_ids.discard(buffer_id)
        for flight in self.flights.values():
            if flight.order.buffer_id == buffer_id:
                flight.reads = False

    def fail(self, why: str) -> list[Outcome]:
        """Return a `Failed` outcome for every pending tier, and stop waiting for them."""
        outcomes: list[Outcome] = [
            Failed(save, tier, why, self.failure) for save, flight in self.flights.items() for tier in flight.left
        ]
        for flight in self.flights.values():
            flight.left = ()
        return outcomes

    def release(self) -> list[Outcome]:
        """Return an `BufferReleased` outcome for every staging buffer that the exited process still held."""
        outcomes: list[Outcome] = [
            BufferReleased(save, flight.order.buffer_id) for save, flight in self.flights.items() if flight.reads
        ]
        self.flights.clear()
        return outcomes

    def next_due(self) -> float:
        """Return the monotonic time of the writer process's next deadline."""
        if self.lost:
            return self.ends
        return min((flight.due for flight in self.flights.values() if flight.awaited), default=inf)

    def stuck(self, now: float) -> str | None:
        """Describe an overdue checkpoint, or return None if there is none."""
        for save, flight in self.flights.items():
            if flight.awaited and now >= flight.due:
                return f"no answer from {flight.where()} for {now - flight.order.began:.1f} s about {save}"
        return None

    def close(self) -> None:
        self.socket.close()
        if self.pidfd >= 0:
            os.close(self.pidfd)
            self.pidfd = -1


def _launch(end: int, agent: int, readers: int) -> int:
    descriptors = (end, agent, readers)
    command = [sys.executable, "-P", "-m", MODULE, *map(str, descriptors)]
    passed = [descriptor for descriptor in descriptors if descriptor >= 0]
    group = None
    if agent >= 0:
        group = 0  # a new one, because the agent may kill the rank's group while the writer is still importing
    # Block all signals: in the child until it ignores the job's stop signals, and here so that the round's interrupt
    # cannot abort the start.
    return start(
        command,
        stdout=subprocess.DEVNULL,
        pass_fds=passed,
        process_group=group,
        blocking=signal.valid_signals(),
    )


class EarlyWriter:
    """A writer process that a hot spare starts while it waits, for the first `Writer` that needs one."""

    def __init__(self) -> None:
        self._child: Child | None = None
        self._agent = -1
        self._still_fits: Callable[[], bool] = lambda: False

    def start(self, agent: int, *, still_fits: Callable[[], bool]) -> None:
        """Start the process, unless there is one. Raises OSError.

        still_fits: returns whether a new process would inherit the same, for example the credentials for a bucket.
        """
        if self._child is None:
            self._child = Child(agent, outlives=True)
            self._agent = agent
            self._still_fits = still_fits

    def take(self, agent: int) -> Child | None:
        """Hand the process over if it can stand in for a new one that reports to `agent`."""
        child = self._child
        if child is None or agent != self._agent:
            return None
        if has_ended(child.pidfd) or not self._still_fits():
            self.discard()
            return None
        self._child = None
        return child

    def discard(self) -> None:
        """End the process, which has written nothing."""
        if self._child is not None:
            kill(self._child.pidfd)
            has_ended(self._child.pidfd, GRACE_S)
            collect(self._child.pidfd)
        self.close()

    def close(self) -> None:
        if self._child is not None:
            self._child.close()
            self._child = None


EARLY_WRITER = EarlyWriter()
_writers: "weakref.WeakSet[Writer]" = weakref.WeakSet()


def _after_fork() -> None:
    EARLY_WRITER.close()
    for writer in list(_writers):
        writer.after_fork()


os.register_at_fork(after_in_child=_after_fork)


class Writer:
    """Manages this rank's writer process, and its predecessors that have not exited yet."""

    def __init__(
        self,
        on_outcome: Callable[[Outcome], None],
        note: Note,
        agent: int = -1,
        report: OnReport | None = None,
        *,
        clock: Callable[[], float] = monotonic,
    ) -> None:
        """agent: the descriptor of the rank's socket to its agent, on which written shards are reported, or -1.
        report: sends a report to the agent. Only an announced shard may outlive the rank, or a rescue writes it too.
        clock: returns the time for deadlines, which the writer process states in monotonic time.
        """
        self.serves_readers = False
        """Whether the trainer is known to restore with perdure, which alone can read staged shards."""
        self._announces = agent >= 0 and report is not None
        self._report: OnReport = report or (lambda _: None)
        self._held: dict[SaveId, BufferReleased | None] = {}
        """The checkpoints whose staging buffers are kept for readers, each with its withheld release."""
        self._agent = agent
        self._clock = clock
        self._on_outcome = on_outcome
        self._log = note
        self._lock = threading.Lock()
        """Protects the attributes below."""
        self._children: list[Child] = []
        """The processes that have not been reaped. The last one is the current process, unless it is lost."""
        self._layouts: dict[int, _Layout] = {}
        self._buffers: dict[int, tuple[int, int]] = {}
        """For each staging buffer, a descriptor that this object owns and the size in bytes."""
        self._outbox: deque[Outcome | LogLine] = deque()
        """Outcomes and log messages that wait for their callback."""
        self._restarts = RestartLimiter(FREE_DEATHS - 1, first_pause_s=FIRST_PAUSE_S, longest_pause_s=LONGEST_PAUSE_S)
        self._wakes = 0.0
        """When the monitor thread next checks the deadlines."""
        self._closed = False
        self._to_forward: deque[_AboutSave] = deque()  # not under the lock, as `drop` must not block
        self._pid = os.getpid()
        self._wakeup_fd = -1
        """The eventfd that wakes the monitor thread, or -1 if the thread is not running."""
        self._thread = threading.Thread(target=self._run, name="perdure-writer", daemon=True)
        _writers.add(self)

    # ---- requests, from any thread ------------------------------------------------------------------------------

    @property
    def has_process(self) -> bool:
        return bool(self._children)

    def start(self) -> None:
        """Start the writer process and its client thread. Idempotent. A failed start is retried at the first save."""
        with self._open():
            if self._thread.ident is None:
                self._wakeup_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
                with suppress(OSError):
                    self._current_child()
                self._thread.start()

    def use_layout(self, layout: UseLayout, peers: Iterable[int] = ()) -> None:
        """Register a staging buffer layout, which is sent with its first checkpoint. The newest LAYOUTS are kept."""
        data = encode(layout)
        staged = StagedShard("", tuple({*layout.writers, *peers} - {-1}), bool(layout.shareable), nbytes=layout.size)
        with self._open():
            # Remove it first, so that a reused ID counts as the newest.
            self._layouts.pop(layout.layout, None)
            self._layouts[layout.layout] = data, staged
            while len(self._layouts) > LAYOUTS:
                del self._layouts[next(iter(self._layouts))]

    def use_buffer(self, buffer_id: int, descriptor: int, size: int) -> None:
        """Register `descriptor` as the staging buffer `buffer_id`. The release of a replaced one is not reported."""
        with self._open():
            former = self._buffers.get(buffer_id)
            self._buffers[buffer_id] = (os.dup(descriptor), size)
            if former is not None:
                os.close(former[0])
            for child in self._children:
                child.forget_buffer(buffer_id)

    def write(self, order: WriteSave) -> None:
        """Send a checkpoint to the writer process. Failures are reported later, to `on_outcome`.

        Raises ValueError if the request names no tier, or if the checkpoint is already being written.
        """
        order = replace(order, local_dir=_absolute(order.local_dir), durable_dir=_absolute(order.durable_dir))
        if order.local_dir is None and order.durable_dir is None:
            raise ValueError(f"{order.save}: no tier to write to; pass local_dir, durable_dir, or both")
        with self._open():
            if any(order.save in child.flights for child in self._children):
                raise ValueError(f"{order.save} is already being written; save each step at most once per round")
            layout = self._layouts.get(order.layout)
            flight = SaveInFlight(order, layout, inf, order.tiers, set(order.tiers), is_standby=order.is_standby)
            try:
                self._send_order(flight)
            except (WriterRefused, OSError, BadWriterPacket) as error:
                reason = str(error)
                if isinstance(error, BlockingIOError):
                    reason = "it has stopped reading requests"
                for tier in order.tiers:
                    self._outbox.append(Failed(order.save, tier, f"the writer process cannot be used: {reason}"))
                self._outbox.append(BufferReleased(order.save, order.buffer_id))
                self._wake_thread()

    @property
    def moved_at(self) -> float:
        """The monotonic time at which a write last made progress. Takes no lock, so the caller may be interrupted."""
        return max((child.moved_at for child in self._children[:]), default=0.0)

    @property
    def replaceable_at(self) -> float:
        """When `supersede` was last known to release a staging buffer, or 0. Takes no lock."""
        return max((child.replaceable_at for child in self._children[:]), default=0.0)

    def supersede(self) -> None:
        """Let a checkpoint that is not staged yet replace the periodic ones that wait behind a slow write."""
        with self._open():
            for child in self._children:
                child.replaceable_at = 0.0
                child.try_send(Supersede())

    def is_writing(self, save: SaveId) -> bool:
        """Whether a writer process may still work on `save`, for example because it is stuck in the kernel."""
        with self._open():
            return any(save in child.flights for child in self._children)

    def abandon(self, attempt_id: int, round: int, carried: tuple[SaveId, ...] = ()) -> None:
        """Abandon other rounds' checkpoints except `carried`. Only their releases and completed shards are reported."""
        with self._open():
            for child in self._children:
                child.abandon(Abandon(attempt_id, round, carried), self._clock() + ABANDON_LIMIT_S)
            self._wake_thread()
        self.release_held(carried)

    def offer(self, standbys: Collection[SaveId] = ()) -> None:
        """Report the unwritten shards after a fault, and keep their staging buffers until `release_held`.

        standbys: the standby checkpoints to include, whose writes then begin.
        """
        with self._open():
            pending = [flight for child in self._children for flight in child.flights.values() if flight.left]
            flights = [flight for flight in pending if not flight.is_standby or flight.order.save in standbys]
            for flight in flights:
                self._offer_flight(flight)
                for report in flight.reports():
                    self._report(report)  # first, so that it cannot follow the result of a standby checkpoint's write
            if self._held:
                self._send_held()

    def _offer_flight(self, flight: SaveInFlight) -> None:
        if flight.is_standby:
            flight.is_standby = False
            flight.due = self._clock() + flight.order.deadline_s + GRACE_S
            self._held[flight.order.save] = None  # even without readers, because `OfferShards` starts the write
            self._wake_thread()
        flight.is_offered = flight.staged is not None
        if flight.reads and flight.staged is not None and flight.staged.address:
            self._held[flight.order.save] = None

    def _send_held(self) -> None:
        for child in self._children:
            child.try_send(OfferShards(tuple(self._held)))

    @property
    def holds_buffers(self) -> bool:
        return bool(self._held)

    def release_held(self, kept: tuple[SaveId, ...] = ()) -> None:
        """Stop keeping staging buffers for readers, except `kept`. Withheld releases are reported in this thread."""
        with self._open():
            releases = [self._held.pop(save) for save in list(self._held) if save not in kept]
            if releases:
                self._send_held()
        for release in releases:
            if release is not None:
                self._on_outcome(release)

    def drop(self, saves: Iterable[SaveId]) -> None:
        """Cancel the unwritten tiers of `saves` without blocking. Do not call this after `close`."""
        self._to_forward.extend(map(DropSave, saves))
        self._wake_thread()

    def hash_standby(self, save: SaveId) -> None:
        """Ask for the outcome `Hashed` of a standby checkpoint, without blocking."""
        self._to_forward.append(HashStandby(save))
        self._wake_thread()

    def defer_file(self, root: str, name: str, content: bytes) -> None:
        """Send a `DeferFile`, if there is a responsive writer process. Non-blocking; a no-op after `close`."""
        if self._pid != os.getpid():
            return
        with self._lock:
            for child in self._children:
                # The rest of the socket's buffer is for the checkpoints.
                if child.socket.fileno() >= 0 and is_ready(child.socket, select.POLLOUT):
                    child.try_send(DeferFile(absolute_location(root), name, content))

    def assign(self, save: SaveId, writers: tuple[int, ...]) -> None:
        """Tell the writer process which rank writes each tensor that it hashed. Non-blocking; a no-op after `close`."""
        self._to_forward.append(AssignWriters(save, writers))
        self._wake_thread()

    def close(self) -> None:
        """Stop the writer process, and report unfinished checkpoints as failed. After a fault it finishes them."""
        if self._pid != os.getpid() or self._closed:
            return
        with self._lock:
            self._closed = True
            for child in self._children:
                self._mark_lost(child, "the job ended before it was written", ShardFailure.WRITER_GONE)
            self._wake_thread()
        if self._thread.is_alive():
            # A process that is stuck in the kernel is sent SIGKILL and left behind.
            self._thread.join(STOP_LIMIT_S + 2 * GRACE_S)
        with self._lock:
            for descriptor, _ in self._buffers.values():
                os.close(descriptor)
            self._buffers.clear()
            if self._wakeup_fd >= 0 and not self._thread.is_alive():
                os.close(self._wakeup_fd)
                self._wakeup_fd = -1

    # ---- under the lock -------------------------------------------------------------------------------------

    def _open(self) -> threading.Lock:
        """Return the lock. Raises RuntimeError after `close`, and in a forked child, where it may be held forever."""
        if self._pid != os.getpid():
            raise RuntimeError(f"this writer belongs to process {self._pid}; a forked child cannot save")
        if self._closed:
            raise RuntimeError("cannot save: the checkpoint writer is closed")
        return self._lock

    def _wake_thread(self) -> None:
        if self._wakeup_fd >= 0:
            with suppress(OSError):  # a wake-up is already pending
                os.eventfd_write(self._wakeup_fd, 1)

    def _current_child(self) -> Child:
        """Return the current writer process, starting one if needed."""
        if self._children and not self._children[-1].lost:
            return self._children[-1]
        pause_s = self._restarts.pause_s(self._clock())
        if pause_s:
            deaths = self._restarts.deaths
            raise WriterRefused(f"it died {deaths} times in a row; the next restart is allowed in {pause_s:.0f} s")
        child = EARLY_WRITER.take(self._agent) or Child(self._agent, outlives=self._announces)
        self._children.append(child)
        self._wake_thread()
        return child

    def _send_order(self, flight: SaveInFlight) -> Child:
        """Send a checkpoint to the current writer process, and return that process."""
        if not flight.is_standby:  # that has no deadline until its write is asked for
            flight.due = self._clock() + flight.order.deadline_s + GRACE_S
        child = self._current_child()
        try:
            self._announce_and_send(flight, child)
        except ConnectionError:
            # The process died and the monitor thread has not noticed yet.
            self._mark_lost(child, "the writer process died", ShardFailure.WRITER_GONE)
            child = self._current_child()
            self._announce_and_send(flight, child)
        child.flights[flight.order.save] = flight
        # Otherwise the monitor thread wakes in time by itself.
        if flight.due < self._wakes:
            self._wake_thread()
        return child

    def _announce_and_send(self, flight: SaveInFlight, child: Child) -> None:
        self._send_prerequisites(child, flight.layout, flight.order.buffer_id)
        flight.staged = self._describe(flight, child)
        if flight.is_standby and flight.staged is None:
            raise WriterRefused("it would not outlive its rank")
        if flight.staged is not None:
            for report in flight.reports(child.pid):
                self._report(report)  # first, so that it cannot follow the writer's result
        if flight.is_offered:
            for report in flight.reports():
                self._report(report)  # the readers need the address of this process
        send(child.socket, encode(flight.order))

    def _describe(self, flight: SaveInFlight, child: Child) -> StagedShard | None:
        """Return how other ranks can read the staged shard, or None if the process ends with its rank."""
        if not child.address or flight.layout is None:
            return None
        _, known = flight.layout
        omitted = flight.order.omitted
        has_replicas = known.has_replicas or bool(omitted)
        peers = tuple(sorted({*known.peers, *(rank for _, _, rank in omitted)}))
        if not self.serves_readers or len(peers) > MAX_PEERS:
            return StagedShard("", (), has_replicas)
        return StagedShard(child.address, peers, has_replicas, nbytes=known.nbytes)

    def _send_prerequisites(self, child: Child, layout: _Layout | None, buffer_id: int) -> None:
        """Send a checkpoint's layout and staging buffer to the writer process, unless it already has them."""
        if layout is not None:
            data, _ = layout
            if data != child.layout:
                send(child.socket, data)
                child.layout = data
        if buffer_id in self._buffers and buffer_id not in child.buffer_ids:
            descriptor, size = self._buffers[buffer_id]
            send(child.socket, encode(UseBuffer(buffer_id, size)), descriptor)
            child.buffer_ids.add(buffer_id)

    def _mark_lost(self, child: Child, why: str, failure: ShardFailure) -> None:
        """Mark a writer process as lost, so that it gets no more work, and count its death once."""
        if child.lost:
            return
        child.lost = why
        child.failure = failure
        if not self._closed:
            self._restarts.died(self._clock())

    # ---- the monitor thread -------------------------------------------------------------------------------------

    def _run(self) -> None:
        for _ in range(MAX_THREAD_ERRORS):
            try:
                while self._run_once():
                    pass
                return
            except Exception:
                # Keep running, because no outcome is reported without this thread.
                with suppress(Exception):
                    self._log("error", f"bug in perdure's checkpoint writer thread: {traceback.format_exc()}")

    def _run_once(self) -> bool:
        """Wait for one event and handle it. Return False once the writer is closed and no process is left."""
        self._sleep()
        with self._lock:
            now = self._clock()
            # Iterate over copies, because a process that has ended is removed from the list.
            for child in list(self._children):
                self._receive_replies(child)
            while self._to_forward:
                order = self._to_forward.popleft()
                for child in self._children:
                    child.forward(order, now)
            for child in list(self._children):
                self._check_deadlines(child, now)
            over = self._closed and not self._children
        self._run_callbacks()
        return not over

    def _sleep(self) -> None:
        poller = select.poll()
        poller.register(self._wakeup_fd, select.POLLIN)
        with self._lock:
            for child in self._children:
                poller.register(child.pidfd, select.POLLIN)
                if child.socket.fileno() >= 0:
                    poller.register(child.socket, select.POLLIN)
            self._wakes = min((child.next_due() for child in self._children), default=inf)
            limit_ms = None
            if self._wakes != inf:
                limit_ms = max(self._wakes - self._clock(), 0) * 1000 + 1
        poller.poll(limit_ms)
        with suppress(BlockingIOError):
            os.eventfd_read(self._wakeup_fd)

    def _receive_replies(self, child: Child) -> None:
        # Check this first, so that all replies of a dead process are read before its checkpoints are failed.
        gone = has_ended(child.pidfd, 0)
        while child.socket.fileno() >= 0:
            try:
                reply = receive_reply(child.socket)
            except BlockingIOError:
                break
            except ConnectionError:
                reply = None
            except BadWriterPacket as error:
                self._mark_lost(child, f"the writer process sent an invalid message: {error}", ShardFailure.ERROR)
                reply = None
            if reply is None:
                child.socket.close()
                # The process is useless without its socket.
                kill(child.pidfd)
                break
            if isinstance(reply, Written):
                self._restarts.succeeded()
            report = child.handle_reply(reply)
            # Readers may still need the buffer, so `release_held` reports this release.
            if isinstance(report, BufferReleased) and report.save in self._held:
                self._held[report.save] = report
            elif report is not None:
                self._outbox.append(report)
        if gone:
            self._reap(child)

    def _reap(self, child: Child) -> None:
        how = f"process {child.pid} {collect(child.pidfd) or 'ended'}"
        if not child.ready:
            how += " before it was ready"
        child.close()
        self._children.remove(child)
        why = f"the writer process died: {how}"
        if child.lost:
            why = f"{child.lost}; {how}"
        self._mark_lost(child, why, ShardFailure.WRITER_GONE)
        if not self._closed:
            sequel = "restarting it for the next checkpoint"
            if steps := self._repeat_orders(child):
                sequel = f"a new process takes over the checkpoint of step {', '.join(map(str, steps))}"
            self._outbox.append(LogLine.of(CheckpointsEvent(f"checkpoints: {why}; {sequel}", level="warning")))
        self._outbox.extend([*child.fail(why), *child.release()])

    def _repeat_orders(self, dead: Child) -> list[int]:
        """Move the unwritten shards of a dead process to the next one, as far as possible. Return their steps."""
        steps: list[int] = []
        for save, flight in list(dead.flights.items()):
            if not flight.can_repeat:
                continue
            flight.writers += 1
            flight.order = replace(flight.order, answered=tuple(set(flight.order.tiers) - set(flight.left)))
            try:
                child = self._send_order(flight)
            except (WriterRefused, OSError):
                continue  # the shard fails with the dead process
            del dead.flights[save]
            steps.append(save.step)
            # The write of a standby checkpoint had begun, although its readers may be done.
            if flight.order.is_standby and not flight.is_standby:
                child.try_send(OfferShards((*self._held, save)))
        if steps:
            self._send_held()
        return steps

    def _check_deadlines(self, child: Child, now: float) -> None:
        if self._closed:
            self._end(child, now)
            return
        if child.lost:
            return
        where = child.stuck(now)
        if where:
            why = f"{where}; the writer process {child.pid} is stuck and was killed"
            self._mark_lost(child, why, ShardFailure.ERROR)
            self._outbox.extend(child.fail(why))
            kill(child.pidfd)

    def _end(self, child: Child, now: float) -> None:
        """Take the next step in stopping a process after `close`: ask it to exit, and later kill it."""
        # The controller may rely on an offered shard, so the process is left to finish and serve it without this rank.
        if self._held or any(flight.is_offered and flight.left for flight in child.flights.values()):
            self._children.remove(child)
            child.close()
        elif child.ends == inf:
            # Round -1 cancels all checkpoints, which the process would otherwise finish when the socket closes.
            child.try_send(Abandon(-1, -1))
            self._outbox.extend(child.fail(child.lost))
            child.socket.close()
            child.ends = now + STOP_LIMIT_S
        elif now >= child.ends:
            kill(child.pidfd)
            if has_ended(child.pidfd, GRACE_S):
                self._reap(child)
                return
            # Do not release the staging buffers, because the process may still read them.
            text = f"checkpoints: writer process {child.pid} was sent SIGKILL but is stuck in the kernel"
            self._outbox.append(LogLine.of(CheckpointsEvent(text, level="warning")))
            self._children.remove(child)
            child.close()

    def _run_callbacks(self) -> None:
        while self._outbox:
            report = self._outbox.popleft()
            if isinstance(report, LogLine):
                self._log(report.level, report.text)
                continue
            try:
                self._on_outcome(report)
            except Exception:
                self._log("error", f"checkpoints: error while handling {report}: {traceback.format_exc()}")

    def after_fork(self) -> None:
        """Close the inherited descriptors in a forked child. Takes no lock, because its holder does not exist here."""
        for child in self._children:
            child.close()
        for descriptor, _ in self._buffers.values():
            os.close(descriptor)
        if self._wakeup_fd >= 0:
            os.close(self._wakeup_fd)
        self._children = []
        self._buffers = {}
        self._wakeup_fd = -1


def _absolute(path: str | None) -> str | None:
    return None if path is None else absolute_location(path)
