"""Checks the run directory as a controller would use it: its owner, its locks, and how long it takes to keep a line."""

import time
from collections.abc import Iterator
from pathlib import Path

from ...controller.journal.lease import Lease, LeaseError, LeaseHeld, describe_local_locks
from ...protocol.host.files import remove_file, write_atomic
from ...protocol.host.mounts import mount_of
from .report import Diagnosis

SYNC_S = 1.0
"""How long a small file may take to be durable."""


def lock_name(folder: Path) -> Path:
    return folder / "doctor.lock"


def check_folder(folder: Path) -> Iterator[Diagnosis]:
    """folder: a run directory that can be written to"""
    if mount := mount_of(folder.resolve()):
        yield from check_mount(folder, mount.options)
    yield from check_speed(folder)


def check_mount(folder: Path, options: frozenset[str]) -> Iterator[Diagnosis]:
    if text := describe_local_locks(folder, options):
        yield Diagnosis(text)
    if "soft" in options:
        text = f"{folder} is mounted with `soft`, so what is written is lost while its server does not answer"
        yield Diagnosis(f"{text}: mount it with `hard`", is_error=False)


def check_speed(folder: Path) -> Iterator[Diagnosis]:
    trial = folder / "doctor.trial"
    begin = time.monotonic()
    try:
        write_atomic(trial, b"perdure doctor")
    finally:
        remove_file(trial)
    took = time.monotonic() - begin
    if took > SYNC_S:
        text = f"{folder} takes {took:.1f} s to keep a small file, and every fault waits for one"
        yield Diagnosis(f"{text}: choose another --run-dir, on a faster file system", is_error=False)


def check_lock(folder: Path) -> Diagnosis | None:
    """Whether this node sees that another one holds the lock."""
    try:
        Lease.acquire(lock_name(folder), "perdure doctor").release()
    except LeaseHeld:
        return None
    except LeaseError as error:
        return Diagnosis(str(error))
    text = f"locks in {folder} count on one node only, so two controllers could lead one job"
    return Diagnosis(f"{text}: mount it with locks that all nodes see, or choose another --run-dir")
