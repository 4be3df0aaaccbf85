"""The key of a checkpoint directory, with which a job recognizes pickles written by the same user's earlier jobs.

An object of the program's own classes is unpickled only if its writer is trusted. The writer *seals* such values: the
sidecar gets a message authentication code over the checkpoint id, the rank and the values' digests. Another user with
write access to the directory cannot forge it.

Rules:
1. Each user has one key per directory, in a file that only that user can read. The first writer that needs the key
   creates it. The file moves with the directory.
2. A key file that another user owns, or could have read or written, is rejected with a message.
3. The file is created atomically, and the first writer wins. Further lines hold the keys of directories that
   checkpoints were copied from; those keys verify seals but never create them.
4. A container may map the user to another uid, such as 0. A key file under any uid's name therefore verifies seals too,
   if it passes rule 2.
5. An object store has no private files, so it never holds a key. It uses that of the user's state directory,
   `~/.local/state/perdure`. So does a volume whose fixed owner or modes expose every new file.
6. PERDURE_SIGNING_KEY takes the place of all these files for new seals, and its key is never written to one. It is
   needed if the state directory is not shared or does not last, or if the cluster changes a volume's modes later.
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
from ...protocol.host.files import sync_directory, write_atomic
from ...protocol.host.git_ignore import ignore_in_git
from ...protocol.host.ownership import is_private, private_file_status, state_directory
from ..storage.location import Location, storage
from .sidecar import Item, Sidecar

_HEAD = b"perdure key 1"
_BYTES = 32
_LIMIT = 1 << 16
_SEAL = 32
SIGNING_KEY = "PERDURE_SIGNING_KEY"
_SHORTEST_SECRET = 16


class NoKey(Exception):
    """A checkpoint directory has no usable key to authenticate pickles."""


def path_of(directory: Path) -> Path:
    return directory / f".perdure-key-{os.geteuid()}"


def is_on_open_volume(directory: Location) -> bool:
    """Whether a checkpoint directory's key file is exposed because its volume cannot keep any file private."""
    mounted = storage(directory).mounted_path()
    if mounted is None:
        return False
    try:
        if is_private(path_of(mounted).lstat()):
            return False
    except OSError:
        return False
    try:
        return not is_private(private_file_status(mounted))
    except OSError:
        # A full or read-only volume allows no trial. Its key is unusable either way, so try the other one.
        return os.path.lexists(path_of(state_directory()))


def _private_mount(directory: Location) -> Path | None:
    """Return the path of a checkpoint directory, or None if its key belongs in the state directory."""
    if is_on_open_volume(directory):
        return None
    return storage(directory).mounted_path()


def _given_keys() -> tuple[bytes, ...]:
    """Return the key that is derived from PERDURE_SIGNING_KEY, if that is set. Raises NoKey."""
    secret = os.fsencode(os.environ.get(SIGNING_KEY, "").strip())
    if not secret:
        return ()
    if len(secret) < _SHORTEST_SECRET:
        raise NoKey(f"{SIGNING_KEY} has fewer than {_SHORTEST_SECRET} characters; use `openssl rand -hex 32`")
    return (hashlib.blake2b(secret, digest_size=_BYTES, person=b"perdure signing").digest(),)


def _key_directory(directory: Location) -> Path:
    """Return the directory for the key file of `directory`, which exists if that is an object store. Raises NoKey."""
    key_dir = _private_mount(directory)
    if key_dir is not None:
        return key_dir
    try:
        key_dir = state_directory()
        key_dir.mkdir(0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise NoKey(f"{SIGNING_KEY} is not set, and {state_directory()} cannot be created: {error.strerror}") from error
    return key_dir


def read_keys(directory: Location) -> tuple[bytes, ...]:
    """Return the keys that authenticate a checkpoint directory's pickles, first the one that seals. Raises NoKey."""
    given = _given_keys()
    try:
        return (*given, *_stored_keys(_private_mount(directory) or state_directory()))
    except NoKey as error:
        if given:
            return given
        raise NoKey(f"{SIGNING_KEY} is not set, and {error}") from None


def _stored_keys(key_dir: Path) -> tuple[bytes, ...]:
    own = path_of(key_dir)
    others: list[bytes] = []
    with suppress(OSError):
        for path in sorted(set(key_dir.glob(".perdure-key-[0-9]*")) - {own}):
            with suppress(NoKey):
                others += _read_file(path)
    if others and not os.path.lexists(own):
        return tuple(others)
    return (*_read_file(own), *others)


def _read_file(path: Path) -> tuple[bytes, ...]:
    try:
        # Do not block on a FIFO or follow a symbolic link.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError as error:
        raise NoKey(f"{path} does not exist") from error
    except OSError as error:
        raise NoKey(f"{path} cannot be read: {error.strerror}") from error
    try:
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode):
            raise NoKey(f"{path} is not a regular file")
        if found.st_uid != os.geteuid():
            raise NoKey(f"{path} belongs to user {found.st_uid}, and this is user {os.geteuid()}")
        if found.st_mode & 0o077:
            problem = f"{path} has the mode {stat.S_IMODE(found.st_mode):o}, so other users may know the key"
            raise NoKey(f"{problem}; if you trust them, run chmod 600 on it")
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


def make_key(directory: Location) -> bytes:
    """Return the key that authenticates a checkpoint directory's pickles, creating it if necessary. Raises NoKey."""
    with suppress(NoKey):
        key = read_keys(directory)[0]
        _ignore_key(storage(directory).mounted_path())  # a script may have replaced the .gitignore since the last time
        return key
    _create_key(_key_directory(directory))
    if is_on_open_volume(directory):  # the new file has shown that, and its key is never used
        _create_key(_key_directory(directory))
    return read_keys(directory)[0]


def _create_key(key_dir: Path) -> None:
    path = path_of(key_dir)
    try:
        _write(path, [secrets.token_bytes(_BYTES)], replace=False)
    except FileExistsError:
        pass  # another process was first, or the file is unusable, which `read_keys` reports
    except OSError as error:
        raise NoKey(f"{path} cannot be created: {error.strerror}") from error
    _ignore_key(key_dir)


def _ignore_key(key_dir: Path | None) -> None:
    if key_dir is not None and os.path.lexists(path_of(key_dir)):
        ignore_in_git(key_dir, "/.perdure-key-*")


def holds_keys(directory: Location) -> bool:
    """Whether the key that seals a checkpoint directory's pickles is a file in it, which every host can read."""
    return _private_mount(directory) is not None and not os.environ.get(SIGNING_KEY, "").strip()


def add_keys(directory: Location, keys: Iterable[bytes]) -> None:
    """From now on, trust pickled values in `directory` that were authenticated with these keys. Raises NoKey, OSError.

    A directory that cannot hold keys only gets its own, so values that are copied there must be sealed again.
    """
    make_key(directory)
    key_dir = storage(directory).mounted_path()
    if key_dir is None:
        return
    known = read_keys(key_dir)
    more = [key for key in dict.fromkeys(keys) if key not in known]
    if not more:
        return
    # The file needs a key of its own, because its first line seals if PERDURE_SIGNING_KEY is not set.
    _create_key(key_dir)
    _write(path_of(key_dir), [*_stored_keys(key_dir), *more], replace=True)


def _write(path: Path, keys: list[bytes], *, replace: bool) -> None:
    data = b"\n".join([_HEAD, *(key.hex().encode() for key in keys)]) + b"\n"
    write_atomic(path, data, 0o600, replace=replace)
    sync_directory(path.parent)


def contents(save: SaveId, rank: int, world_size: int, items: Iterable[Item]) -> bytes:
    """Return the digest of a shard's identity and pickled values, which its seal (an authentication code) covers."""
    values = [(item.fqn, item.digest) for item in items if item.offsets is None]
    data = msgspec.msgpack.encode([save.step, save.attempt_id, save.round, rank, world_size, values])
    return hashlib.blake2b(data, digest_size=_SEAL).digest()


def contents_of(sidecar: Sidecar) -> bytes:
    return contents(sidecar.save, sidecar.rank, sidecar.world_size, sidecar.items)


def seal(key: bytes, about: bytes) -> bytes:
    return hashlib.blake2b(about, digest_size=_SEAL, key=key, person=b"perdure values").digest()


def is_seal(keys: Iterable[bytes], about: bytes, given: bytes) -> bool:
    return any(hmac.compare_digest(seal(key, about), given) for key in keys)
