"""The writer process of one rank: writes the rank's staging buffers to disk while training continues.

Rules:
- The process imports nothing heavy, uses neither torch nor a process group, and outlives rounds.
- The main thread only reads the socket. One thread writes the local tier and another the durable tier, each in arrival
  order, so a slow durable tier never delays a local write.
- Plain tensors are hashed before they are written, so that replicas are written once (`saving/replicas.py`).
- A staging buffer is released as soon as the local shard is written. The durable shard is copied from the local one,
  and each chunk is verified on the way. The checkpoint that ends a round keeps its buffer, for this process may die.
- Behind a slow write, the newest waiting checkpoint replaces the older periodic ones. Ranks may differ in what is still
  waiting, so the controller then cancels a replaced checkpoint on all of them. The slowest disk thus sets the pace.
- The queues are bounded: beyond MAX_QUEUED, a shard keeps its staging buffer, so that the rank skips or waits.
- A third thread reports progress to the agent, and the deadlines that follow from it to the rank (`transfer.py`).
- A cancelled checkpoint leaves the queue at once, or stops after the current chunk. Every tier still gets a result.
- An error affects only its tier. A transient error on the durable tier is retried until the deadline, or until a newer
  checkpoint is waiting.
- A precaution or a standby checkpoint is deleted soon, so it neither replaces a checkpoint nor ends its retries.
- Written shards are reported directly to the agent, if there is one, so a checkpoint completes even if the rank freezes
  or dies.
- After a fault, the ranks of the next round can read the staged shards (`offers.py`). The write of a standby
  checkpoint begins only then (`saving/standby.py`).
- If its rank is gone or dying, the process finishes the pending shards and keeps them readable, until the agent closes
  its socket. Without an agent it exits at once.
- It removes unfinished files, and ignores stop signals: Ctrl-C must not tear a checkpoint.
- Such a rank's records of its latest steps are written too (`deferred_file.py`).
- The process is not niced. When trainers use every core, a niced write takes longer, and measured up to twice the total
  cost, because every step waits for the slowest rank.
"""

import itertools
import mmap
import os
import select
import signal
import socket
import sys
import threading
import traceback
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic

import msgspec
from msgspec.structs import replace

from ...protocol.checkpoints import (
    GIVEN_UP,
    RANK_IS_DYING,
    REPLACED,
    HeldShards,
    SaveEvent,
    SaveId,
    SaveReport,
    SaveReports,
    ShardFailure,
    Tier,
)
from ...protocol.host.background import start_thread
from ...protocol.host.files import TRANSIENT
from ...protocol.host.ownership import state_directory
from ...protocol.host.sockets import is_ready
from ...protocol.host.text import clip
from ...protocol.log_events.checkpoints import CheckpointsEvent
from ...protocol.messages.log_line import LogLine
from ..format.directory_key import SIGNING_KEY, NoKey, is_on_open_volume, make_key
from ..storage.commits.interface import SaveFilter
from ..storage.location import location_of, storage
from .deferred_file import write_deferred
from .messages import (
    WHY_LIMIT,
    Abandon,
    AssignWriters,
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
    ToWriter,
    UseBuffer,
    UseLayout,
    WriterReady,
    WriteSave,
    Written,
    encode,
    receive_order,
    send,
)
from .offers import MemoryFile, answer, is_same_user, peer_pid
from .shard_file import (
    DamagedCopy,
    ShardUnwritable,
    WrittenShard,
    name_of,
    write_shard,
)
from .task import Dropped, SaveTask
from .transfer import Transfer, WriteTimeout

IGNORED = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
STOP_LIMIT_S = 5.0
"""How long the exit waits for the threads to remove unfinished files."""
FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 30.0
"""Bounds of the pause between retries of a durable write."""
TICK_S = 0.25
SLOW_S = 1.0
"""Checkpoints are replaced only behind a write that has taken this long. A cancellation reaches all ranks much sooner,
so they cannot keep replacing each other's choices."""
LINGER_S = 60.0
"""How long written buffers stay if the rank has closed its socket but lives on, so that the agent does not hang up."""
ORPHAN_POLL_MS = 20
MAX_QUEUED = 4
"""The shards that may wait for the durable tier without a staging buffer. Each keeps a local file open."""


class ShardWriter:
    """The pending shards of this process, and the threads that write them."""

    def __init__(self, end: socket.socket, agent: socket.socket | None, readers: socket.socket | None) -> None:
        """agent: the socket to the agent, shared with the rank; None if there is no agent.
        readers: the listening socket for restoring ranks. Without it, the process ends with its rank.
        """
        self._readers = readers
        self._is_orphan = False
        self._offered: list[SaveTask] = []
        self._standbys: list[SaveTask] = []
        self._deferred: DeferFile | None = None
        self._end = end
        self._agent = agent
        self._layouts: dict[int, UseLayout] = {}
        self._buffers: dict[int, tuple[memoryview, MemoryFile]] = {}
        self._changed = threading.Condition()
        """Guards the fields below. Notified of new tasks, cancelled tasks and shutdown."""
        self._queues: dict[Tier, deque[SaveTask]] = {Tier.LOCAL: deque(), Tier.DURABLE: deque()}
        self._tasks: list[SaveTask] = []
        self._active: dict[Tier, SaveTask] = {}
        """The task that each tier's thread is working on."""
        self._ended = False
        self._logged_key_errors: set[str] = set()
        self._threads = [
            threading.Thread(target=self._serve, args=(tier,), name=f"perdure-{tier.value}", daemon=True)
            for tier in self._queues
        ]
        self._threads.append(threading.Thread(target=self._monitor, name="perdure-progress", daemon=True))

    def run(self) -> None:
        for thread in self._threads:
            thread.start()
        self._reply(WriterReady())
        try:
            self._serve_rank()
            if self._agent is not None and self._readers is not None:
                self._outlive_rank(self._agent)
        finally:
            self._stop()

    def _serve_rank(self) -> None:
        """Handle the rank's messages until it closes its socket."""
        while self._await(self._end, select.POLLIN):
            received = receive_order(self._end)
            if received is None:
                return
            order, descriptor = received
            self._handle(order, descriptor)

    def _await(self, end: socket.socket, events: int, limit_ms: int | None = None) -> bool:
        """Accept readers until `end` is ready, which has priority. Return False after `limit_ms` without an event."""
        poller = select.poll()
        poller.register(end, events)
        if self._readers is not None:
            poller.register(self._readers, select.POLLIN)
        while True:
            ready = dict(poller.poll(limit_ms))
            if not ready:
                return False
            if end.fileno() in ready:
                return True
            self._accept_reader()

    def _accept_reader(self) -> None:
        assert self._readers is not None
        reader, _ = self._readers.accept()
        if is_same_user(reader):
            start_thread("perdure-reader", answer, reader, self._task_of)
        else:
            reader.close()

    def _task_of(self, save: SaveId) -> SaveTask | None:
        for task in (*self._tasks, *self._offered):
            if task.order.save == save:
                return task
        return None

    def _offer(self, is_offered: SaveFilter) -> None:
        """Keep exactly the shards for which `is_offered` is true readable, even after they are written."""
        self._queue_standbys(is_offered)
        self._offered = [task for task in {*self._tasks, *self._offered} if is_offered(task.order.save)]
        # Hash them now, before a reader has to wait for that.
        for task in self._offered:
            start_thread("perdure-offer", task.offer)

    def _outlive_rank(self, agent: socket.socket) -> None:
        """Finish the pending shards of a rank that is gone, and serve their readers, until the agent hangs up."""
        with open(os.devnull, "wb") as null:  # the agent waits for the end of the rank's output
            os.dup2(null.fileno(), sys.stderr.fileno())
        with self._changed:
            self._is_orphan = True
            self._changed.notify_all()
        has_shards = any(not task.dropped for task in (*self._standbys, *self._tasks, *self._offered))
        self._offer(lambda save: True)
        with self._changed:  # the rank may have announced a shard that it has not lived to send
            for task in [task for task in self._tasks if not task.dropped]:
                for tier in task.unanswered:
                    self._report_to_agent(task.order.report(SaveEvent.PROGRESS, tier))
            self._send_to_agent(HeldShards(os.getpid(), tuple(task.order.save for task in self._tasks)))
        self._buffers.clear()
        if has_shards and self._deferred is not None and self._deferred.content:
            write_deferred(self._deferred)
        rank_pid = peer_pid(self._end)
        until = monotonic() + LINGER_S
        while has_shards and not self._await(agent, select.POLLHUP, ORPHAN_POLL_MS):
            if os.getppid() != rank_pid or any(not task.dropped for task in self._tasks[:]):
                until = monotonic() + LINGER_S
            elif monotonic() >= until:
                return

    def _stop(self) -> None:
        with self._changed:
            self._ended = True
            for task in self._tasks:
                task.dropped = True
            self._changed.notify_all()
        until = monotonic() + STOP_LIMIT_S
        for thread in self._threads:
            thread.join(max(until - monotonic(), 0))

    # ---- the main thread ------------------------------------------------------------------------------------

    def _handle(self, order: ToWriter, descriptor: int) -> None:
        try:
            match order:
                case UseBuffer():
                    memory = mmap.mmap(descriptor, order.size, mmap.MAP_SHARED, mmap.PROT_READ)
                    self._buffers[order.buffer_id] = memoryview(memory), MemoryFile(os.dup(descriptor))
                case UseLayout():
                    self._layouts = {order.layout: order}
                case WriteSave():
                    self._accept(order)
                case Abandon():
                    self._offered = [task for task in self._offered if not order.cancels(task.order.save)]
                    self._drop(order.cancels)
                case OfferShards():
                    self._offer(lambda save: save in order.saves)
                case DropSave():
                    self._drop(lambda save: save == order.save)
                case Supersede():
                    self._supersede(self._tasks)
                case HashStandby():
                    self._begin_hashing(order.save)
                case AssignWriters():
                    self._assign(order)
                case DeferFile():
                    self._deferred = order
                case _:  # `receive_order` unpacks a `LargeMessage`
                    pass
        finally:
            if descriptor >= 0:
                os.close(descriptor)

    def _accept(self, order: WriteSave) -> None:
        layout = self._layouts.get(order.layout)
        memory, file = self._buffers.get(order.buffer_id, (None, None))
        if layout is None or memory is None or file is None or len(memory) < layout.size:
            parts = f"layout {order.layout} and staging buffer {order.buffer_id}"
            why = f"a bug in perdure: {parts} are unknown or do not match"
            for tier in order.tiers:
                self._reply(Failed(order.save, tier, why))
            self._reply(BufferReleased(order.save, order.buffer_id))
            return
        task = SaveTask(order, layout, memory, file)
        if order.is_standby:
            self._standbys.append(task)
        else:
            self._queue(task)

    def _begin_hashing(self, save: SaveId) -> None:
        for task in self._standbys:
            if task.order.save == save:
                start_thread("perdure-hash", self._hash_standby, task)

    def _hash_standby(self, task: SaveTask) -> None:
        began = monotonic()
        checksums, sizes = task.hash_ahead()
        if not task.dropped:
            self._reply(Hashed(task.order.save, checksums, sizes, task.order.gather_s(monotonic() - began)))

    def _queue_standbys(self, is_chosen: SaveFilter) -> None:
        chosen = [task for task in self._standbys if is_chosen(task.order.save)]
        for task in reversed(chosen):  # the older one is needed only if a rank lacks the newer one
            self._standbys.remove(task)
            # The deadline counts from now, because a standby checkpoint may have been staged long ago.
            task.transfer = Transfer.of(replace(task.order, began=monotonic()))
            self._queue(task)

    def _queue(self, task: SaveTask) -> None:
        with self._changed:
            self._tasks.append(task)
            # Durable-only tasks pass through the local queue too, so that they reach the durable tier in order.
            self._enqueue(task, Tier.LOCAL)

    def _enqueue(self, task: SaveTask, tier: Tier) -> None:
        task.transfer.enqueue()
        self._queues[tier].append(task)
        self._changed.notify_all()

    def _supersede(self, tasks: Iterable[SaveTask]) -> None:
        with self._changed:
            for task in tasks:
                task.is_superseded = task.order.is_periodic
        self._replace_superseded()

    def _replace_superseded(self) -> None:
        with self._changed:
            replaced = [task for task in self._behind_slow_write() if task.is_superseded]
            for task in replaced:
                self._queues[Tier.DURABLE].remove(task)
        for task in replaced:
            self._finish(task, REPLACED, ShardFailure.REPLACED)

    def _behind_slow_write(self) -> Iterable[SaveTask]:
        """Return the shards that wait for the durable tier, if the write ahead of them is slow."""
        active = self._active.get(Tier.DURABLE)
        if active is None or active.transfer.write_s < SLOW_S:
            return ()
        return self._queues[Tier.DURABLE]

    def _assign(self, order: AssignWriters) -> None:
        with self._changed:
            for task in (*self._tasks, *self._standbys):
                if task.order.save == order.save:
                    task.writers = order.writers
            self._changed.notify_all()

    def _drop(self, is_unwanted: SaveFilter) -> None:
        with self._changed:
            self._queue_standbys(is_unwanted)  # no thread can take them before they are marked
            for task in self._tasks:
                if is_unwanted(task.order.save):
                    task.dropped = True
            # Finish queued tasks here, because the write ahead of them may take long.
            waiting: list[SaveTask] = []
            for queue in self._queues.values():
                for task in list(queue):
                    if task.dropped:
                        queue.remove(task)
                        waiting.append(task)
            self._changed.notify_all()
        for task in waiting:
            self._finish(task)

    def _reply(self, reply: FromWriter) -> None:
        with suppress(OSError):  # the rank is gone, which the main thread notices too
            send(self._end, encode(reply))

    def _warn(self, text: str) -> None:
        self._reply(LogLine.of(CheckpointsEvent(clip(text, WHY_LIMIT), level="warning")))

    def _report_to_agent(self, report: SaveReport) -> bool:
        return self._send_to_agent(SaveReports((report,)))

    def _send_to_agent(self, message: SaveReports | HeldShards) -> bool:
        """Send a message to the agent without blocking. Return False if it was not sent."""
        if self._agent is None:
            return False
        try:
            self._agent.send(msgspec.msgpack.encode(message), socket.MSG_DONTWAIT)
        except OSError:
            return False
        return True

    # ---- the progress thread --------------------------------------------------------------------------------

    def _monitor(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._tasks or self._ended)
                if self._changed.wait_for(lambda: self._ended, TICK_S):
                    return
                self._report_progress()
                due = tuple((task.order.save, task.transfer.due) for task in self._tasks)
                moved_at = max((task.transfer.moved_at for task in self._active.values()), default=0.0)
                # A shard that has a local copy has released its buffer already.
                can_release = any(task.order.is_periodic and task.copy is None for task in self._behind_slow_write())
            if due and _has_room(self._end):
                self._reply(Deadlines(due, moved_at, monotonic() if can_release else 0.0))
            self._replace_superseded()

    def _report_progress(self) -> None:
        if self._agent is None:
            return
        for tier, active in self._active.items():
            for task in (active, *self._queues[tier]):
                if task.dropped or not task.unanswered or not _has_room(self._agent):
                    continue
                shard = task.order.report(SaveEvent.PROGRESS, task.unanswered[0])
                report = task.transfer.progress(shard, active.transfer.moved_at)
                if report is not None:
                    self._report_to_agent(report)

    # ---- the threads of the tiers ---------------------------------------------------------------------------

    def _serve(self, tier: Tier) -> None:
        queue = self._queues[tier]
        work = self._do_local if tier is Tier.LOCAL else self._do_durable
        while True:
            with self._changed:
                self._active.pop(tier, None)
                self._changed.wait_for(lambda: queue or self._ended)
                if not queue:
                    return
                task = queue.popleft()
                self._active[tier] = task
                task.transfer.dequeue()
            try:
                work(task)
            except Exception:
                self._finish(task, f"a bug in perdure: {traceback.format_exc()}", ShardFailure.ERROR)
            del task  # it would keep a dead rank's staging buffer allocated

    def _find_replicas(self, task: SaveTask) -> None:
        """Hash the tensors, and leave out those that another rank writes with the same checksum.

        The rank compares the checksums, because only the rank can reach the store. If the rank does not answer, for
        example because it is frozen, everything is written, which is always safe.
        """
        began = monotonic()
        checksums, sizes = task.hash()
        if not checksums or task.dropped:
            return
        wait_s = task.order.gather_s(monotonic() - began)
        # The order has the writers already if there can be no comparison, as after a fault.
        if task.writers is None:
            self._reply(Hashed(task.order.save, checksums, sizes, wait_s))
        with self._changed:
            self._changed.wait_for(lambda: task.writers is not None or task.dropped or self._is_orphan, 3 * wait_s)
        if task.writers:
            task.contents.assign(task.writers)

    def _do_local(self, task: SaveTask) -> None:
        self._find_replicas(task)
        if Tier.LOCAL in task.unanswered:
            error = self._write(task, Tier.LOCAL)
            if error is not None:
                self._fail(task, Tier.LOCAL, str(error), ShardFailure.of_errno(error.code))
        with self._changed:
            goes_on = not task.dropped and task.order.durable_dir is not None
            older = list(self._queues[Tier.DURABLE])
            if goes_on:
                self._enqueue(task, Tier.DURABLE)
        if not goes_on:
            self._finish(task)
        elif not task.order.is_extra:
            self._supersede(older)

    def _free_buffer(self, task: SaveTask, shard: WrittenShard) -> None:
        # No later checkpoint needs the buffer or makes up for this one, and the next process could start over from it.
        if task.order.ends_round:
            return
        # Keeping the buffer makes the rank skip or wait, which bounds the queue.
        if len(self._queues[Tier.DURABLE]) >= MAX_QUEUED:
            return
        try:
            task.copy_from(shard)
        except OSError as error:
            self._warn(
                f"{task.order.directory(Tier.LOCAL)}: {name_of(error)}; the durable copy is made from memory instead"
            )
        else:
            self._release(task)

    def _do_durable(self, task: SaveTask) -> None:
        """Write the shard to the durable tier, and retry after a transient error."""
        pause_s = FIRST_PAUSE_S
        due = inf
        for tries in itertools.count(1):
            error = self._write(task, Tier.DURABLE)
            if error is None:
                break
            due = min(due, task.transfer.due)  # the progress of a try that fails does not allow further tries
            why_last = "not retried"
            if error.code in TRANSIENT and tries != task.order.max_tries:
                why_last = self._wait_to_retry(task, pause_s, due)
            if why_last:
                why = str(error)
                if tries > 1:
                    why += f" ({tries} tries; {why_last})"
                self._fail(task, Tier.DURABLE, why, ShardFailure.of_errno(error.code))
                break
            if tries == 1:
                self._warn(f"{task.order.save}, durable tier: {error}; retrying")
            pause_s = min(pause_s * 2, LONGEST_PAUSE_S)
        self._finish(task)

    def _wait_to_retry(self, task: SaveTask, pause_s: float, due: float) -> str | None:
        """Wait to retry a failed shard write and return None, or return the reason for giving up."""
        left_s = due - monotonic()
        if left_s <= FIRST_PAUSE_S:
            return f"the timeout of {task.order.deadline_s:g} s expires before the next try"
        with self._changed:
            # The pauses shrink again near the deadline, so that a storage that returns just in time gets the shard.
            self._changed.wait_for(lambda: self._successor() or task.dropped, min(pause_s, left_s / 2))
            successor = self._successor()
            if successor is not None and not task.dropped:
                return f"superseded by {successor.order.save}"
        return None

    def _successor(self) -> SaveTask | None:
        """Return a waiting shard that makes up for the loss of the one that is being written to the durable tier."""
        return next((task for task in self._queues[Tier.DURABLE] if not task.order.is_extra), None)

    def _write(self, task: SaveTask, tier: Tier) -> ShardUnwritable | None:
        """Make one attempt to write the shard. Report success here, but return an error for the caller to report."""
        order = task.order
        self._find_key(task)
        try:
            sources = task.sources(tier)
            sidecar = partial(task.contents.sidecar, tier, task.key)
            task.transfer.begin_tier(sum(source.size for source in sources))
            shard = write_shard(
                order.directory(tier),
                order.rank,
                sources,
                sidecar,
                task.check,
                task.transfer.advance,
                is_optional=order.is_optional(tier),
            )
        except ShardUnwritable as error:
            return error
        except WriteTimeout as late:
            return ShardUnwritable(f"{task.order.directory(tier)}: {late}")
        except DamagedCopy as error:
            self._reply(Damaged(order.save, Tier.LOCAL, clip(str(error), WHY_LIMIT)))
            return ShardUnwritable(f"its copy on the local tier is damaged: {error}")
        except Dropped:  # `_finish` reports the tier as given up
            return None
        if tier is Tier.LOCAL and order.durable_dir is not None:
            self._free_buffer(task, shard)
        else:
            self._release(task)  # first, so that a trainer that has waited for this shard finds its buffer free
        with self._changed:  # so that no progress report follows the result
            task.unanswered.remove(tier)
        report = task.transfer.written(order.report(SaveEvent.WRITTEN, tier), shard)
        reported = self._report_to_agent(report)
        self._reply(Written(order.save, tier, shard.nbytes, shard.digest, report.seconds, reported, report.write_s))
        return None

    def _find_key(self, task: SaveTask) -> None:
        """Load or create the key that authenticates pickles, for each checkpoint, as its directory may be recreated."""
        home = task.order.home
        if not task.order.seal or home is None or task.key is not None:
            return
        try:
            storage(location_of(home)).make()
            task.key = make_key(location_of(home))
        except (NoKey, OSError) as error:
            risk = "a later job will not trust the pickled objects in these checkpoints"
            self._warn_of_key(f"checkpoints: {risk}, because they cannot be signed: {error}")
            return
        if task.order.rank == 0 and SIGNING_KEY not in os.environ and is_on_open_volume(location_of(home)):
            self._warn_of_key(
                f"checkpoints: {home} cannot keep a file private, so the key that signs pickled objects is in "
                f"{state_directory()}; if other nodes or later jobs lack that directory, set {SIGNING_KEY}"
            )

    def _warn_of_key(self, text: str) -> None:
        if text not in self._logged_key_errors:
            self._logged_key_errors.add(text)
            self._warn(text)

    def _finish(self, task: SaveTask, why: str = GIVEN_UP, failure: ShardFailure = ShardFailure.GIVEN_UP) -> None:
        """Report a shard as failed on the tiers that are not written yet, and release its resources."""
        for tier in list(task.unanswered):
            self._fail(task, tier, why, failure)
        self._release(task)
        if task.copy is not None:
            task.copy.close()
        with self._changed:
            self._tasks.remove(task)

    def _release(self, task: SaveTask) -> None:
        if task.forget_buffer():
            self._reply(BufferReleased(task.order.save, task.order.buffer_id))

    def _fail(self, task: SaveTask, tier: Tier, why: str, failure: ShardFailure) -> None:
        with self._changed:
            task.unanswered.remove(tier)
        self._reply(Failed(task.order.save, tier, clip(why, WHY_LIMIT), failure))
        # Failures are otherwise reported by the rank.
        if self._is_orphan and not task.dropped:
            report = task.order.report(SaveEvent.FAILED, tier)
            self._report_to_agent(replace(report, failure=failure, why=clip(why, WHY_LIMIT)))


def _has_room(end: socket.socket) -> bool:
    """Whether most of a socket's buffer is free. Progress reports must not fill it while the receiver is frozen."""
    return is_ready(end, select.POLLOUT)


def _optional_socket(descriptor: int) -> socket.socket | None:
    if descriptor < 0:
        return None
    return socket.socket(fileno=descriptor)


def _await_death_of_rank(end: socket.socket, agent_pid: int) -> None:
    """End the rank's requests at the agent's signal. A scheduler may send the same signal to all processes of a job."""
    while signal.sigwaitinfo({RANK_IS_DYING}).si_pid != agent_pid:
        pass
    end.shutdown(socket.SHUT_RD)  # queued requests still arrive


def main(descriptor: int, agent: int, readers: int = -1) -> None:
    """Serve the rank on the socket `descriptor`. See `ShardWriter` for the other sockets, which may be -1."""
    for number in IGNORED:
        signal.signal(number, signal.SIG_IGN)
    # The parent blocked these signals, so that none could arrive before they are ignored. `sigwaitinfo` needs its own
    # signal to be blocked in all threads.
    signal.pthread_sigmask(signal.SIG_SETMASK, {RANK_IS_DYING})
    try:
        end = socket.socket(fileno=descriptor)
        agent_end = _optional_socket(agent)
        if agent_end is not None:
            start_thread("perdure-signal", _await_death_of_rank, end, peer_pid(agent_end))
        ShardWriter(end, agent_end, _optional_socket(readers)).run()
    except BaseException:
        sys.stderr.write(f"perdure: checkpoint writer (pid {os.getpid()}): {traceback.format_exc()}")
        os._exit(1)
    # Do not wait for threads, which may be stuck in the kernel.
    os._exit(0)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
