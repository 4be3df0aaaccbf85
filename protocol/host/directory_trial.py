"""Checks that a directory is writable by writing to it, because permission bits and free space are unreliable."""

import errno
import os
import secrets
import threading
from collections.abc import Callable
from pathlib import Path

from .files import OUTAGE, TRASH, UNWRITABLE, delete_tree, remove_file, sync_directory, write_all

TRIAL = f"{TRASH}trial-"
"""Name prefix of the test files. If a check is killed, the next cleanup of the directory deletes them."""
TRIAL_BYTES = 4096
MAX_ATTEMPTS = 10
"""An attempt is repeated if a concurrent cleanup deletes its file."""
TRIAL_S = 20.0
"""Timeout for checking one directory."""

BUCKET_ADVICE = "if this is a mounted bucket, give `save` its URL instead, such as s3://BUCKET/PATH"
UNSUPPORTED = (errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM)
"""The errors of a mount that cannot rename or delete even a file, such as Mountpoint for S3."""

_running: set[threading.Thread] = set()
"""Threads that `within` is currently waiting for."""


class Problem(str):
    """The message of a check that has failed."""

    error: OSError | None = None
    """The error that the check has met; None if the storage has not answered."""


class Outage(Problem):
    """The message of a check that has no result, because the storage has failed in a way that may pass."""


def problem_of(message: str, error: OSError) -> Problem:
    """Return the message of a check that has met `error`, as an `Outage` if the error may pass by itself."""
    problem = Problem(message)
    if error.errno in OUTAGE:
        problem = Outage(message)
    problem.error = error
    return problem


def is_unwritable(message: str) -> bool:
    """Whether a check has met a full disk or a read-only mount.

    At a first start, such an error is a reason to choose another directory. In a directory that the training has used
    before, it is an outage.
    """
    return isinstance(message, Problem) and message.error is not None and message.error.errno in UNWRITABLE


def check_writable(directory: Path, *, commits: bool = True) -> str:
    """Create `directory` and test the operations that a checkpoint needs: write, sync, read back, rename and delete.

    Return an error message, or an empty string on success. Blocks if the file system hangs; use `within` for a timeout.
    With `commits`, also rename a directory that holds a file, as a commit does. Some bucket mounts rename only files.
    """
    for _ in range(MAX_ATTEMPTS):
        result = _try_once(directory, commits=commits)
        if result == "" and commits:
            result = _try_commit(directory)
        if result is not None:
            return result
    return f"cannot keep a file in {directory}: another process keeps deleting it"


def _try_once(directory: Path, *, commits: bool) -> str | None:
    """Make one attempt of `check_writable`. Return None if the file vanished, probably in another node's cleanup."""
    content = secrets.token_bytes(TRIAL_BYTES)
    first, second = (directory / f"{TRIAL}{secrets.token_hex(8)}" for _ in range(2))
    operation = f"make {directory}"
    written = False
    try:
        directory.mkdir(parents=True, exist_ok=True)
        operation = f"write into {directory}"
        with open(os.open(first, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600), "r+b", 0) as file:
            write_all(file.fileno(), content)
            os.fsync(file.fileno())
            file.seek(0)
            if file.read(TRIAL_BYTES + 1) != content:
                return f"a test file in {directory} read back differently from what was written"
        operation = f"rename in {directory}"
        written = True
        os.rename(first, second)
        sync_directory(directory)
        operation = f"delete from {directory}"
        os.unlink(second)
    except OSError as error:
        for leftover in (first, second):
            remove_file(leftover)
        if written and isinstance(error, FileNotFoundError):
            return None
        message = f"cannot {operation}: {error.strerror or error}"
        if commits and error.errno in UNSUPPORTED:
            message += f" ({BUCKET_ADVICE})"
        return problem_of(message, error)
    return ""


def _try_commit(directory: Path) -> str | None:
    """Rename a directory with a file in it. Return an error message, or None if a cleanup has deleted it."""
    first, second = (directory / f"{TRIAL}{secrets.token_hex(8)}" for _ in range(2))
    try:
        first.mkdir()
        (first / "shard").touch()
        os.rename(first, second)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ESTALE):
            return None
        what = f"cannot create and rename a directory in {directory}, which commits a checkpoint"
        return problem_of(f"{what}: {error.strerror or error} ({BUCKET_ADVICE})", error)
    finally:
        delete_tree(first)
        delete_tree(second)
    return ""


def within[T](seconds: float, trial: Callable[[], T], late: T) -> T:
    """Run `trial` in a thread and return its result. After `seconds`, abandon the thread and return `late`."""
    result: list[T] = []
    thread = threading.Thread(target=lambda: result.append(trial()), name="perdure-trial", daemon=True)
    _running.add(thread)
    thread.start()
    thread.join(seconds)
    _running.discard(thread)
    return result[0] if result else late


def let_trials_finish(seconds: float = 1.0) -> None:
    """Wait up to `seconds` for each running directory check, so that an exiting process leaves no test files behind."""
    for thread in tuple(_running):
        if thread.is_alive():
            thread.join(seconds)
