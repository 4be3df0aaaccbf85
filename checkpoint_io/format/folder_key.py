"""The key of a folder of checkpoints: by it a later job of the same user knows what earlier ones wrote there.

A value of a class of the program's own is unpickled only from who is trusted to have written it. Whoever writes such a
value *seals* it: its shard's sidecar gets a code that only the holder of the key can make, over which save and shard it
is and what values are in it. So nobody else's pickle is taken for one of ours, whoever may write into the folder.

Rules:
1. One key for each user in a folder, a file of its own that only its owner can read. It is made by the first writer
   that has something to seal. It goes where the folder goes.
2. A key that belongs to another user, or that others could have read or written, is no key; a line says so.
3. The file appears at once with all its bytes, whoever of many comes first. Its further lines are keys of other
   folders, from which saves were copied here: they are known, too, and sealed with by nobody.
"""

import hashlib
import hmac
import os
import secrets
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from ...protocol.checkpoints import SaveId
from ...protocol.host.files import sync_folder, write_atomic
from .sidecar import Item, Sidecar

_HEAD = b"perdure key 1"
_BYTES = 32
_LIMIT = 1 << 16
_SEAL = 32


class NoKey(Exception):
    """There is none that may be used. The text says why; `missing`: there simply is no file."""

    def __init__(self, why: str, *, missing: bool = False) -> None:
        super().__init__(why)
        self.missing = missing


def path_of(folder: Path) -> Path:
    return folder / f".perdure-key-{os.geteuid()}"


def read_keys(folder: Path) -> tuple[bytes, ...]:
    """The first is the folder's own. Raises NoKey, whatever is wrong."""
    path = path_of(folder)
    try:
        # Never to wait for a pipe, nor to be led elsewhere.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError as error:
        raise NoKey(f"{path} does not exist", missing=True) from error
    except OSError as error:
        raise NoKey(f"{path} cannot be read: {error.strerror}") from error
    try:
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode):
            raise NoKey(f"{path} is not a regular file")
        if found.st_uid != os.geteuid():
            raise NoKey(f"{path} belongs to user {found.st_uid}, and this is user {os.geteuid()}")
        if found.st_mode & 0o077:
            raise NoKey(
                f"{path} has the mode {stat.S_IMODE(found.st_mode):o}, so other users may know the key; remove it"
            )
        data = os.read(descriptor, _LIMIT)
    except OSError as error:
        raise NoKey(f"{path} cannot be read: {error.strerror}") from error
    finally:
        os.close(descriptor)
    return _decoded(path, data)


def _decoded(path: Path, data: bytes) -> tuple[bytes, ...]:
    head, *lines = data.splitlines() or [b""]
    try:
        keys = tuple(bytes.fromhex(line.decode("ascii")) for line in lines)
    except ValueError:
        keys = ()
    if head != _HEAD or not keys or any(len(key) != _BYTES for key in keys):
        raise NoKey(f"{path} is damaged; remove it")
    return keys


def make_key(folder: Path) -> bytes:
    """The folder's own key, made if there is none. Raises NoKey."""
    with suppress(NoKey):
        return read_keys(folder)[0]
    try:
        _write(path_of(folder), [secrets.token_bytes(_BYTES)], replace=False)
    except FileExistsError:
        pass  # another one was first, or it is unusable, which is told below
    except OSError as error:
        raise NoKey(f"{path_of(folder)} cannot be created: {error.strerror}") from error
    return read_keys(folder)[0]


def add_keys(folder: Path, keys: Iterable[bytes]) -> None:
    """What these have sealed is known in `folder` from now on. Raises NoKey, OSError."""
    make_key(folder)
    known = read_keys(folder)
    more = [key for key in dict.fromkeys(keys) if key not in known]
    if more:
        _write(path_of(folder), [*known, *more], replace=True)


def _write(path: Path, keys: list[bytes], *, replace: bool) -> None:
    data = b"\n".join([_HEAD, *(key.hex().encode() for key in keys)]) + b"\n"
    write_atomic(path, data, 0o600, replace=replace)
    sync_folder(path.parent)


def contents(save: SaveId, rank: int, world_size: int, items: Iterable[Item]) -> bytes:
    """A digest of what a seal is about: the values of a shard, and whose shard it is."""
    values = [(item.fqn, item.digest) for item in items if item.offsets is None]
    data = msgspec.msgpack.encode([save.step, save.epoch, save.round, rank, world_size, values])
    return hashlib.blake2b(data, digest_size=_SEAL).digest()


def contents_of(sidecar: Sidecar) -> bytes:
    return contents(sidecar.save, sidecar.rank, sidecar.world_size, sidecar.items)


def seal(key: bytes, about: bytes) -> bytes:
    return hashlib.blake2b(about, digest_size=_SEAL, key=key, person=b"perdure values").digest()


def is_seal(keys: Iterable[bytes], about: bytes, given: bytes) -> bool:
    return any(hmac.compare_digest(seal(key, about), given) for key in keys)
