"""The cluster's file systems and its bucket, with the ways in which they fail. Only for use inside the sandbox."""

import errno
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from collections import defaultdict
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from ..s3.proxy import Proxy
from ..s3.server import Bucket, Server, environment
from . import linux
from .history import Logged
from .waiting import wait_until

DISK_BYTES = 1 << 30
BUSY_S = 2.0
"""How long a disk with files that are open for writing is tried to be made read-only."""
DATA_FILE = re.compile(r"iter_(\d{7})(?:\.\d[^/]*)?/(?:[^/]+/)?__\d+_0\.distcp$")
"""Matches a shard's tensors in a local or committed checkpoint, and captures the step."""


class NoTarget(Exception):
    """An action cannot be carried out now, for example because another one has just removed its target."""


class Disk:
    """A tmpfs. `in_use` is held by the action that makes it fail."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.in_use = threading.Lock()
        path.mkdir(parents=True)
        linux.mount("disk", path, kind="tmpfs", options=f"size={DISK_BYTES},mode=755")

    @contextmanager
    def full(self, free_bytes=0):
        """Leave only `free_bytes`, and what the job frees by deleting files."""
        filler = self.path / "filler"
        self._remount(size=shutil.disk_usage(self.path).used + (1 << 22))
        with open(filler, "wb", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 20))
        os.truncate(filler, max(filler.stat().st_size - free_bytes, 0))
        try:
            yield
        finally:
            self._remount()
            filler.unlink()

    @contextmanager
    def read_only(self):
        end = time.monotonic() + BUSY_S
        while not self._try_read_only():
            if time.monotonic() > end:
                raise NoTarget
            time.sleep(0.005)
        try:
            yield
        finally:
            self._remount()

    def _try_read_only(self) -> bool:
        try:
            self._remount(flags=linux.READ_ONLY)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            return False
        return True

    def _remount(self, *, size=DISK_BYTES, flags=0) -> None:
        linux.mount("disk", self.path, flags=linux.REMOUNT | flags, options=f"size={size}")

    def data_files(self) -> list["DataFile"]:
        paths = [os.path.join(folder, name) for folder, _, names in os.walk(self.path) for name in names]
        return _data_files(self, paths)

    def flip_bit(self, name: str, random) -> None:
        with open(name, "r+b", buffering=0) as file:
            data = _flip_bit(file.read(), random)
            file.seek(0)
            file.write(data)


class DataFile(NamedTuple):
    """A file with the tensors of one shard."""

    step: int
    name: str
    store: "Disk | FaultyBucket"


def _data_files(store, names) -> list[DataFile]:
    return [DataFile(int(found[1]), name, store) for name in sorted(names) if (found := DATA_FILE.search(name))]


def whole_checkpoints(disks: list[Disk], world_size: int) -> list[Logged]:
    """Return the checkpoints of which these local disks hold every rank's shard, as an original or a replica."""
    shards = defaultdict(dict)
    for disk in disks:
        for file in disk.data_files():
            path = Path(file.name)
            sidecar = path.with_name(path.name.replace("_0.distcp", ".shard"))  # it is written last
            if sidecar.exists():
                checkpoint = next(part for part in path.parts if part.startswith("iter_"))
                shards[file.step, checkpoint][path.name] = path.stat().st_mtime
    return [Logged(min(times.values()), step) for (step, _), times in shards.items() if len(times) == world_size]


def _flip_bit(data: bytes, random) -> bytes:
    if not data:
        raise NoTarget
    flipped = bytearray(data)
    flipped[random.randrange(len(data))] ^= 4
    return bytes(flipped)


class DurableDisk(Disk):
    """A file system that all nodes share."""

    env: dict[str, str] = {}

    def location(self, name: str) -> str:
        return str(self.path / name)

    def find_checkpoint(self, step: int) -> str | None:
        """Return the location of a checkpoint of `step`, preferring one that is to be kept."""
        folders = [
            marker.parent
            for marker in sorted(self.path.glob(f"*/*_{step:07}*/KEEP"))
            if marker.parent.name.startswith(("iter_", "kept_"))
        ]
        folders += self.path.glob(f"*/iter_{step:07}")
        return next(map(str, folders), None)


class FaultyBucket:
    """A bucket behind a proxy, which listens on the loopback of each of the network `namespaces`."""

    def __init__(self, folder: Path, namespaces) -> None:
        folder.mkdir()
        server = Server(folder)
        self.in_use = threading.Lock()
        self.proxy = Proxy(server)
        for namespace in namespaces:
            self.proxy.listen_in(namespace)
        self.env = environment(self.proxy.endpoint)
        self._bucket = Bucket(server)

    def location(self, name: str) -> str:
        return f"{self._bucket.url}/{name}"

    def find_checkpoint(self, step: int) -> str | None:
        manifests = [key for key in self._bucket.keys() if key.endswith(f"/iter_{step:07}/manifest.json")]  # noqa: SIM118
        return next((self.location(os.path.dirname(key)) for key in manifests), None)

    def data_files(self) -> list[DataFile]:
        return _data_files(self, self._bucket.keys())

    def flip_bit(self, name: str, random) -> None:
        try:
            data = self._bucket.get(name)
        except AssertionError:  # retention has deleted the object
            raise NoTarget from None
        self._bucket.put(name, _flip_bit(data, random))


class FileServer:
    """A FUSE process that serves `files` at the new directory `view`. Every lookup reaches it."""

    def __init__(self, files: Path, view: Path) -> None:
        self.view = view
        view.mkdir()
        no_cache = "attr_timeout=0,entry_timeout=0,negative_timeout=0"
        self._process = subprocess.Popen(["bindfs", "-f", "-o", no_cache, files, view])
        wait_until(lambda: view.is_mount() or self._process.poll() is not None, "the mount of bindfs")
        assert self._process.returncode is None, "bindfs does not work here"

    @contextmanager
    def frozen(self):
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)


class RunDirectory:
    """The run directory at `path`. The nodes reach its disk through a file server."""

    def __init__(self, folder: Path) -> None:
        self.disk = Disk(folder / "disk")
        self.files = self.disk.path / "run"
        """The same directory, but it never freezes."""
        self.files.mkdir()
        self.path = folder / "run"
        self.server = FileServer(self.files, self.path)
