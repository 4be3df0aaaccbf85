"""A file system that a test can freeze."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

FREEZE, THAW = 0xC0045877, 0xC0045878
"""FIFREEZE and FITHAW of <linux/fs.h>."""


@contextmanager
def freezable(place: Path) -> Iterator[int]:
    """Mount a file system on `place`, and yield its descriptor for FREEZE and THAW."""
    if os.geteuid() != 0:
        pytest.skip("a file system that can be frozen needs root")
    disk = place.with_suffix(".disk")
    with open(disk, "wb") as file:
        file.truncate(32 << 20)
    place.mkdir()
    made = subprocess.run(["mkfs.ext4", "-q", disk], capture_output=True, timeout=300)
    if made.returncode or subprocess.run(["mount", "-o", "loop", disk, place], timeout=300).returncode:
        pytest.skip("no loop device can be mounted here")
    folder = os.open(place, os.O_RDONLY)
    try:
        yield folder
    finally:
        os.close(folder)
        subprocess.run(["umount", "-l", place], check=True, timeout=300)
