"""The lease: an exclusive file lock next to the journal, which turns a second controller away at once.

It is an *open file description lock* (F_OFD_SETLK) on the whole file, because the alternatives fail:

- `flock` is node-local on some network file systems, where OFD locks work like POSIX locks.
- A POSIX lock (`lockf`) is lost when the process closes *any* descriptor of the file.

The kernel releases the lock when the holder dies. Child processes do not inherit it: the descriptor is close-on-exec,
and a forked child closes it.

A lock is reliable only within one machine, where even a stopped holder (SIGSTOP) keeps it. A file server may keep the
lock of a dead node, NFSv3 until that node is back, and other file systems have node-local locks or none. So:

1. A holder has a heartbeat. A thread refreshes the file's modification time until the holder leads the job, because
   reading a journal may take long. From then on, the heartbeat is that of `leadership.py`.
2. If another machine has the lock and both heartbeats stay unchanged for ABANDONED_S, the file is replaced.
3. If the lock is free or unsupported, a holder that is still starting turns others away by its heartbeat.

A holder that was only cut off may come back, so the lease alone does not ensure a single leader. Every holder must also
check `live_leader` and create a `Leadership`, which fences its predecessor.
"""

import contextlib
import errno
import fcntl
import os
import socket
import stat
import struct
import threading
import time
import weakref
from enum import Enum
from pathlib import Path

import msgspec

from ...protocol.host.background import start_thread
from ...protocol.host.files import remove_file
from ...protocol.host.lookup import refresh_lookup
from ...protocol.host.process_id import ProcessId, boot_id, state_of, this_process
from ...protocol.run_files.versions import decode_versioned
from .leadership import BEAT_S, POLL_S, STALE_S, read_heartbeats

_HOLDER_LIMIT = 65_536

HOLDER_WAIT_S = 2.0
"""How long a process that has just taken the lock may need to write its name into the file."""

ABANDONED_S = 10.0
"""Another machine's lock is disregarded once its holder has had no heartbeat for this long."""

NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL)
"""The error numbers of a file system without locks, such as Lustre without the mount option `flock`."""

FLOCK = struct.Struct("@hhqqi0q")
"""struct flock of <fcntl.h>: l_type, l_whence, l_start, l_len, l_pid (zero for OFD locks)."""


class LeaseError(Exception):
    """The lease file, which admits one controller per job, cannot be locked. The message says why, and the fix."""


class Condition(str, Enum):
    """The state of the process that holds the job's lock (lease), as seen from this machine.

    Each value is the advice for the user.
    """

    ALIVE = "it is running; leave the job to it, or stop it first"
    STOPPED = "it is stopped (SIGSTOP or a debugger); continue it with kill -CONT, or end it with kill -KILL"
    ZOMBIE = "its main thread has ended but the process has not; end it with kill -KILL"
    GONE = "it is not visible here: it is in another pid namespace, or one of its children holds the lock"
    ELSEWHERE = "it is running on another machine; leave the job to it, or stop it first"


class LeaseHolder(msgspec.Struct, frozen=True):
    """The content of the job's lock file (lease), written by its holder."""

    who: str
    host: str
    process: ProcessId
    since: float
    """When the lease was acquired, as a Unix time."""
    failover_in: int = msgspec.field(default=0, name="deputy_in")
    """If the holder is a failover controller started by an agent, the attempt that it continues; otherwise 0."""
    version: int = 1

    def condition(self) -> Condition:
        if self.process.boot != boot_id():
            return Condition.ELSEWHERE
        return _CONDITION_OF_STATE.get(state_of(self.process), Condition.ALIVE)

    def describe(self) -> str:
        since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.since))
        return f"{self.who}, pid {self.process.pid} on {self.host}, since {since}"


_CONDITION_OF_STATE = {
    "": Condition.GONE,
    "X": Condition.GONE,
    "T": Condition.STOPPED,
    "t": Condition.STOPPED,
    "Z": Condition.ZOMBIE,
}


class LeaseHeld(Exception):
    """Another process has the lease. `holder` and `condition` are None if the file does not name it."""

    def __init__(self, path: Path, holder: LeaseHolder | None) -> None:
        self.path = path
        self.holder = holder
        self.condition = holder.condition() if holder else None
        if holder is None or self.condition is None:
            text = "by an unidentified process"
        else:
            text = f"by {holder.describe()}: {self.condition.value}"
        super().__init__(f"the lease {path} is held {text}")


class Lease:
    """The lock that admits one controller per job. This process holds it until `release` or until it exits."""

    def __init__(self, path: Path, holder: LeaseHolder) -> None:
        self.path = path
        self.holder = holder
        self.taken_from: str | None = None
        """The description of the holder whose abandoned lock this process has disregarded."""
        self._fd = -1
        self._start_is_over = threading.Event()
        _held.add(self)

    @classmethod
    def acquire(cls, path: Path, who: str, *, failover_in: int = 0, wait: bool = False) -> "Lease":
        """Acquire the lease. This takes ABANDONED_S if a lost node has left its lock.

        Args:
            who: The holder's name, for messages.
            failover_in: See `LeaseHolder`.
            wait: Block until the current holder releases or abandons the lease.

        Raises:
            LeaseHeld: Another process holds the lease.
            LeaseError: The file cannot be opened or locked.
        """
        while True:
            lease = cls(path, LeaseHolder(who, socket.gethostname(), this_process(), time.time(), failover_in))
            try:
                lease._take()
                break
            except LeaseHeld:
                if not wait:
                    raise
            time.sleep(POLL_S)
        start_thread("perdure-lease", lease._beat_while_starting)
        return lease

    def _take(self) -> None:
        try:
            has_lock = self._lock_unless_in_use()
            previous = read_holder(self.path)
            if previous is not None and _holds_without_lock(self.path, previous, has_lock=has_lock):
                raise LeaseHeld(self.path, previous)
            self._write_holder()
        except BaseException:
            self._close()
            raise

    def _lock_unless_in_use(self) -> bool:
        """Call `_lock`, and replace the file if its lock is abandoned."""
        first = _heartbeats(self.path)
        holder = None
        for poll in range(round(ABANDONED_S / POLL_S)):
            if poll:
                time.sleep(POLL_S)
            try:
                return self._lock()
            except LeaseHeld as held:
                holder = held.holder
                if holder is None and poll * POLL_S < HOLDER_WAIT_S:
                    continue
                is_on_this_machine = held.condition not in (None, Condition.ELSEWHERE)
                if is_on_this_machine or _heartbeats(self.path) != first:
                    raise
        self.taken_from = holder.describe() if holder else "an unidentified process"
        remove_file(self.path)
        return self._lock()

    def _lock(self) -> bool:
        """Open and lock the file. Return False if its file system has no locks. Raises LeaseHeld and LeaseError."""
        self._fd = _open(self.path)
        try:
            fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
        except OSError as error:
            if error.errno in NO_LOCKS:
                return False
            self._close()
            if error.errno in (errno.EAGAIN, errno.EACCES):
                raise LeaseHeld(self.path, read_holder(self.path)) from None
            raise _unusable(self.path, error) from error
        return True

    def _write_holder(self) -> None:
        # On a full disk the file cannot name the holder, but the lock still works.
        with contextlib.suppress(OSError):
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, msgspec.json.encode(self.holder) + b"\n", 0)
            os.fdatasync(self._fd)  # NFS otherwise keeps the data on this node for as long as the file is open

    def _beat_while_starting(self) -> None:
        while not self._start_is_over.wait(BEAT_S):
            with contextlib.suppress(OSError):
                os.utime(self.path)

    @property
    def file_time(self) -> float:
        """A recent Unix time by the file system's clock, or 0 if the file is gone. For a holder that is starting."""
        try:
            return os.fstat(self._fd).st_mtime
        except OSError:
            return 0.0

    def renew(self) -> bool:
        """If the lock file was removed, lock a new one unless another process has. Return whether it did.

        The leader calls this with each of its heartbeats, which replace those of the lease.
        """
        self._start_is_over.set()
        with contextlib.suppress(OSError):
            if os.path.samestat(self.path.stat(), os.fstat(self._fd)):
                return False
        new = Lease(self.path, self.holder)
        try:
            new._lock()
        except (LeaseHeld, LeaseError):
            return False
        self._fd, new._fd = new._fd, self._fd
        self._write_holder()
        new._close()
        return True

    def release(self) -> None:
        """Release the lease. This is idempotent."""
        self._start_is_over.set()
        if self._fd < 0:
            return
        with contextlib.suppress(OSError):
            os.ftruncate(self._fd, 0)
        self._close()

    def _close(self) -> None:
        fd = self._fd
        self._fd = -1
        if fd >= 0:
            with contextlib.suppress(OSError):  # on NFS, if another node has replaced the file
                os.close(fd)

    def __enter__(self) -> "Lease":
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


_held: weakref.WeakSet[Lease] = weakref.WeakSet()


def _forget_in_child() -> None:
    for lease in list(_held):
        lease._close()  # pyright: ignore[reportPrivateUsage]


os.register_at_fork(after_in_child=_forget_in_child)


def read_holder(path: Path) -> LeaseHolder | None:
    """Return the holder named in the lease file, or None. That process may have died since."""
    try:
        with open(path, "rb") as file:
            return decode_versioned(file.read(_HOLDER_LIMIT), LeaseHolder, path)
    except (OSError, msgspec.MsgspecError):
        return None


def _holds_without_lock(path: Path, holder: LeaseHolder, *, has_lock: bool) -> bool:
    """Whether the `holder` that the file names still has the lease, although no lock has excluded this process."""
    if holder.process == this_process():  # a controller that steps down executes itself again
        return False
    condition = holder.condition()
    if has_lock and condition is not Condition.ELSEWHERE:
        return False
    if condition in (Condition.ALIVE, Condition.STOPPED):
        return True
    first = _refreshed_at(path)
    if first is None or time.time() - first > ABANDONED_S:
        return False
    for _ in range(round(STALE_S / POLL_S)):
        time.sleep(POLL_S)
        if _refreshed_at(path) != first:
            return read_holder(path) is not None  # a release changes the file too
    return False


def _heartbeats(path: Path) -> object:
    """Return a value that changes with each heartbeat of the lease's holder, and with each new holder."""
    try:
        return _refreshed_at(path), read_heartbeats(path.parent)
    except OSError as error:
        raise _unusable(path, error) from error


def _refreshed_at(path: Path) -> float | None:
    """Return the file's modification time. Opening the file and its directory makes NFS discard what it has cached."""
    refresh_lookup(path)
    with contextlib.suppress(OSError), open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        return os.fstat(file.fileno()).st_mtime
    return None


def _open(path: Path) -> int:
    try:
        # O_NONBLOCK: opening a FIFO must not wait for its other end. It has no effect on a regular file.
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NONBLOCK, 0o600)
        mode = os.fstat(fd).st_mode
    except OSError as error:
        raise _unusable(path, error) from error
    if not stat.S_ISREG(mode):
        os.close(fd)
        raise LeaseError(f"{path} is not a regular file; remove it")
    return fd


def _unusable(path: Path, error: OSError) -> LeaseError:
    return LeaseError(f"cannot open the lease {path}: {error.strerror}; check that its directory exists and is yours")
