"""The writer process of one rank: it writes what the rank's images hold, while the rank trains on.

Rules:
- It imports nothing heavy, knows no torch and no process group, and outlives the rounds of its rank.
- The main thread only reads the socket. One thread writes the local tier, another the durable one, each in the order
  in which the saves came: a slow durable tier never holds up a local write.
- Before a save is written, its plain tensors are hashed, so that replicas are written once (`saving/replicas.py`).
- An image is released as early as can be: once the local copy is written, the durable one is made from that copy,
  each chunk verified on the way.
- A save that is dropped is out of the way at once: one that waits for its turn does not wait any longer, and one that
  is being written ends with its present chunk. Of each tier that a save was to go to there is an answer in any case.
- An error on one tier is that tier's alone. On the durable tier, one that may pass is tried again until the deadline,
  or until a newer save waits for its turn.
- What it has written it tells the rank's agent itself, if there is one: the rank may freeze or die at any moment, and
  the save is complete all the same.
- It ends when its socket does: what is unfinished is removed. It stays in the session and process group of its rank,
  whose end is its own, but the signals that ask a job to stop are not for it: a Ctrl-C must not tear a save.
- It is not niced. Where trainers use every core, a save that gives way to them takes longer, and was seen to cost them
  up to twice as much in all: what all ranks wait for at each step is the slowest of them.
"""

import mmap
import os
import signal
import socket
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import monotonic

import msgspec

from ...protocol.checkpoints import GIVEN_UP, SaveEvent, SaveId, SaveReport, SaveReports, Tier
from ...protocol.host.files import TRANSIENT
from ...protocol.host.text import clip
from ...protocol.messages.log_line import LogLine
from ..format.folder_key import NoKey, make_key
from ..format.names import data_name, local_name, saving_name
from ..format.sidecar import CHUNK
from .messages import (
    LAYOUTS,
    WHY_LIMIT,
    Abandon,
    AssignWriters,
    Damaged,
    DropSave,
    Failed,
    FromWriter,
    Hashed,
    ImageReleased,
    ToWriter,
    UseImage,
    UseLayout,
    WriterReady,
    WriteSave,
    Written,
    encode,
    receive_order,
    send,
)
from .shard_contents import ShardContents
from .shard_file import (
    ByteMemory,
    ByteSource,
    Copy,
    DamagedCopy,
    ShardUnwritable,
    WrittenShard,
    name_of,
    write_shard,
)

IGNORED = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
STOP_LIMIT_S = 5.0
"""How long the end waits for the threads to remove what is unfinished."""
FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 30.0
"""Between two tries of a durable write."""
GATHER_S = 5.0
"""How long a rank waits for the checksums of slower ranks, in addition to the time that its own hashing took."""
GATHER_SHARE = 0.1
"""The wait is also limited to this fraction of `save_timeout`."""


class Dropped(Exception):
    """Nobody wants the save any more."""


class Late(Exception):
    """The deadline has passed."""


class SaveTask:
    """One save. Given from thread to thread, changed by one at a time; `dropped` is set by the main thread."""

    def __init__(self, order: WriteSave, layout: UseLayout, image: memoryview) -> None:
        self.order = order
        self.due = order.began + order.deadline_s
        self.dropped = False
        self.unanswered = list(order.tiers)
        """Tiers of which the rank has not been told what became of them."""
        self.copy: Copy | None = None
        """From which the durable tier is written once the image is released."""
        self.key: bytes | None = None
        self.writers: tuple[int, ...] | None = None
        """The rank's answer to `Hashed`. Set by the main thread."""
        self.contents = ShardContents(order, layout)
        self._image: memoryview | None = image

    def folder(self, tier: Tier) -> str:
        if tier is Tier.LOCAL:
            return os.path.join(self.order.local_dir or "", local_name(self.order.save))
        return os.path.join(self.order.durable_dir or "", saving_name(self.order.save))

    def sources(self, tier: Tier) -> list[ByteSource]:
        tensors = self.copy if self.copy is not None else ByteMemory(*self.contents.parts(self.image, tier))
        return [tensors, ByteMemory(self.contents.values)] if self.contents.values else [tensors]

    @property
    def image(self) -> memoryview:
        if self._image is None:
            raise RuntimeError(f"the staging buffer of {self.order.save} was read after its release")
        return self._image

    def copy_from(self, local: WrittenShard, buffer: bytearray) -> None:
        """From now on the durable tier is written from the local one's file, which stays open."""
        path = os.path.join(self.folder(Tier.LOCAL), data_name(self.order.rank, 0))
        self.copy = Copy(path, local.files[0], self.contents.share_bytes, buffer)

    def forget_image(self) -> bool:
        """Whether it was not forgotten before."""
        held, self._image = self._image is not None, None
        return held

    def check(self) -> None:
        if self.dropped:
            raise Dropped
        if monotonic() >= self.due:
            raise Late

    def late(self, tier: Tier) -> str:
        order = self.order
        return (
            f"{self.folder(tier)}: not written within {order.deadline_s:g} s of the save; the disk is too slow for it"
        )


class ShardWriter:
    """All saves of this process, and the threads that write them."""

    def __init__(self, end: socket.socket, agent: socket.socket | None) -> None:
        """agent: the rank's socket to its agent, which the rank uses, too; None if it has none."""
        self._end = end
        self._agent = agent
        self._layouts: dict[int, UseLayout] = {}
        self._images: dict[int, memoryview] = {}
        self._news = threading.Condition()
        """Guards what follows; told of new tasks, dropped ones and the end."""
        self._queues: dict[Tier, deque[SaveTask]] = {Tier.LOCAL: deque(), Tier.DURABLE: deque()}
        self._tasks: list[SaveTask] = []
        self._ended = False
        self._remarked: set[str] = set()
        self._buffer = bytearray()
        self._threads = [
            threading.Thread(target=self._serve, args=(tier,), name=f"perdure-{tier.value}", daemon=True)
            for tier in self._queues
        ]

    def run(self) -> None:
        """Until the rank closes the socket."""
        for thread in self._threads:
            thread.start()
        self._say(WriterReady())
        try:
            while (received := receive_order(self._end)) is not None:
                self._obey(*received)
        finally:
            self._stop()

    def _stop(self) -> None:
        with self._news:
            self._ended = True
            for task in self._tasks:
                task.dropped = True
            self._news.notify_all()
        until = monotonic() + STOP_LIMIT_S
        for thread in self._threads:
            thread.join(max(until - monotonic(), 0))

    # ---- the main thread ------------------------------------------------------------------------------------

    def _obey(self, order: ToWriter, descriptor: int) -> None:
        try:
            if isinstance(order, UseImage):
                memory = mmap.mmap(descriptor, order.size, mmap.MAP_SHARED, mmap.PROT_READ)
                self._images[order.image] = memoryview(memory)
            elif isinstance(order, UseLayout):
                self._layouts[order.layout] = order
                while len(self._layouts) > LAYOUTS:
                    del self._layouts[next(iter(self._layouts))]
            elif isinstance(order, WriteSave):
                self._accept(order)
            elif isinstance(order, Abandon):
                wanted = (order.epoch, order.round)
                self._drop(lambda save: (save.epoch, save.round) != wanted)
            elif isinstance(order, DropSave):
                self._drop(lambda save: save == order.save)
            elif isinstance(order, AssignWriters):
                self._assign(order)
        finally:
            if descriptor >= 0:
                os.close(descriptor)

    def _accept(self, order: WriteSave) -> None:
        layout, image = self._layouts.get(order.layout), self._images.get(order.image)
        if layout is None or image is None or len(image) < layout.size:
            why = (
                f"a bug in perdure: layout {order.layout} and staging buffer {order.image} are unknown or do not match"
            )
            for tier in order.tiers:
                self._say(Failed(order.save, tier, why))
            self._say(ImageReleased(order.save, order.image))
            return
        task = SaveTask(order, layout, image)
        with self._news:
            self._tasks.append(task)
            # Those without a local copy pass by there as well: so the durable tier sees them in order.
            self._queues[Tier.LOCAL].append(task)
            self._news.notify_all()

    def _assign(self, order: AssignWriters) -> None:
        with self._news:
            for task in self._tasks:
                if task.order.save == order.save:
                    task.writers = order.writers
            self._news.notify_all()

    def _drop(self, is_unwanted: Callable[[SaveId], bool]) -> None:
        with self._news:
            for task in self._tasks:
                task.dropped = task.dropped or is_unwanted(task.order.save)
            # Those that no thread has in its hands: what stands before them on a disk may take long.
            waiting = [task for queue in self._queues.values() for task in queue if task.dropped]
            for queue in self._queues.values():
                for task in waiting:
                    if task in queue:
                        queue.remove(task)
            self._news.notify_all()
        for task in waiting:
            self._finish(task)

    def _say(self, reply: FromWriter) -> None:
        try:
            send(self._end, encode(reply))
        except OSError:
            # The rank is gone: the main thread sees it too.
            pass

    def _tell_agent(self, order: WriteSave, written: Written) -> bool:
        """False if the rank has to tell it."""
        if self._agent is None:
            return False
        tier, node = written.tier, order.node if written.tier is Tier.LOCAL else ""
        report = SaveReport(
            *(order.save, SaveEvent.WRITTEN, tier, order.rank, node, order.world_size),
            nbytes=written.nbytes,
            digest=written.digest,
            seconds=written.seconds,
            alone=len(order.tiers) == 1,
        )
        try:
            self._agent.send(msgspec.msgpack.encode(SaveReports((report,))), socket.MSG_DONTWAIT)
        except OSError:
            return False
        return True

    # ---- the two threads ------------------------------------------------------------------------------------

    def _serve(self, tier: Tier) -> None:
        queue = self._queues[tier]
        work = self._do_local if tier is Tier.LOCAL else self._do_durable
        while True:
            with self._news:
                self._news.wait_for(lambda: queue or self._ended)
                if not queue:
                    return
                task = queue.popleft()
            try:
                work(task)
            except Exception:
                self._finish(task, f"a bug in perdure: {traceback.format_exc()}")

    def _find_replicas(self, task: SaveTask) -> None:
        """Hash the tensors, and leave out those that another rank writes with the same checksum.

        The rank compares the checksums, because only the rank can reach the store. If the rank does not answer, for
        example because it is frozen, everything is written, which is always safe.
        """
        began = monotonic()
        checksums, sizes = task.contents.hash(task.image, lambda: task.dropped)
        if not checksums or task.dropped:
            return
        wait_s = min(GATHER_S + monotonic() - began, GATHER_SHARE * task.order.deadline_s)
        self._say(Hashed(task.order.save, checksums, sizes, wait_s))
        with self._news:
            self._news.wait_for(lambda: task.writers is not None or task.dropped, 3 * wait_s)
        if task.writers:
            task.contents.assign(task.writers)

    def _do_local(self, task: SaveTask) -> None:
        self._find_replicas(task)
        if task.order.local_dir is not None:
            error = self._write(task, Tier.LOCAL)
            if error is not None:
                self._fail(task, Tier.LOCAL, str(error))
        with self._news:
            goes_on = not task.dropped and task.order.durable_dir is not None
            if goes_on:
                self._queues[Tier.DURABLE].append(task)
                self._news.notify_all()
        if not goes_on:
            self._finish(task)

    def _free_image(self, task: SaveTask, shard: WrittenShard) -> None:
        if not self._buffer:
            self._buffer = bytearray(CHUNK)
        try:
            task.copy_from(shard, self._buffer)
        except OSError as error:
            text = f"{task.folder(Tier.LOCAL)}: {name_of(error)}; the durable copy is made from memory instead"
            self._say(LogLine("checkpoints", clip(text, WHY_LIMIT), "warning"))
        else:
            self._release(task)

    def _do_durable(self, task: SaveTask) -> None:
        pause, tries = FIRST_PAUSE_S, 1
        while (error := self._write(task, Tier.DURABLE)) is not None:
            reason = self._wait_to_retry(task, pause) if error.code in TRANSIENT else "not retried"
            if reason:
                self._fail(task, Tier.DURABLE, f"{error} ({tries} tries; {reason})" if tries > 1 else str(error))
                break
            if tries == 1:
                text = f"{task.order.save}, durable tier: {error}; retrying"
                self._say(LogLine("checkpoints", clip(text, WHY_LIMIT), "warning"))
            pause, tries = min(pause * 2, LONGEST_PAUSE_S), tries + 1
        self._finish(task)

    def _wait_to_retry(self, task: SaveTask, pause: float) -> str:
        """Empty when it is time for the next try, else why there is none."""
        until = monotonic() + pause
        if until >= task.due:
            return f"the timeout of {task.order.deadline_s:g} s expires before the next try"
        queue = self._queues[Tier.DURABLE]
        with self._news:
            self._news.wait_for(lambda: queue or task.dropped, max(until - monotonic(), 0))
            return f"superseded by {queue[0].order.save}" if queue and not task.dropped else ""

    def _write(self, task: SaveTask, tier: Tier) -> ShardUnwritable | None:
        """Write once. An error is returned, and not told yet; a shard, or what can never become one, is told."""
        order = task.order
        self._find_key(task)
        try:
            sources = task.sources(tier)
            sidecar = partial(task.contents.sidecar, tier, task.key)
            shard = write_shard(task.folder(tier), order.rank, sources, sidecar, task.check)
        except ShardUnwritable as error:
            return error
        except Late:
            return ShardUnwritable(task.late(tier))
        except DamagedCopy as error:
            self._say(Damaged(order.save, Tier.LOCAL, clip(str(error), WHY_LIMIT)))
            return ShardUnwritable(f"its copy on the local tier is damaged: {error}")
        except Dropped:
            return None
        if tier is Tier.LOCAL and order.durable_dir is not None:
            self._free_image(task, shard)
        task.unanswered.remove(tier)
        written = Written(order.save, tier, shard.nbytes, shard.digest, monotonic() - order.began)
        self._say(msgspec.structs.replace(written, told=self._tell_agent(order, written)))
        return None

    def _find_key(self, task: SaveTask) -> None:
        """Asked for at every save: the folder may have been made anew."""
        home = task.order.home
        if not task.order.seal or home is None or task.key is not None:
            return
        try:
            os.makedirs(home, exist_ok=True)
            task.key = make_key(Path(home))
        except (NoKey, OSError) as error:
            if str(error) not in self._remarked:
                self._remarked.add(str(error))
                text = (
                    f"checkpoints: a later job needs restore(state, trust=True), because values are not sealed: {error}"
                )
                self._say(LogLine("checkpoints", clip(text, WHY_LIMIT), "warning"))

    def _finish(self, task: SaveTask, why: str = GIVEN_UP) -> None:
        """Nothing more is done for it."""
        for tier in list(task.unanswered):
            self._fail(task, tier, why)
        self._release(task)
        if task.copy is not None:
            task.copy.close()
        with self._news:
            self._tasks.remove(task)

    def _release(self, task: SaveTask) -> None:
        if task.forget_image():
            self._say(ImageReleased(task.order.save, task.order.image))

    def _fail(self, task: SaveTask, tier: Tier, why: str) -> None:
        task.unanswered.remove(tier)
        self._say(Failed(task.order.save, tier, clip(why, WHY_LIMIT)))


def main(descriptor: int, agent: int) -> None:
    """Serve the rank at the other end of the socket `descriptor`. agent: its socket to its agent, -1 if it has none."""
    for number in IGNORED:
        signal.signal(number, signal.SIG_IGN)
    # Whoever started this kept them from it until they are ignored.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    try:
        ShardWriter(socket.socket(fileno=descriptor), socket.socket(fileno=agent) if agent >= 0 else None).run()
    except BaseException:
        sys.stderr.write(f"perdure: checkpoint writer (pid {os.getpid()}): {traceback.format_exc()}")
        os._exit(1)
    # A thread may be stuck in the kernel, and is not waited for.
    os._exit(0)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
