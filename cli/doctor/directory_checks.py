"""Checks the run directory's mount options, locking and sync latency, which the controller depends on."""

import time
from collections.abc import Iterator
from pathlib import Path

from ...controller.journal.lease import Lease, LeaseError, LeaseHeld, describe_local_locks
from ...protocol.host.files import remove_file, write_atomic
from ...protocol.host.mounts import mount_of
from .report import Diagnosis

SYNC_S = 1.0
"""Warn if writing and syncing a small file takes more than this many seconds."""


def lock_name(directory: Path) -> Path:
    return directory / "doctor.lock"


def check_directory(directory: Path) -> Iterator[Diagnosis]:
    """Check the mount options and the speed of a writable run directory."""
    if mount := mount_of(directory.resolve()):
        yield from check_mount(directory, mount.options)
    yield from check_speed(directory)


def check_mount(directory: Path, options: frozenset[str]) -> Iterator[Diagnosis]:
    if text := describe_local_locks(directory, options):
        yield Diagnosis(text)
    if "soft" in options:
        text = f"{directory} is mounted with `soft`, so writes are lost while its server is unreachable"
        yield Diagnosis(f"{text}: mount it with `hard`", is_error=False)


def check_speed(directory: Path) -> Iterator[Diagnosis]:
    trial = directory / "doctor.trial"
    begin = time.monotonic()
    try:
        write_atomic(trial, b"perdure doctor")
    finally:
        remove_file(trial)
    took = time.monotonic() - begin
    if took > SYNC_S:
        text = f"{directory} takes {took:.1f} s to sync a small file, which delays every recovery"
        yield Diagnosis(f"{text}: choose another --run-dir, on a faster file system", is_error=False)


def check_lock(directory: Path) -> Diagnosis | None:
    """Test that file locks in `directory` work across nodes: return a problem if the first node's lock can be taken."""
    try:
        Lease.acquire(lock_name(directory), "perdure doctor").release()
    except LeaseHeld:
        return None
    except LeaseError as error:
        return Diagnosis(str(error))
    text = f"locks in {directory} are local to each node, so two controllers could run the same job"
    return Diagnosis(f"{text}: mount it with cluster-wide locking, or choose another --run-dir")
