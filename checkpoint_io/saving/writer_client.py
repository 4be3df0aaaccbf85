"""The trainer's side of its writer process: orders go out at once, what became of them is called back.

Rules:
- No call waits for a disk. A process that does not answer is killed when the deadline of a save has passed, and
  replaced at the next save; training goes on.
- The process is a plain child: it descends from the rank, so whoever kills the rank's tree kills it too. The trainer's
  own end of the socket is the only thing that keeps it alive.
- An image is released when the process says so, or when the process is surely gone. One that is killed but stuck in
  the kernel keeps its images until the kernel lets it go: nothing may be overwritten while it may still be read.
- Each save has one outcome for each tier, whatever happens: Written, or Failed with the reason. A dead process is
  noticed at once.
- A process that dies again and again without a single success is started at growing intervals only; saves meanwhile
  fail with that reason.
- What happens is told by one thread, in order; it holds no lock meanwhile. It sleeps until there is something to hear
  or a deadline passes.
- A forked child of the trainer closes what it has inherited, and may not use it.
"""

import os
import select
import signal
import subprocess
import sys
import threading
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from time import monotonic

import msgspec

from ...protocol.checkpoints import SaveId, Tier
from ...protocol.host.children import RestartLimiter, collect, has_ended, kill, start
from ...protocol.messages.log_line import LogLine
from ..writer.messages import (
    LAYOUTS,
    Abandon,
    AssignWriters,
    BadWriterPacket,
    Damaged,
    DropSave,
    Failed,
    FromWriter,
    Hashed,
    ImageReleased,
    UseImage,
    UseLayout,
    WriterReady,
    WriteSave,
    Written,
    encode,
    receive_reply,
    send,
    socket_pair,
)

Outcome = Written | Failed | Damaged | ImageReleased | Hashed
"""What became of a save, and of its image."""

MODULE = "perdure.checkpoint_io.writer.process"

GRACE_S = 2.0
"""Given on top of a save's deadline: the process keeps the deadline itself, if it can."""
ABANDON_LIMIT_S = 60.0
"""How long an abandoned save may keep its image."""
STOP_LIMIT_S = 7.0
"""For the process to remove what is unfinished, at the end."""
FREE_DEATHS = 3
"""In a row, after which the next start is put off: by FIRST_PAUSE_S, and twice as long each time."""
FIRST_PAUSE_S = 10.0
LONGEST_PAUSE_S = 600.0
DEFECTS = 10
"""Of the thread that hears the process, after which it ends."""


class WriterRefused(Exception):
    """No process is started now."""


@dataclass(slots=True)
class SaveInFlight:
    """A save that a writer process has been given.

    order: without its values, which may be large, and are the process's by now.
    due: when the process is taken for stuck, by the monotonic clock.
    left: tiers of which an outcome has still to be told.
    silent: tiers of which the process has not said its last word, whether anybody waits for that or not.
    reads: the process may still read the image.
    abandoned: nobody waits.
    """

    order: WriteSave
    due: float
    left: tuple[Tier, ...]
    silent: set[Tier]
    reads: bool = True
    abandoned: bool = False

    @property
    def awaited(self) -> bool:
        """Whether anything waits for the process to get on with it."""
        return bool(self.left) or self.reads

    def where(self) -> str:
        """The path from which an answer is missing."""
        tier = self.left[0] if self.left else self.order.tiers[-1]
        return str(self.order.local_dir if tier is Tier.LOCAL else self.order.durable_dir)


class Child:
    """One process, and what it has been given. Not thread-safe: `Writer` holds its lock around every use.

    layouts, images: numbers of those that were sent to it.
    ready: it has said that it runs.
    lost: why it gets no more work, and what is reported of the work that it had; empty while it is fine.
    ends: when it must be gone, once it was asked to end.
    """

    def __init__(self, agent: int) -> None:
        """Start it. Raises OSError. agent: see `Writer`."""
        ours, theirs = socket_pair()
        try:
            with theirs:
                self.pid = _launch(theirs.fileno(), agent)
            self.pidfd = os.pidfd_open(self.pid)
        except BaseException:
            ours.close()
            raise
        ours.setblocking(False)
        self.socket = ours
        self.flights: dict[SaveId, SaveInFlight] = {}
        self.layouts: set[int] = set()
        self.images: set[int] = set()
        self.ready = False
        self.lost = ""
        self.ends = inf

    def take(self, reply: FromWriter) -> Outcome | LogLine | None:
        """What is to be told of a reply."""
        if isinstance(reply, WriterReady):
            self.ready = True
            return None
        if isinstance(reply, LogLine | Hashed | Damaged):
            return reply
        flight = self.flights.get(reply.save)
        if flight is None:
            return None
        if isinstance(reply, ImageReleased):
            told, flight.reads = flight.reads, False
        else:
            # A shard that is there is worth to be known even when nobody waits for it any more.
            told = reply.tier in flight.left or (flight.abandoned and isinstance(reply, Written))
            flight.left = tuple(tier for tier in flight.left if tier is not reply.tier)
            flight.silent.discard(reply.tier)
        if not flight.silent and not flight.reads:
            del self.flights[reply.save]
        return reply if told else None

    def abandon(self, epoch: int, round: int, limit: float) -> None:
        """Forget what is not of this round. The images must be released by `limit`."""
        for save, flight in self.flights.items():
            if (save.epoch, save.round) != (epoch, round):
                flight.abandoned = True
                flight.left = ()
                flight.due = min(flight.due, limit)
        self._pass_on(Abandon(epoch, round))

    def drop(self, save: SaveId) -> None:
        """What is missing of `save` is not wanted any more. The process answers for it, when nothing is left of it."""
        flight = self.flights.get(save)
        if flight is not None and flight.left:
            self._pass_on(DropSave(save))

    def assign(self, order: AssignWriters) -> None:
        if order.save in self.flights:
            self._pass_on(order)

    def _pass_on(self, order: Abandon | DropSave | AssignWriters) -> None:
        with suppress(OSError):  # it is dead, or stuck and known by its deadlines
            send(self.socket, encode(order))

    def forget_image(self, image: int) -> None:
        """Another memory is known by this number now: nothing is said of the former one's release."""
        self.images.discard(image)
        for flight in self.flights.values():
            if flight.order.image == image:
                flight.reads = False

    def fail(self, why: str) -> list[Outcome]:
        """Give up what is missing."""
        told: list[Outcome] = [Failed(save, tier, why) for save, flight in self.flights.items() for tier in flight.left]
        for flight in self.flights.values():
            flight.left = ()
        return told

    def release(self) -> list[Outcome]:
        """It is gone: nobody reads its images any more."""
        told: list[Outcome] = [
            ImageReleased(save, flight.order.image) for save, flight in self.flights.items() if flight.reads
        ]
        self.flights.clear()
        return told

    def next_due(self) -> float:
        """When to look at it again if it does not come forward."""
        if self.lost:
            return self.ends
        return min((flight.due for flight in self.flights.values() if flight.awaited), default=inf)

    def stuck(self, now: float) -> str:
        """Where it is stuck, empty if it is not known to be."""
        for save, flight in self.flights.items():
            if flight.awaited and now >= flight.due:
                return f"no answer from {flight.where()} for {now - flight.order.began:.1f} s about {save}"
        return ""

    def close(self) -> None:
        self.socket.close()
        if self.pidfd >= 0:
            os.close(self.pidfd)
            self.pidfd = -1


def _launch(descriptor: int, agent: int) -> int:
    command = [sys.executable, "-P", "-m", MODULE, str(descriptor), str(agent)]
    passed = (descriptor, agent) if agent >= 0 else (descriptor,)
    # Until the process ignores what asks a job to stop, it is kept from it. And no interrupt cuts its start short.
    return start(command, stdout=subprocess.DEVNULL, pass_fds=passed, blocking=signal.valid_signals())


_writers: "weakref.WeakSet[Writer]" = weakref.WeakSet()


def _after_fork() -> None:
    for writer in list(_writers):
        writer.after_fork()


os.register_at_fork(after_in_child=_after_fork)


class Writer:
    """The writer process of this rank, and those that came before it and are not gone yet."""

    def __init__(self, on_fact: Callable[[Outcome], None], note: Callable[[str, str], None], agent: int = -1) -> None:
        """agent: the descriptor of this rank's socket to its agent, which hears there what has been written; -1 if
        there is none."""
        self._agent = agent
        self._on_fact = on_fact
        self._note = note
        self._lock = threading.Lock()
        """Guards all that follows."""
        self._children: list[Child] = []
        """Those that are not reaped yet; the last one is the present one, if it is not lost."""
        self._layouts: dict[int, bytes] = {}
        self._images: dict[int, tuple[int, int]] = {}
        """Descriptor (ours) and size."""
        self._told: deque[Outcome | LogLine] = deque()
        """What is to be called back."""
        self._restarts = RestartLimiter(FREE_DEATHS - 1, first_pause_s=FIRST_PAUSE_S, longest_pause_s=LONGEST_PAUSE_S)
        self._wakes = 0.0
        """When the thread looks at deadlines next."""
        self._closed = False
        self._drops: deque[SaveId] = deque()  # not under the lock, for which `drop` must not wait
        self._assignments: deque[AssignWriters] = deque()
        self._pid = os.getpid()
        self._bell = -1
        """Wakes the thread; -1 while there is none."""
        self._thread = threading.Thread(target=self._run, name="perdure-writer", daemon=True)
        _writers.add(self)

    # ---- orders, from any thread ----------------------------------------------------------------------------

    def start(self) -> None:
        """Start the thread and the process, unless that is done. A process that cannot be started is tried again at the
        first save."""
        with self._open():
            if self._thread.ident is None:
                self._bell = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
                with suppress(OSError):
                    self._present()
                self._thread.start()

    def use_layout(self, layout: UseLayout) -> None:
        """Make a layout known. The newest LAYOUTS are remembered, for a process that has to be replaced."""
        data = encode(layout)
        with self._open():
            self._layouts.pop(layout.layout, None)
            self._layouts[layout.layout] = data
            while len(self._layouts) > LAYOUTS:
                del self._layouts[next(iter(self._layouts))]
            for child in self._children:
                child.layouts.discard(layout.layout)
            self._introduce_now(layout.layout, None)

    def use_image(self, image: int, descriptor: int, size: int) -> None:
        """Make the memory behind `descriptor` known as `image`. Whatever was known so is none of our business any
        more: nothing is said of its release."""
        with self._open():
            former = self._images.get(image)
            self._images[image] = (os.dup(descriptor), size)
            if former is not None:
                os.close(former[0])
            for child in self._children:
                child.forget_image(image)
            self._introduce_now(None, image)

    def write(self, order: WriteSave) -> None:
        """Give a save to the process. Whatever goes wrong is an outcome, called back later; a save that is in flight
        already is a ValueError."""
        order = msgspec.structs.replace(order, local_dir=_full(order.local_dir), durable_dir=_full(order.durable_dir))
        if order.local_dir is None and order.durable_dir is None:
            raise ValueError(f"{order.save}: no tier to write to; pass local_dir, durable_dir, or both")
        with self._open():
            if any(order.save in child.flights for child in self._children):
                raise ValueError(f"{order.save} is already being written; save each step at most once per round")
            try:
                self._give(order)
            except (WriterRefused, OSError, BadWriterPacket) as error:
                reason = "it has stopped reading requests" if isinstance(error, BlockingIOError) else str(error)
                for tier in order.tiers:
                    self._told.append(Failed(order.save, tier, f"the writer process cannot be used: {reason}"))
                self._told.append(ImageReleased(order.save, order.image))
                self._ring()

    def abandon(self, epoch: int, round: int) -> None:
        """Drop every save that is not of this epoch and round. Of those, only the release of images is told, and what
        was written before this came."""
        with self._open():
            for child in self._children:
                child.abandon(epoch, round, monotonic() + ABANDON_LIMIT_S)
            self._ring()

    def drop(self, saves: Iterable[SaveId]) -> None:
        """Give up what is not written of these, if anything. Waits for nobody; not to be called after `close`."""
        self._drops.extend(saves)
        self._ring()

    def assign(self, save: SaveId, writers: tuple[int, ...]) -> None:
        """Answer a `Hashed` outcome. Does not block, and does nothing after `close`."""
        self._assignments.append(AssignWriters(save, writers))
        self._ring()

    def close(self) -> None:
        """End the process; what was not finished is told."""
        if self._pid != os.getpid() or self._closed:
            return
        with self._lock:
            self._closed = True
            for child in self._children:
                self._lose(child, "the job ended before it was written")
            self._ring()
        if self._thread.is_alive():
            # The process may be stuck in the kernel: then it is left behind, killed.
            self._thread.join(STOP_LIMIT_S + 2 * GRACE_S)
        with self._lock:
            for descriptor, _ in self._images.values():
                os.close(descriptor)
            self._images.clear()
            if self._bell >= 0 and not self._thread.is_alive():
                os.close(self._bell)
                self._bell = -1

    # ---- under the lock -------------------------------------------------------------------------------------

    def _open(self) -> threading.Lock:
        if self._pid != os.getpid():
            raise RuntimeError(f"this writer belongs to process {self._pid}; a forked child cannot save")
        if self._closed:
            raise RuntimeError("cannot save: the checkpoint writer is closed")
        return self._lock

    def _ring(self) -> None:
        if self._bell >= 0:
            with suppress(OSError):  # it rings already
                os.eventfd_write(self._bell, 1)

    def _present(self) -> Child:
        """The process that takes orders, started if there is none."""
        if self._children and not self._children[-1].lost:
            return self._children[-1]
        if pause_s := self._restarts.pause_s(monotonic()):
            deaths = self._restarts.deaths
            raise WriterRefused(f"it died {deaths} times in a row; the next restart is allowed in {pause_s:.0f} s")
        child = Child(self._agent)
        self._children.append(child)
        self._ring()
        return child

    def _give(self, order: WriteSave) -> None:
        for again in (True, False):
            child = self._present()
            try:
                self._introduce(child, order.layout, order.image)
                send(child.socket, encode(order))
                break
            except ConnectionError:
                # It died and the thread has not noticed yet.
                self._lose(child, "the writer process died")
                if not again:
                    raise
        tiers, due = order.tiers, order.began + order.deadline_s + GRACE_S
        child.flights[order.save] = SaveInFlight(msgspec.structs.replace(order, values=()), due, tiers, set(tiers))
        if due < self._wakes:
            self._ring()

    def _introduce(self, child: Child, layout: int | None, image: int | None) -> None:
        """Send what an order is going to name and the process does not know."""
        if layout in self._layouts and layout not in child.layouts:
            send(child.socket, self._layouts[layout])
            child.layouts.add(layout)
        if image in self._images and image not in child.images:
            descriptor, size = self._images[image]
            send(child.socket, encode(UseImage(image, size)), descriptor)
            child.images.add(image)

    def _introduce_now(self, layout: int | None, image: int | None) -> None:
        """Ahead of the first order, if it can be. If not, the order finds out."""
        with suppress(OSError):
            if self._children and not self._children[-1].lost:
                self._introduce(self._children[-1], layout, image)

    def _lose(self, child: Child, why: str) -> None:
        """Give it no more work and wait for its end; what it had is reported once."""
        if child.lost:
            return
        child.lost = why
        if not self._closed:
            self._restarts.died(monotonic())

    # ---- the thread -----------------------------------------------------------------------------------------

    def _run(self) -> None:
        for _ in range(DEFECTS):
            try:
                while self._turn():
                    pass
                return
            except Exception:
                # Without this thread nothing is heard any more: it goes on.
                with suppress(Exception):
                    self._note("error", f"bug in perdure's checkpoint writer thread: {traceback.format_exc()}")

    def _turn(self) -> bool:
        """Wait for the next thing, and see to it; False when all is over."""
        self._sleep()
        with self._lock:
            now = monotonic()
            for child in list(self._children):
                self._hear(child)
            while self._drops:
                save = self._drops.popleft()
                for child in self._children:
                    child.drop(save)
            while self._assignments:
                order = self._assignments.popleft()
                for child in self._children:
                    child.assign(order)
            for child in list(self._children):
                self._judge(child, now)
            over = self._closed and not self._children
        self._tell()
        return not over

    def _sleep(self) -> None:
        poller = select.poll()
        poller.register(self._bell, select.POLLIN)
        with self._lock:
            for child in self._children:
                poller.register(child.pidfd, select.POLLIN)
                if child.socket.fileno() >= 0:
                    poller.register(child.socket, select.POLLIN)
            self._wakes = min((child.next_due() for child in self._children), default=inf)
            limit = None if self._wakes == inf else max(self._wakes - monotonic(), 0) * 1000 + 1
        poller.poll(limit)
        with suppress(BlockingIOError):
            os.eventfd_read(self._bell)

    def _hear(self, child: Child) -> None:
        gone = has_ended(child.pidfd, 0)
        while child.socket.fileno() >= 0:
            try:
                reply = receive_reply(child.socket)
            except BlockingIOError:
                break
            except ConnectionError:
                reply = None
            except BadWriterPacket as error:
                self._lose(child, f"the writer process sent an invalid message: {error}")
                reply = None
            if reply is None:
                child.socket.close()
                # It has nothing to say any more, and no business but to end.
                kill(child.pidfd)
                break
            if isinstance(reply, Written):
                self._restarts.succeeded()
            if (told := child.take(reply)) is not None:
                self._told.append(told)
        if gone:
            self._reap(child)

    def _reap(self, child: Child) -> None:
        how = f"process {child.pid} {collect(child.pidfd) or 'ended'}{'' if child.ready else ' before it was ready'}"
        child.close()
        self._children.remove(child)
        why = f"{child.lost}; {how}" if child.lost else f"the writer process died: {how}"
        if not self._closed:
            text = f"checkpoints: {why}; restarting it for the next checkpoint"
            self._told.append(LogLine("checkpoints", text, "warning"))
        self._lose(child, why)
        self._told.extend([*child.fail(why), *child.release()])

    def _judge(self, child: Child, now: float) -> None:
        if self._closed:
            self._end(child, now)
        elif not child.lost and (where := child.stuck(now)):
            why = f"{where}; the writer process {child.pid} is stuck and was killed"
            self._lose(child, why)
            self._told.extend(child.fail(why))
            kill(child.pidfd)

    def _end(self, child: Child, now: float) -> None:
        if child.ends == inf:
            self._told.extend(child.fail(child.lost))
            child.socket.close()
            child.ends = now + STOP_LIMIT_S
        elif now >= child.ends:
            kill(child.pidfd)
            if has_ended(child.pidfd, GRACE_S):
                self._reap(child)
                return
            # Its images are not released: it may read them yet.
            text = f"checkpoints: writer process {child.pid} was sent SIGKILL but is stuck in the kernel"
            self._told.append(LogLine("checkpoints", text, "warning"))
            self._children.remove(child)
            child.close()

    def _tell(self) -> None:
        while self._told:
            told = self._told.popleft()
            if isinstance(told, LogLine):
                self._note(told.level, told.text)
                continue
            try:
                self._on_fact(told)
            except Exception:
                self._note("error", f"checkpoints: error while handling {told}: {traceback.format_exc()}")

    def after_fork(self) -> None:
        """In a forked child of the trainer. Locks are left alone: whoever held them is not here."""
        for child in self._children:
            child.close()
        for descriptor, _ in self._images.values():
            os.close(descriptor)
        if self._bell >= 0:
            os.close(self._bell)
        self._children, self._images, self._bell = [], {}, -1


def _full(path: str | None) -> str | None:
    return None if path is None else os.path.abspath(path)
