"""Shows whether a launch that has no exit status is still running, or was killed. All methods block.

The agents keep changing a heartbeat file of their launch. Each also holds a shared lock on a byte of `launches/alive`,
which proves at once that the launch runs, even while it is suspended. That byte depends on the launch and on the
machine, because the lock of another machine proves nothing: a file server may keep it after that machine has died.

A launch counts as killed only if it has no lock of this machine and its heartbeat file stays the same for WATCH_S.
"""

import errno
import fcntl
import hashlib
import os
import secrets
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ...controller.journal.lease import FLOCK, NO_LOCKS
from ...protocol.host.background import start_thread
from ...protocol.host.files import remove_file
from ...protocol.host.jitter import jitter
from ...protocol.host.process_id import boot_id

BEAT_S = 1.0
"""The mean interval of an agent's heartbeats in a small launch."""
BEATING_AGENTS = 4
"""A launch with more agents beats as often in total, so that thousands of nodes do not load the file server."""
WATCH_S = 10.0
POLLS = 40
"""A watch counts its reads of the file instead of the time, so that a pause of the file server is no evidence."""
_BEAT_BYTES = 8


class LaunchLiveness:
    """This process's locks and heartbeats in the directory `launches`, and its view of those of others."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock_fd = -1
        self._own_keys: set[str] = set()
        self._closed = threading.Event()
        self._threads: list[threading.Thread] = []
        self._last_beats: dict[str, bytes] = {}
        """The final heartbeat of each launch that was found killed, which need not be watched again."""

    def lock(self, key: str) -> None:
        """Hold the lock of the launch `key` until this process exits. Raises OSError."""
        if self._lock_fd < 0:
            self._lock_fd = os.open(self._directory / "alive", os.O_RDWR | os.O_CREAT, 0o600)
        self._own_keys.add(key)
        with suppress(OSError):  # without locks, other processes watch the heartbeat
            fcntl.fcntl(self._lock_fd, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, _offset_of(key), 1, 0))

    def begin(self, key: str) -> None:
        """Create the launch's heartbeat file. Call this before another process can learn of the launch."""
        self._beat(key, os.O_CREAT)

    def keep_beating(self, key: str, agents: int = 1) -> None:
        """Contribute the share of one of `agents` to the launch's heartbeat, until this process exits."""
        interval_s = BEAT_S * max(1.0, agents / BEATING_AGENTS)

        def run() -> None:
            while not self._closed.wait(jitter(0.0, 2 * interval_s)):
                self._beat(key)

        thread = start_thread("perdure-launch", run)
        self._threads.append(thread)

    def forget(self, key: str) -> None:
        """Remove the heartbeat file of a launch that is over."""
        remove_file(self._beat_path(key))

    def close(self) -> None:
        """Release this process's locks and stop its heartbeats, as its exit does."""
        self._closed.set()
        self._own_keys.clear()
        for thread in self._threads:
            thread.join(WATCH_S)
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def alive(self, keys: Iterable[str]) -> set[str]:
        """Return those of the launches `keys` that may have a process, including this one. Takes up to WATCH_S."""
        alive: set[str] = set()
        watched: dict[str, bytes] = {}
        for key in keys:
            if key in self._own_keys or is_locked(self._directory / "alive", _offset_of(key), length=1):
                alive.add(key)
            elif (beat := self._read_beat(key)) not in (None, self._last_beats.get(key)):
                watched[key] = beat
        for _ in range(POLLS):
            if watched.keys() <= alive:
                break
            time.sleep(WATCH_S / POLLS)
            alive.update(key for key, beat in watched.items() if self._read_beat(key) not in (None, beat))
        self._last_beats |= {key: beat for key, beat in watched.items() if key not in alive}
        return alive

    def _beat(self, key: str, flags: int = 0) -> None:
        """Overwrite the file in place, which a full disk allows. Closing it makes NFS show it to other nodes."""
        with suppress(OSError), open(os.open(self._beat_path(key), os.O_WRONLY | flags, 0o600), "wb") as file:
            file.write(secrets.token_bytes(_BEAT_BYTES))

    def _read_beat(self, key: str) -> bytes | None:
        try:
            with self._beat_path(key).open("rb") as file:
                return file.read(_BEAT_BYTES)
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ESTALE):  # the latter if another node has just removed the file
                return None
            raise

    def _beat_path(self, key: str) -> Path:
        return self._directory / f"beat-{_digest(key)[:8].hex()}"


def _digest(key: str) -> bytes:
    return hashlib.sha256(os.fsencode(key)).digest()


def _offset_of(key: str) -> int:
    return int.from_bytes(_digest(boot_id() + key)[:4]) >> 1  # some NFS servers allow 31 bits


def is_locked(path: Path, offset: int = 0, *, length: int = 0) -> bool:
    """Whether a process may hold a lock on these bytes, by default on any. The test itself takes no lock."""
    try:
        with open(path, "r+b") as file:
            found = fcntl.fcntl(file, fcntl.F_OFD_GETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, offset, length, 0))
    except OSError as error:
        return error.errno not in NO_LOCKS
    return FLOCK.unpack(found)[0] != fcntl.F_UNLCK
