"""Checks the run directory's mount options and sync latency, which the controller depends on."""

import time
from collections.abc import Iterator
from pathlib import Path

from ...protocol.host.files import remove_file, write_atomic
from ...protocol.host.mounts import mount_of
from .report import Diagnosis

SYNC_S = 1.0
"""Warn if writing and syncing a small file takes more than this many seconds."""


def check_directory(directory: Path) -> Iterator[Diagnosis]:
    """Check the mount options and the speed of a writable run directory."""
    if mount := mount_of(directory.resolve()):
        yield from check_mount(directory, mount.options)
    yield from check_speed(directory)


def check_mount(directory: Path, options: frozenset[str]) -> Iterator[Diagnosis]:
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
