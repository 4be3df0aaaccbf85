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

The storage's `ClaimFile` writes, locks and refreshes the files. All functions block on the storage.
"""

import errno
import hashlib
import os
import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ...protocol.checkpoints import JobIdentity
from ...protocol.host.jitter import jitter
from ...protocol.host.process_id import ProcessId, boot_id, is_alive, this_process
from ..storage.claim_file import MISSING
from ..storage.interface import OpenClaim
from ..storage.location import Location, storage

VERSION = 1
CLAIM = ".perdure-owner-"
EVICTED = ".evicted"

REFRESH_S = 2.0
EXPIRY_S = 20.0
"""A claim from another host expires when it has not been refreshed for this long."""
WATCH_S = 5.0
"""Minimum time to watch a claim that looks expired, because the clocks of hosts and file servers may differ."""
LOOK_S = 1.0
"""The most that one look at a claim adds to its watch. While the storage stalls, the holder cannot refresh it."""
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


class _Sighting(NamedTuple):
    """The first observation of a claim: its modification time, and the watch's time at the observation."""

    refreshed: float
    seen_at: float


class ClaimWatch:
    """Decides from repeated observations whether other jobs' claims on a checkpoint directory are alive or expired."""

    def __init__(self) -> None:
        self._first: dict[Location, _Sighting] = {}
        self._updated_at = time.monotonic()
        self._time_s = 0.0
        """How long this watch has run, without the stalls of the storage."""

    def update(self, claims: list[FoundClaim]) -> None:
        """Start watching the new claims, and forget those that have vanished."""
        now = time.monotonic()
        self._time_s += min(now - self._updated_at, LOOK_S)
        self._updated_at = now
        self._first = {
            claim.path: self._first.get(claim.path, _Sighting(claim.refreshed, self._time_s)) for claim in claims
        }

    def watched_s(self, claim: FoundClaim) -> float:
        return self._time_s - self._first[claim.path].seen_at

    def is_alive(self, claim: FoundClaim) -> bool:
        if claim.liveness is Liveness.UNKNOWN:
            return claim.refreshed != self._first[claim.path].refreshed
        return claim.liveness is Liveness.ALIVE

    def is_over(self, claim: FoundClaim) -> bool:
        """Whether the claim's holder is dead, or the claim has expired. A claim may be neither alive nor over yet."""
        if self.is_alive(claim):
            return False
        if claim.liveness is not Liveness.UNKNOWN or claim.age_s >= ANCIENT_S:
            return True
        watched_s = self.watched_s(claim)
        return watched_s >= WATCH_S and max(watched_s, claim.age_s) >= EXPIRY_S


class DirectoryClaim:
    """One checkpoint daemon's claim on a directory. Thread-safe.

    Attributes:
        is_wanted: The claim must be refreshed periodically. `hold` sets this.
        awaited: The claim of another job that `hold` is watching, if any.
    """

    def __init__(self, directory: Location, job: JobIdentity, agent: ProcessId, *, tidies: bool = False) -> None:
        """tidies: remove leftovers after claiming. That reads the claims of all nodes, so only a few daemons do it."""
        self.directory = directory
        self._tidies = tidies
        self.is_wanted = False
        self.awaited: FoundClaim | None = None
        self._record = ClaimRecord(
            version=VERSION,
            job=job,
            host=socket.gethostname(),
            since=time.time(),
            agent=agent,
            daemon=this_process(),
            pid_namespace=_pid_namespace(),
            uid=os.geteuid(),
        )
        self._prefix = f"{CLAIM}{job.token}-"
        # Named after the agent, so that a restarted daemon finds the claim or the eviction notice of its predecessor.
        agent_digest = hashlib.blake2b(msgspec.json.encode(agent), digest_size=6).hexdigest()
        self._path = directory / (self._prefix + agent_digest)
        self._file = storage(self._path).claim_file()
        self._conflict: str | None = None
        """The message that names the job that owns the directory instead, once there is one."""
        self._released = False
        self._mutex = threading.Lock()

    @property
    def release_s(self) -> float:
        """How long an exiting daemon waits for `release`."""
        return self._file.release_s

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
            if self._conflict is None and not self._refresh():
                self._file.close()
                self._conflict = self._eviction()
                if self._conflict is None:
                    self._conflict = self._acquire()
            if self._conflict is not None:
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
        """Update the modification time of this daemon's claim file. Return False if it holds none."""
        return self._file.refresh(_encode(self._record), REFRESH_S / 2, is_evicted=lambda: self._eviction() is not None)

    def _eviction(self) -> str | None:
        """Return a message that names the job that has evicted this daemon's claim, or else None."""
        notice = _read_claim(_notice_of(self._path))
        if notice is None:
            return None
        return f"{notice} took over {self.directory} while this job was suspended or could not reach it"

    def _acquire(self) -> str | None:
        """Claim the checkpoint directory. Return a message that names the job that owns it instead, or else None."""
        watch = ClaimWatch()
        while not self._released and storage(self.directory).can_list():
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
                if self._try_to_claim():
                    break
            time.sleep(jitter(0.05, 0.25))
        return None

    def _try_to_claim(self) -> bool:
        """Create this daemon's claim. Withdraw it and return False if another job has created one too."""
        self._create()
        try:
            rivals = self._rivals()
        except OSError:
            self._withdraw()  # otherwise the next `hold` would refresh a claim that was never compared with others
            raise
        if any(rival.liveness is not Liveness.DEAD for rival in rivals):
            self._withdraw()
            return False
        self._file.confirm()
        if self._tidies:
            self._remove_leftovers()
        return True

    def _rivals(self) -> list[FoundClaim]:
        """Return the claims of other jobs."""
        names = [name for name in _claim_names(self.directory) if not name.startswith(self._prefix)]
        return _read_claims(self.directory, names)

    def _patience_s(self, rival: FoundClaim) -> float:
        """Return how long a live claim of another job must persist before this job is refused."""
        ours = self._record
        theirs = rival.record
        if theirs is None:
            return PATIENCE_S
        if theirs.job.series and theirs.job.series == ours.job.series:
            return SERIES_S
        is_exiting = theirs.has_visible_processes and not is_alive(theirs.agent)
        wins_race = abs(theirs.since - ours.since) < RACE_S and ours.job.token < theirs.job.token
        if is_exiting or wins_race:
            return RACE_S
        return PATIENCE_S

    def _evict(self, rival: FoundClaim) -> None:
        if rival.liveness is Liveness.DEAD:
            storage(rival.path).remove()
            return
        storage(_notice_of(rival.path)).claim_file().write(_encode(self._record))
        rival.path.unlink(missing_ok=True)

    def _create(self) -> None:
        def content_if_locked(device: int) -> bytes:
            return _encode(replace(self._record, locked_device=device))

        self._file.create(_encode(self._record), content_if_locked)

    def _withdraw(self) -> None:
        self._file.close()  # first, because NFS renames a file that is deleted while it is open
        storage(self._path).remove()

    def _remove_leftovers(self) -> None:
        """Remove old eviction notices, and the claims of this job's earlier attempts."""
        for name in storage(self.directory).names():
            if name != self._path.name and self._is_leftover(name):
                storage(self.directory / name).remove()

    def _is_leftover(self, name: str) -> bool:
        is_notice = name.startswith(CLAIM) and name.endswith(EVICTED)
        if not is_notice and not name.startswith(self._prefix):
            return False
        found = _read_claim(self.directory / name)
        if found is None:
            return False
        if is_notice:
            return found.age_s >= NOTICE_KEPT_S
        # A live holder whose clock is behind creates its claim again.
        return found.liveness is Liveness.DEAD or found.age_s >= EXPIRY_S


def live_owner(directory: Location) -> str | None:
    """Describe the running job that owns `directory`, or return None if there is none.

    Changes nothing. Takes up to EXPIRY_S if a job on another host has left a claim.
    """
    watch = ClaimWatch()
    while storage(directory).can_list():
        claims = _read_claims(directory, _claim_names(directory))
        watch.update(claims)
        for claim in claims:
            if watch.is_alive(claim):
                return str(claim)
        if all(map(watch.is_over, claims)):
            break
        time.sleep(REFRESH_S / 10)
    return None


def may_be_claimed(directory: Path) -> bool:
    """Whether a running job may own a directory in this machine's memory. Unlike `live_owner`, it never waits."""
    for claim in _read_claims(directory, _claim_names(directory)):
        if claim.liveness is Liveness.ALIVE:
            return True
        if claim.liveness is Liveness.UNKNOWN and claim.age_s < EXPIRY_S:
            return True
    return False


# ---- the files ------------------------------------------------------------------------------------------------


def _claim_names(directory: Location) -> list[str]:
    return [name for name in storage(directory).names() if name.startswith(CLAIM) and not name.endswith(EVICTED)]


def _notice_of(claim: Location) -> Location:
    return claim.with_name(claim.name + EVICTED)


def _read_claims(directory: Location, names: list[str]) -> list[FoundClaim]:
    """Read the claim files with these names, except those that have vanished."""
    claims = [_read_claim(directory / name) for name in names]
    return [claim for claim in claims if claim is not None]


def _read_claim(path: Location) -> FoundClaim | None:
    """Read a claim file. Return None if it does not exist."""
    try:
        try:
            with storage(path).claim_file().open() as file:
                record = _decode(file.content)
                return FoundClaim(path, record, file.refreshed, _liveness(record, file))
        except PermissionError:
            return FoundClaim(path, None, storage(path).stat().modified, Liveness.UNKNOWN)
    except OSError as error:
        if error.errno in MISSING:
            return None
        raise


def _encode(record: ClaimRecord) -> bytes:
    return msgspec.json.encode(record) + b"\n"


def _decode(content: bytes) -> ClaimRecord | None:
    try:
        record = msgspec.json.decode(content, type=ClaimRecord)
    except msgspec.MsgspecError:
        return None
    if record.version != VERSION:
        return None
    return record


def _liveness(record: ClaimRecord | None, file: OpenClaim) -> Liveness:
    if record is None or record.agent.boot != boot_id():
        return Liveness.UNKNOWN
    if record.has_visible_processes:
        if is_alive(record.daemon):
            return Liveness.ALIVE
        if is_alive(record.agent):
            return Liveness.UNKNOWN  # an agent restarts its daemon
        return Liveness.DEAD
    if file.device is not None and record.locked_device == file.device:
        with suppress(OSError):
            return Liveness.ALIVE if file.is_locked() else Liveness.UNLOCKED
    return Liveness.UNKNOWN


def _pid_namespace() -> str:
    try:
        return os.readlink("/proc/self/ns/pid")
    except OSError:
        return ""
