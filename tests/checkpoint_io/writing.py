"""A stand-in trainer with a real writer process, for the writer's tests. Imports no other test module."""

import mmap
import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from xxhash import xxh3_64_intdigest

from perdure.checkpoint_io.format.sidecar import CHUNK, Item, Sidecar, decode_sidecar
from perdure.checkpoint_io.saving.writer_client import Outcome, Writer
from perdure.checkpoint_io.writer.messages import BufferReleased, Failed, UseLayout, Value, WriteSave, Written
from perdure.protocol.checkpoints import SaveId
from perdure.protocol.host.syscalls import memfd_create

SIZE = 3 << 20
SHARE = 2 << 20
DEADLINE_S = 120.0


def item(number: int, at: int, length: int) -> Item:
    return Item(f"w{number}", (f"w{number}",), (length,), (0,), (length,), "uint8", 0, 0, at, length, at, length)


LAYOUT = UseLayout(1, (item(0, 0, SHARE), item(1, SHARE, SIZE - SHARE)), 1, SHARE, SIZE, ("left.to.others",))
VALUES: tuple[Value, ...] = (("step", ("step",), b"7" * 70), ("extra", ("extra",), b"e" * 9))


class Image:
    """A staging buffer, shared as the trainer shares it."""

    def __init__(self, size: int = SIZE) -> None:
        self.size = size
        self.fd = memfd_create("image")
        os.ftruncate(self.fd, size)
        self.memory = mmap.mmap(self.fd, size)

    def fill(self) -> bytes:
        data = os.urandom(1 << 20) * (self.size >> 20)
        self.memory[:] = data
        return data

    def close(self) -> None:
        if not self.memory.closed:
            self.memory.close()
            os.close(self.fd)


class Trainer:
    """A writer, its staging buffers, and everything that it has reported."""

    def __init__(self, size: int = SIZE, agent: int = -1) -> None:
        self.outcomes: list[Outcome] = []
        self.notes: list[str] = []
        self.news = threading.Condition()
        self.skipped_s = 0.0
        self.writer = Writer(self._hear, self._note, agent, clock=lambda: time.monotonic() + self.skipped_s)
        self.buffers = [Image(size), Image(size)]
        self.tiers: dict[SaveId, int] = {}
        """The number of tiers of each checkpoint that has not been waited for."""
        self.round = 0
        self.writer.start()
        self.writer.use_layout(LAYOUT if size == SIZE else UseLayout(1, (), 0, size, size))
        for index, image in enumerate(self.buffers):
            self.writer.use_buffer(index, image.fd, image.size)

    def _hear(self, outcome: Outcome) -> None:
        with self.news:
            self.outcomes.append(outcome)
            self.news.notify_all()

    def _note(self, level: str, text: str) -> None:
        with self.news:
            self.notes.append(f"{level}: {text}")
            self.news.notify_all()

    def until(self, done: Callable[[], object], limit_s: float = DEADLINE_S) -> None:
        with self.news:
            assert self.news.wait_for(done, limit_s), (self.outcomes, self.notes)

    def of(self, step: int) -> list[Outcome]:
        return [each for each in self.outcomes if each.save.step == step]

    def why(self, step: int) -> str:
        """The reason for the first failure."""
        return next(each.why for each in self.of(step) if isinstance(each, Failed))

    def is_free(self, step: int) -> bool:
        return any(isinstance(each, BufferReleased) for each in self.of(step))

    def write(
        self,
        step: int,
        local: Path | None = None,
        durable: Path | None = None,
        buffer_id: int = 0,
        deadline_s: float | None = None,
        values: tuple[Value, ...] = (),
        layout: int = 1,
        round: int = 4,
        **fields,
    ) -> None:
        folders = [None if each is None else str(each) for each in (local, durable)]
        if deadline_s is None:
            deadline_s = DEADLINE_S + self.skipped_s  # the clock of the process skips nothing
        now = time.monotonic()
        order = WriteSave(SaveId(step, 9, round), 2, 3, layout, buffer_id, now, deadline_s, values, *folders, **fields)
        self.writer.write(order)
        self.tiers[order.save], self.round = len(order.tiers), round

    def finish(self, step: int) -> list[Outcome]:
        """Wait for all outcomes of a step, and of the other pending checkpoints of one round."""
        saves = [save for save in self.tiers if save.round == self.round]
        self.until(lambda: self.is_free(step) and all(map(self.is_answered, saves)))
        for save in saves:
            del self.tiers[save]
        return self.of(step)

    def is_answered(self, save: SaveId) -> bool:
        """Whether there is an outcome for each tier."""
        return sum(isinstance(each, Written | Failed) for each in self.of(save.step)) >= self.tiers[save]

    def pass_deadlines(self) -> None:
        """Move the client's clock past the default deadline of each checkpoint, and wait until it has checked them."""
        with self.writer._lock:
            self.skipped_s += self.skipped_s + 2 * DEADLINE_S
        self.writer.drop([SaveId(0, 0, 0)])  # no such checkpoint exists; this only wakes the thread
        await_passed_on(self.writer)

    def warm_up(self, folder: Path) -> None:
        """Save once to start the process, because its start may take longer than a test's deadline."""
        self.write(0, folder)
        assert isinstance(self.finish(0)[-1], Written)

    def pid(self) -> int:
        """The pid of the current writer process. Right after its start, /proc may not show its command line yet."""
        return self.writer._children[-1].pid  # pyright: ignore[reportPrivateUsage]

    def close(self) -> None:
        self.writer.close()
        for image in self.buffers:
            image.close()


def await_passed_on(writer: Writer) -> None:
    """Wait until the client's thread has sent the message to the process. There is no notification for that."""
    end = time.monotonic() + DEADLINE_S
    while True:
        with writer._lock:
            if not writer._to_forward:
                return
        assert time.monotonic() < end
        time.sleep(0.001)


def children() -> list[int]:
    """Return this process's live writer processes."""
    found: list[int] = []
    for name in os.listdir("/proc"):
        try:
            stat = Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()
            command = Path(f"/proc/{name}/cmdline").read_bytes()
        except (OSError, ValueError):
            continue
        if int(stat[1]) == os.getpid() and b"checkpoint_io.writer" in command:
            found.append(int(name))
    return sorted(found)


@contextmanager
def training(size: int = SIZE, agent: int = -1) -> Iterator[Trainer]:
    trainer = Trainer(size, agent)
    try:
        yield trainer
    finally:
        trainer.close()
    assert children() == []


def names(folder: Path) -> list[str]:
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if not path.is_dir())


def sidecar_of(folder: Path) -> Sidecar:
    return decode_sidecar((folder / "__2.shard").read_bytes())


def check_shard(folder: Path, tensors: bytes, values: int, extra: int) -> Sidecar:
    """Check that a shard's files have the expected bytes and match the sidecar."""
    files = ["__2_0.distcp", *(["__2_1.distcp"] if values else [])]
    assert names(folder) == ["__2.shard", *files]
    assert (folder / "__2_0.distcp").read_bytes() == tensors
    sidecar = sidecar_of(folder)
    assert sidecar.extra == extra
    assert len(sidecar.files) == len(files)
    for name, file in zip(files, sidecar.files, strict=True):
        data = (folder / name).read_bytes()
        assert len(data) == file.size
        assert file.digests == tuple(xxh3_64_intdigest(data[at : at + CHUNK]) for at in range(0, len(data), CHUNK))
    return sidecar


@contextmanager
def tmpfs(place: Path, size: str) -> Iterator[Path]:
    if os.geteuid() != 0:
        pytest.skip("mounting a tmpfs needs root")
    place.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "none", place], check=True, timeout=300)
    try:
        yield place
    finally:
        subprocess.run(["umount", "-l", place], check=True, timeout=300)
