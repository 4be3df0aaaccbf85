"""The background thread writes all bytes in order, and its errors reach the caller."""

import errno
import hashlib
import random
import threading
from pathlib import Path

import pytest

from perdure.checkpoint_io.format.write_behind import BLOCK, WriteBehind


def test_file_and_digest_get_all_pieces_in_order(tmp_path: Path) -> None:
    pieces = [random.Random(size).randbytes(size) for size in (1, BLOCK, 0, BLOCK - 1, 2, 2 * BLOCK, 7)]
    digest = hashlib.sha256()
    with open(tmp_path / "file", "wb") as file, WriteBehind(file, digest.update) as behind:
        for piece in pieces:
            behind.write(piece)
    written = hashlib.sha256((tmp_path / "file").read_bytes())
    assert written.digest() == digest.digest() == hashlib.sha256(b"".join(pieces)).digest()


def test_a_full_disk_raises_even_without_a_later_write() -> None:
    with open("/dev/full", "wb") as file, pytest.raises(OSError) as raised, WriteBehind(file) as behind:
        behind.write(bytes(BLOCK))
    assert raised.value.errno == errno.ENOSPC
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("perdure-write_")]
