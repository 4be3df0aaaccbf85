"""The thread that does all of a running controller's work in the run directory, so that the loop never blocks on it.

The loop queues tasks, and the thread runs them in order. The journal on disk is always a *prefix* of the job's history:
after the first event that cannot be stored, nothing is appended until a snapshot has replaced the file. The same
mechanism therefore shortens a long journal, replaces one that was removed, and closes a gap after a full disk.
"""

import errno
import math
import os
import queue
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial

from ...protocol.host.background import start_thread
from ...protocol.host.files import describe_space, remove_file
from ...protocol.host.limited_reads import FileTooLarge, read_limited
from ...protocol.log_events.base import LogEvent
from ...protocol.log_events.processes import JournalEvent, VerdictEvent
from .format import JournalError, JournalHeader
from .journal import MEMORY_LIMIT, Journal
from .leadership import Leadership, Superseded
from .run_directory import RunDirectory


class JournalWriter:
    """Writes the journal and the controller's small files. Public methods belong to the loop; only `close` blocks."""

    def __init__(
        self, directory: RunDirectory, leadership: Leadership, header: JournalHeader, file: Journal | None
    ) -> None:
        """`file` is the open journal, or None if a snapshot must replace the existing one first."""
        self._directory = directory
        self._leadership = leadership
        self._header = header
        self._file = file
        self.superseded: Superseded | None = None
        """Set once a newer controller is found. The thread writes nothing afterwards."""
        self.trouble = ""
        """Why the last sync failed; empty if it has stored all events."""
        self.notices: queue.SimpleQueue[LogEvent] = queue.SimpleQueue()
        """Lines for the log."""
        self.snapshot_bytes = 0
        self.snapshot_failed_at = -math.inf
        self.is_snapshotting = self.is_closed = False
        self.busy_since: float | None = None
        """When the thread began its current task."""
        self._tasks: queue.SimpleQueue[tuple[Callable[[], object], Future[None] | None] | None] = queue.SimpleQueue()
        self._queued = self._taken = 0
        """The bytes of events that the loop has queued, and that the thread has taken. Each has one writer."""
        self._is_dropping = False
        self._gap = "" if file else "the journal of the previous controller has not been replaced yet"
        self._files: dict[str, tuple[bytes, int]] = {}
        """The content and mode of each small file by name, to restore it after a purge."""
        self._unwritten: set[str] = set()
        self._warned: set[str] = set()
        # A daemon thread, so that a hung file system cannot keep the process from exiting.
        start_thread("run directory", self._run)

    @property
    def has_gap(self) -> bool:
        """Whether the journal on disk lacks events that only a snapshot can restore."""
        return self._file is None or self._is_dropping

    def is_written(self, name: str) -> bool:
        """Whether the file that was passed to `keep` is on disk."""
        return name in self._files and name not in self._unwritten

    def append(self, payloads: list[bytes], size: int) -> None:
        """Queue events of `size` bytes in total. If a frozen disk has let MEMORY_LIMIT bytes pile up, drop them."""
        if self._is_dropping:
            return
        if self._queued - self._taken + size > MEMORY_LIMIT:
            self._is_dropping = True
            self._tasks.put((partial(self._abandon_file, f"over {MEMORY_LIMIT} bytes were waiting for the disk"), None))
            return
        self._queued += size
        self._tasks.put((partial(self._append, payloads, size), None))

    def restart_from(self, snapshot: bytes) -> None:
        """Replace the journal with `snapshot`, which includes all events so far, and the events that follow."""
        self.is_snapshotting = True
        self._is_dropping = False
        self._tasks.put((partial(self._replace_file, snapshot), None))

    def sync(self) -> Future[None]:
        """Store all events and confirm the leadership. The outcome is in `trouble` and `superseded`."""
        return self._call(self._sync)

    def keep(self, name: str, content: bytes, mode: int = 0o644, *, is_written: bool = False) -> Future[None]:
        """Write a small file, retrying at each `check` after a failure, and restore it when it is lost or changed."""
        return self._call(partial(self._keep, name, content, mode, is_written))

    def check(self, renew_lease: Callable[[], bool] | None) -> Future[None]:
        """Confirm the leadership and restore missing files. With `renew_lease`, also show that the leader is alive."""
        return self._call(partial(self._check, renew_lease))

    def close(self, timeout_s: float = 30.0) -> bool:
        """Sync and close the journal, and end the thread. Block for up to `timeout_s`; return whether that sufficed."""
        if self.is_closed:
            return True
        done = self._call(self._close)
        self.is_closed = True
        self._tasks.put(None)
        return bool(wait([done], max(timeout_s, 0.0)).done)

    def _call(self, task: Callable[[], object]) -> Future[None]:
        done = Future[None]()
        self._tasks.put((task, done))
        return done

    # ---- the thread -------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while (item := self._tasks.get()) is not None:
            task, done = item
            self.busy_since = time.monotonic()
            try:
                if self.superseded is None:
                    task()
            except Superseded as error:
                self.superseded = error
                self._abandon_file(str(error))
            self.busy_since = None
            if done is not None:
                done.set_result(None)

    def _append(self, payloads: list[bytes], size: int) -> None:
        self._taken += size
        if self._file is not None:
            try:
                self._file.append(*payloads)
            except JournalError as error:
                self._abandon_file(str(error))

    def _abandon_file(self, why: str) -> None:
        file = self._file
        self._file = None
        self._gap = why
        if file is not None:
            file.abandon()

    def _sync(self) -> None:
        file = self._file
        trouble = f"events are missing from the journal: {self._gap}" if file is None else ""
        if file is not None and file.behind and not file.sync():
            trouble = f"the journal has {file.behind} unsynced bytes: {file.trouble}"
        try:
            self._leadership.verify()
        except OSError as error:
            trouble = trouble or f"the controller cannot confirm that it leads the job: {_describe(error)}"
        self.trouble = trouble

    def _close(self) -> None:
        self._sync()
        if self._file is not None:
            self._file.close()
        self._write_files()  # closing has freed the journal's preallocated space

    # ---- snapshots --------------------------------------------------------------------------------------------

    def _replace_file(self, snapshot: bytes) -> None:
        """Replace the journal with one that holds only `snapshot`. After a failure, the old one stays in use."""
        self.snapshot_bytes = len(snapshot)
        draft = self._leadership.path / self._directory.journal.name
        try:
            new = Journal.create(draft, self._header, snapshot)
            self._install(new)
        except (OSError, JournalError) as error:
            remove_file(draft)
            self._gap, self.snapshot_failed_at = _describe(error), time.monotonic()
            self._warn_once("snapshot", f"no snapshot could be stored: {_describe(error)}; retrying")
        else:
            old = self._file
            self._file = new
            if old is not None:
                old.abandon()
            self._warned.discard("snapshot")
        finally:
            self.is_snapshotting = False

    def _install(self, new: Journal) -> None:
        try:
            self._leadership.install(new.path.name)
        except OSError as error:
            new.abandon()
            self._abandon_file(_describe(error))  # the rename may have happened
            raise
        new.path = self._directory.journal

    # ---- small files ------------------------------------------------------------------------------------------

    def _keep(self, name: str, content: bytes, mode: int, is_written: bool) -> None:
        if not is_written:
            self._unwritten.add(name)
        self._files[name] = content, mode
        self._write_files()

    def _write_files(self) -> None:
        # In the order of the first `keep`, because agents expect the keys to exist before the endpoint.
        for name in [name for name in self._files if name in self._unwritten]:
            try:
                self._leadership.write(name, *self._files[name])
            except OSError as error:
                path = self._directory.path / name
                kind = VerdictEvent if path == self._directory.verdict else JournalEvent
                self._warn_once(name, f"cannot write {path}: {error.strerror}; retrying", kind)
            else:
                self._unwritten.discard(name)
                self._warned.discard(name)

    def _check(self, renew_lease: Callable[[], bool] | None) -> None:
        path = self._directory.path
        missing = list[str]()
        with suppress(OSError):  # the next sync reports the error
            if self._leadership.verify():
                missing.append(self._leadership.path.parent.name)
            if renew_lease is not None:
                missing += [self._directory.lock.name] if renew_lease() else []
                self._leadership.beat()
        with suppress(OSError):
            if self._file is not None and not self._file.is_in_place():
                missing.append(self._directory.journal.name)
                self._abandon_file("the file was removed, replaced or truncated")
            gone = [name for name in self._files if name not in self._unwritten and not self._is_intact(name)]
            self._unwritten.update(gone)
            missing += gone
            self._check_space()
        if missing:
            text = f"files were removed from the run directory {path}, or changed; restoring {', '.join(missing)}"
            self.notices.put(JournalEvent(text, level="warning"))
        self._write_files()

    def _is_intact(self, name: str) -> bool:
        try:  # a file that was overwritten on a full disk is padded
            return read_limited(self._directory.path / name).strip() == self._files[name][0].strip()
        except FileTooLarge:
            return False
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ESTALE):
                return False
            raise

    def _check_space(self) -> None:
        path = self._directory.path
        space = os.statvfs(path)
        if space.f_blocks and not (space.f_bavail if os.geteuid() else space.f_bfree):
            self._warn_once("full", f"the run directory {path} is full ({describe_space(path)}); the job continues")
        else:
            self._warned.discard("full")

    def _warn_once(self, subject: str, text: str, kind: type[LogEvent] = JournalEvent) -> None:
        if subject not in self._warned:
            self._warned.add(subject)
            self.notices.put(kind(text, level="error"))


def _describe(error: Exception) -> str:
    return (error.strerror if isinstance(error, OSError) else None) or str(error)
