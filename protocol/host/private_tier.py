"""The directory in shared memory that a job gets for its local checkpoints if the user names none.

Its name follows from the user and from `save`, so a later job of the training finds it. That name is predictable, and
every user can create files beside it. It may also vanish at any time: with `RemoveIPC`, systemd empties a user's part
of /dev/shm when the user's last login session ends. So every write begins with `secure`.
"""

import errno
import hashlib
import os
import re
import stat
from contextlib import suppress
from pathlib import Path

SHARED_MEMORY = "/dev/shm"
_PATH = re.compile(rf"({SHARED_MEMORY}/perdure-\d+-[0-9a-f]{{16}})(/[^/]+)?(/.*)?")
"""Matches the directory, a node's subdirectory, and the rest of a path."""


def private_directory(user: int, save: str) -> str:
    """Return the directory for the training of `user` that has the durable directory `save`."""
    digest = hashlib.sha256(save.rstrip("/").encode(errors="surrogateescape")).hexdigest()[:16]
    return f"{SHARED_MEMORY}/perdure-{user}-{digest}"


def own_private_directories() -> list[Path]:
    """Return the private directories of all of this user's trainings on this machine."""
    directories: list[Path] = []
    for path in sorted(Path(SHARED_MEMORY).glob(f"perdure-{host_user()}-*")):
        with suppress(OSError):
            own_status(path)
            if is_in_private_directory(path):
                directories.append(path)
    return directories


def is_in_private_directory(path: str | Path | None) -> bool:
    return path is not None and _PATH.fullmatch(str(path)) is not None


def host_user() -> int:
    """Return this process's user ID outside of its container. With a remapped root, all users are 0 inside."""
    user = os.geteuid()
    with suppress(OSError, ValueError):
        for line in Path("/proc/self/uid_map").read_text().splitlines():
            inside, outside, count = map(int, line.split())
            if inside <= user < inside + count:
                return outside + user - inside
    return user


def secure(path: str | Path) -> None:
    """If `path` is in a private directory, create that and the node's subdirectory, for this user only.

    Raises:
        OSError: If they cannot be created, or if the name belongs to a link, a file or another user.
    """
    found = _PATH.fullmatch(str(path))
    if found is None:
        return
    directory = found[1]
    with suppress(FileExistsError):
        os.mkdir(directory, stat.S_IRWXU)
    if stat.S_IMODE(own_status(directory).st_mode) != stat.S_IRWXU:
        os.chmod(directory, stat.S_IRWXU)
    if found[2]:
        os.makedirs(directory + found[2], exist_ok=True)


def own_status(directory: str | Path) -> os.stat_result:
    """Return the status of a directory of this user without following a link. Raises OSError for anything else."""
    status = os.lstat(directory)
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
        raise OSError(errno.EACCES, "not a directory of this user", str(directory))
    return status
