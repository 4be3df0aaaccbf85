"""Moves the run directory of a one-node job off a volume that cannot keep files private.

The whole directory moves, because write access to it is enough to run code in the job. Its new path follows from the
requested one, so a relaunch and the other commands find it without trusting any file on the volume. It is below the
user's state directory, or below the temporary directory if that is on such a volume too.

Users do not clean up in these places, so each start deletes old run directories there.
"""

import hashlib
import os
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ...protocol.host.directory_trial import within
from ...protocol.host.files import delete_tree
from ...protocol.host.ownership import is_own, is_private, others_access, private_file_status, state_directory
from ...protocol.run_files.keys import given_source

RUNS_KEPT = 100
"""How many moved run directories of ended jobs are kept."""
ABANDONED_S = 30 * 24 * 3600.0
"""A job without an exit status counts as ended if its files have not changed for this long."""
ANSWER_S = 10.0
"""How long the volume may take to respond. After that, the controller waits for it and reports its problem."""


def move_if_exposed(run_dir: Path) -> Path | None:
    """Return the private path that takes the place of `run_dir`, or None if there is no need or no such path."""
    if not within(ANSWER_S, lambda: _is_exposed(run_dir), late=False):
        return None
    for root in _roots():
        with suppress(OSError):
            root.mkdir(0o700, parents=True, exist_ok=True)
            if is_private(root.lstat()):
                moved = root / _name_of(run_dir.parent) / run_dir.name
                _delete_old_runs(root, keep=moved)
                return moved
    return None


def describe_move(run_dir: Path, moved: Path) -> str:
    return f"the volume of {run_dir} cannot keep files private, so a job of one node uses {moved} instead"


def moved_parents(*parents: Path) -> Iterator[Path]:
    """Yield the directories that hold the run directories which were moved out of `parents`."""
    for root in _roots():
        with suppress(OSError):
            if is_private(root.lstat()):  # any user can create a name in the temporary directory
                yield from filter(os.path.isdir, [root / _name_of(parent) for parent in parents])


def locate(run_dir: Path) -> Path:
    """Return the path to which `run_dir` was moved, or else `run_dir`."""
    for parent in moved_parents(run_dir.parent):
        moved = parent / run_dir.name
        if os.path.exists(moved / "journal") and not os.path.exists(run_dir / "journal"):
            return moved
    return run_dir


def _roots() -> tuple[Path, Path]:
    # TMPDIR may differ between a job and the shell that controls it.
    return state_directory() / "runs", Path(f"/tmp/perdure-runs-{os.geteuid()}")


def _name_of(parent: Path) -> str:
    return hashlib.sha256(os.fsencode(os.path.realpath(parent))).hexdigest()[:16]


def _is_exposed(run_dir: Path) -> bool:
    """Whether the volume of `run_dir` would let other users change the job's files or read its keys."""
    existing = next(filter(os.path.exists, (run_dir, *run_dir.parents)))
    try:
        status = private_file_status(existing)
    except OSError:
        return False  # the controller reports the error, or waits for its end
    access = others_access(status)
    if given_source(os.environ):  # the directory gets no keys, so others may read it
        access &= stat.S_IWGRP | stat.S_IWOTH
    return bool(access) or not is_own(status, existing)


def _delete_old_runs(root: Path, keep: Path) -> None:
    ended_at: dict[Path, float] = {}
    for run_dir in set(root.glob("*/*")) - {keep}:
        with suppress(OSError):  # another job is deleting it
            changed_at = max(path.lstat().st_mtime for path in (run_dir, *run_dir.iterdir()))
            if (run_dir / "verdict.json").exists() or time.time() - changed_at > ABANDONED_S:
                ended_at[run_dir] = changed_at
    for run_dir in sorted(ended_at, key=ended_at.__getitem__)[:-RUNS_KEPT]:
        delete_tree(run_dir)
        with suppress(OSError):  # it holds other jobs
            run_dir.parent.rmdir()
