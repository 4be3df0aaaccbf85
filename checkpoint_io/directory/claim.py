"""Claim files, which give one job exclusive ownership of a checkpoint directory.

Every checkpoint daemon that uses a directory keeps a file `.perdure-owner-<job token>-<agent>` in it, and refreshes its
modification time. The job owns the directory while one of its claims is alive, with or without a controller.

Rules:
1. A daemon creates its claim and then lists the directory. It owns the directory only if no other job has a claim at
   that point. Otherwise it withdraws and retries after a random delay. Exclusion therefore needs no file locks.
2. Claims with the same job token never conflict, so a requeued job does not wait for its previous attempt.
3. On the same machine, the holder's processes or its lock show at once whether a claim is alive. Locks are not used
   across hosts, where they may be invisible or outlive a crashed client. There a claim expires unless it is refreshed.
4. An expired holder may only be suspended. The new owner leaves it an eviction notice, `<claim>.evicted`, so that it
   stops when it wakes up, even if the new owner has finished by then.

In an object store, a claim is refreshed by writing it again. All functions block on the storage.
"""

import errno
import fcntl
import hashlib
import os
import random
import socket
import struct
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum

import msgspec

from ...protocol.checkpoints import JobIdentity
from ...protocol.host.files import FULL
from ...protocol.host.process_id import ProcessId, boot_id, is_alive, this_process
from ..storage.location import Location, storage
from ..storage.objects import ObjectPath

VERSION = 1
CLAIM = ".perdure-owner-"
EVICTED = ".evicted"

REFRESH_S = 2.0
EXPIRY_S = 20.0
"""A claim from another host expires when it has not been refreshed for this long."""
WATCH_S = 5.0
"""Minimum time to watch a claim that looks expired, because the clocks of hosts and file servers may differ."""
ANCIENT_S = 86_400.0
"""No clock error explains this age: such a claim is not watched."""
NOTICE_KEPT_S = 7 * ANCIENT_S
PATIENCE_S = 2.0
"""How long a live claim must persist before the job is refused. Its holder may be exiting or about to withdraw."""
RACE_S = 10.0
"""Two jobs that start together may each get a part of the directories. The one with the smaller token waits this long,
so that only the other one is refused."""
SERIES_S = 120.0
"""How long to wait for the daemons of an earlier attempt of the same `JobIdentity.series`. They exit when their agents
have found the new controller, which may take as long as name servers cache its old address."""

_FLOCK = struct.Struct("@hhqqi0q")
"""struct flock: l_type, l_whence, l_start, l_len, l_pid."""
_SIZE_LIMIT = 65_536
_MISSING = (errno.ENOENT, errno.ESTALE)


class DirectoryInUse(Exception):
    """Another job owns the checkpoint directory, or has taken it over. The message names that job."""


class ClaimRecord(msgspec.Struct, frozen=True):
    """The JSON in a job's claim file on a checkpoint directory, and in the notice that a claim was evicted.

    Attributes:
        since: Wall time at which the claim was made.
        pid_namespace: The namespace in which the pids of `agent` and `daemon` are valid.
        locked_device: The device number of the file if the daemon holds a lock on it, else None.
    """

    version: int
    job: JobIdentity
    host: str
    since: float
    agent: ProcessId
    daemon: ProcessId
    pid_namespace: str
    uid: int
    locked_device: int | None = None

    def __str__(self) -> str:
        since = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(self.since))
        where = f"host {self.host}, pid {self.agent.pid}, since {since}, run directory {self.job.run_dir}"
        return f"job {self.job.name} ({where})"

    @property
    def has_visible_processes(self) -> bool:
        """Whether /proc shows the claim holder's processes if they exist. It may hide those of other users."""
        return (self.agent.boot, self.pid_namespace) == (boot_id(), _pid_namespace()) and os.geteuid() in (0, self.uid)


class Liveness(Enum):
    """What this machine can observe of the processes that claim a directory, apart from their claim's refreshes."""

    ALIVE = "alive"
    DEAD = "dead"
    UNLOCKED = "unlocked"
    """The daemon, in another container of this machine, is dead. Its agent might still replace it."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class FoundClaim:
    """A claim file. `record` is None if the file is empty, unreadable or of another version."""

    path: Location
    record: ClaimRecord | None
    refreshed: float
    liveness: Liveness

    def __str__(self) -> str:
        return str(self.record or f"another job (its claim {self.path.name} cannot be read)")

    @property
    def age_s(self) -> float:
        return max(time.time() - self.refreshed, 0.0)


class ClaimWatch:
    """Decides from repeated observations whether other jobs' claims on a checkpoint directory are alive or expired."""

    def __init__(self) -> None:
        self._first: dict[Location, tuple[FoundClaim, float]] = {}

    def update(self, claims: list[FoundClaim]) -> None:
        now = time.monotonic()
        self._first = {claim.path: self._first.get(claim.path, (claim, now)) for claim in claims}

    def watched_s(self, claim: FoundClaim) -> float:
        return time.monotonic() - self._first[claim.path][1]

    def is_alive(self, claim: FoundClaim) -> bool:
        was_refreshed = claim.refreshed != self._first[claim.path][0].refreshed
        return claim.liveness is Liveness.ALIVE or (claim.liveness is Liveness.UNKNOWN and was_refreshed)

    def is_over(self, claim: FoundClaim) -> bool:
        if claim.liveness is not Liveness.UNKNOWN or self.is_alive(claim):
            return not self.is_alive(claim)
        watched_s = self.watched_s(claim)
        return claim.age_s >= ANCIENT_S or (watched_s >= WATCH_S and max(watched_s, claim.age_s) >= EXPIRY_S)


class DirectoryClaim:
    """One checkpoint daemon's claim on a directory. Thread-safe.

    Attributes:
        is_wanted: The claim must be refreshed periodically. `hold` sets this.
        awaited: The claim of another job that `hold` is watching, if any.
    """

    def __init__(self, directory: Location, job: JobIdentity, agent: ProcessId) -> None:
        self.directory = directory
        self.is_wanted = False
        self.awaited: FoundClaim | None = None
        self._record = ClaimRecord(
            VERSION, job, socket.gethostname(), time.time(), agent, this_process(), _pid_namespace(), os.geteuid()
        )
        self._prefix = f"{CLAIM}{job.token}-"
        # Named after the agent, so that a restarted daemon finds the claim or the eviction notice of its predecessor.
        self._path = directory / (self._prefix + hashlib.blake2b(msgspec.json.encode(agent), digest_size=6).hexdigest())
        self._descriptor = -1
        self._written_at: float | None = None
        """When the claim was last written to an object store, if this daemon holds it."""
        self._conflict = ""
        self._released = False
        self._mutex = threading.Lock()

    def hold(self) -> None:
        """Acquire or refresh this job's claim on the checkpoint directory. Call this before every change to it.

        Acquiring takes up to EXPIRY_S if a job on another host has left a claim. Does nothing if the directory does not
        exist.

        Raises:
            DirectoryInUse: If another job owns the directory or has taken it over. All later calls raise it too.
            OSError: If the claim cannot be written, or has been released.
        """
        self.is_wanted = True
        with self._mutex:
            if not self._conflict and not self._refresh():
                self._close()
                self._conflict = self._eviction() or self._acquire()
            if self._conflict:
                raise DirectoryInUse(self._conflict)
            if self._released:
                raise OSError(errno.ECANCELED, f"the job has released {self.directory}")

    def release(self) -> None:
        """Remove this daemon's claim on the checkpoint directory permanently."""
        self._released = True
        with self._mutex:
            self._withdraw()
            storage(_notice_of(self._path)).remove()

    def _refresh(self) -> bool:
        """Update the modification time of this daemon's claim file. Return False if the file does not exist."""
        if isinstance(self._path, ObjectPath):
            return self._refresh_object(self._path)
        if self._descriptor < 0:
            return False
        try:
            os.utime(self._path)
        except OSError as error:
            if error.errno in _MISSING:
                return False
            raise
        return True

    def _refresh_object(self, path: ObjectPath) -> bool:
        if self._written_at is None:
            return False
        if time.monotonic() < self._written_at + REFRESH_S / 2:
            return True  # it cannot have expired, and Google allows one write per second to an object
        began = time.monotonic()
        if _read_claim(path) is None:
            return False
        _write(path, self._record)
        if self._eviction():  # the write has recreated a claim that was evicted a moment earlier
            path.remove()
            return False
        self._written_at = began
        return True

    def _eviction(self) -> str:
        notice = _read_claim(_notice_of(self._path))
        if notice is None:
            return ""
        return f"{notice} took over {self.directory} while this job was suspended or could not reach it"

    def _acquire(self) -> str:
        """Claim the checkpoint directory. Return a message that names the job that owns it instead, or else ""."""
        watch = ClaimWatch()
        while not self._released and _exists(self.directory):
            rivals = self._rivals()
            watch.update(rivals)
            self.awaited = next((rival for rival in rivals if not watch.is_alive(rival)), None)
            for rival in rivals:
                if watch.is_alive(rival) and watch.watched_s(rival) >= self._patience_s(rival):
                    return f"{rival} owns the checkpoint directory {self.directory}"
            # Evict only when the whole job is gone: a live job would stop on finding an eviction notice.
            if all(map(watch.is_over, rivals)):
                for rival in rivals:
                    self._evict(rival)
                self._create()
                if all(rival.liveness is Liveness.DEAD for rival in self._rivals()):
                    self._written_at = time.monotonic() - REFRESH_S
                    self._remove_leftovers()
                    break
                self._withdraw()
            time.sleep(random.uniform(0.05, 0.25))
        return ""

    def _rivals(self) -> list[FoundClaim]:
        names = (name for name in _claim_names(self.directory) if not name.startswith(self._prefix))
        return [claim for name in names if (claim := _read_claim(self.directory / name))]

    def _patience_s(self, rival: FoundClaim) -> float:
        record = rival.record
        if record is None:
            return PATIENCE_S
        if record.job.series and record.job.series == self._record.job.series:
            return SERIES_S
        is_exiting = record.has_visible_processes and not is_alive(record.agent)
        wins_race = abs(record.since - self._record.since) < RACE_S and self._record.job.token < record.job.token
        return RACE_S if is_exiting or wins_race else PATIENCE_S

    def _evict(self, rival: FoundClaim) -> None:
        if rival.liveness is Liveness.DEAD:
            storage(rival.path).remove()
            return
        _write(_notice_of(rival.path), self._record)
        rival.path.unlink(missing_ok=True)

    def _create(self) -> None:
        _write(self._path, self._record)
        if isinstance(self._path, ObjectPath):
            return
        # Read-only, because a file that is open for writing would prevent a read-only remount.
        self._descriptor = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        with suppress(OSError):  # the lock only saves other containers on this machine from waiting for the expiry
            fcntl.fcntl(self._descriptor, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, 0, 0, 0))
            with open(self._path, "rb") as file:
                if _is_locked(file.fileno()):
                    device = os.fstat(self._descriptor).st_dev
                    _write(self._path, msgspec.structs.replace(self._record, locked_device=device))

    def _withdraw(self) -> None:
        self._close()  # first, because NFS renames a file that is deleted while it is open
        storage(self._path).remove()

    def _close(self) -> None:
        descriptor, self._descriptor, self._written_at = self._descriptor, -1, None
        if descriptor >= 0:
            with suppress(OSError):
                os.close(descriptor)

    def _remove_leftovers(self) -> None:
        """Remove old eviction notices, and the claims of this job's earlier attempts."""
        for name in storage(self.directory).names():
            is_notice = name.startswith(CLAIM) and name.endswith(EVICTED)
            if not (is_notice or name.startswith(self._prefix)) or name == self._path.name:
                continue
            found = _read_claim(self.directory / name)
            if found is None:
                continue
            is_dead = not is_notice and found.liveness is Liveness.DEAD
            if is_dead or found.age_s >= (NOTICE_KEPT_S if is_notice else EXPIRY_S):
                storage(found.path).remove()  # a live holder whose clock is behind creates its claim again


def live_owner(directory: Location) -> str:
    """Describe the running job that owns `directory`, or return an empty string if there is none.

    Changes nothing. Takes up to EXPIRY_S if a job on another host has left a claim.
    """
    watch = ClaimWatch()
    while _exists(directory):
        claims = [claim for name in _claim_names(directory) if (claim := _read_claim(directory / name))]
        watch.update(claims)
        if alive := next(filter(watch.is_alive, claims), None):
            return str(alive)
        if all(map(watch.is_over, claims)):
            break
        time.sleep(REFRESH_S / 10)
    return ""


def _claim_names(directory: Location) -> list[str]:
    return [name for name in storage(directory).names() if name.startswith(CLAIM) and not name.endswith(EVICTED)]


def _exists(directory: Location) -> bool:
    return isinstance(directory, ObjectPath) or directory.is_dir()


def _notice_of(claim: Location) -> Location:
    return claim.with_name(claim.name + EVICTED)


def _write(path: Location, record: ClaimRecord) -> None:
    """Write a claim file in place, which keeps its lock. On a full disk it stays empty, and is still a valid claim."""
    if isinstance(path, ObjectPath):
        path.write(msgspec.json.encode(record) + b"\n")
        return
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
    try:
        descriptor = os.open(path, flags, 0o644)
    except FileNotFoundError:  # another host has removed the file; O_EXCL bypasses the cached lookup
        descriptor = os.open(path, flags | os.O_EXCL, 0o644)
    try:
        with open(descriptor, "wb") as file:
            file.write(msgspec.json.encode(record) + b"\n")
    except OSError as error:
        if error.errno not in FULL:
            raise


def _read_claim(path: Location) -> FoundClaim | None:
    """Read a claim file. Return None if it does not exist."""
    try:
        if isinstance(path, ObjectPath):
            refreshed, record = path.stat().modified, _decode(path.read_bytes())
            return FoundClaim(path, record, refreshed, _liveness(record, -1, -1))
        try:
            # Opening the file makes NFS revalidate its cached modification time.
            with open(path, "rb") as file:
                record, status = _decode(file.read(_SIZE_LIMIT)), os.fstat(file.fileno())
                return FoundClaim(path, record, status.st_mtime, _liveness(record, file.fileno(), status.st_dev))
        except PermissionError:
            return FoundClaim(path, None, path.stat().st_mtime, Liveness.UNKNOWN)
    except OSError as error:
        if error.errno in _MISSING:
            return None
        raise


def _decode(content: bytes) -> ClaimRecord | None:
    try:
        record = msgspec.json.decode(content, type=ClaimRecord)
    except msgspec.MsgspecError:
        return None
    return record if record.version == VERSION else None


def _liveness(record: ClaimRecord | None, descriptor: int, device: int) -> Liveness:
    if record is None or record.agent.boot != boot_id():
        return Liveness.UNKNOWN
    if record.has_visible_processes:
        if is_alive(record.daemon):
            return Liveness.ALIVE
        return Liveness.UNKNOWN if is_alive(record.agent) else Liveness.DEAD  # an agent restarts its daemon
    if record.locked_device == device:
        with suppress(OSError):
            return Liveness.ALIVE if _is_locked(descriptor) else Liveness.UNLOCKED
    return Liveness.UNKNOWN


def _is_locked(descriptor: int) -> bool:
    answer = fcntl.fcntl(descriptor, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    return _FLOCK.unpack(answer)[0] != fcntl.F_UNLCK


def _pid_namespace() -> str:
    try:
        return os.readlink("/proc/self/ns/pid")
    except OSError:
        return ""
