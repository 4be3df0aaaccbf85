"""The run directory: the files of a job that its processes share.

All nodes see it, and it belongs to one user. The keys in it open every connection of the job, so a directory that
others may write to is refused.

A job that is started again has several *attempts*, counted from 1. A controller that ends an attempt writes its
verdict; the next one then moves the files into `attempt-N/`. A journal without a verdict is left by a controller that
crashed, and the next controller continues from it.
"""

import contextlib
import os
import re
import stat
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from ...protocol.exit_codes import ExitCode
from ...protocol.host.files import remove_file, rename_durably, sync_folder, write_atomic
from ...protocol.host.folder_trial import TRIAL, TRIAL_S, try_folder, within
from ...protocol.run_files.verdict import JobEnd
from ..log.logbook import READABLE_NAME, STRUCTURED_NAME
from .journal import JournalError, read_header

_OTHERS_MAY_WRITE = stat.S_IWGRP | stat.S_IWOTH


class RunDirectoryError(Exception):
    """The run directory cannot be used. The text names it, the reason and the fix."""


class RunDirectory:
    """A run directory that this process may use; it is made if it is not there. Raises RunDirectoryError."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self.journal = self.path / "journal"
        self.endpoint = self.path / "endpoint.json"
        self.keys = self.path / "keys.json"
        self.lock = self.path / "lock"
        self.verdict = self.path / "verdict.json"
        self.log = self.path / READABLE_NAME
        self.log_json = self.path / STRUCTURED_NAME
        _make(self.path)
        _check_ours(self.path)
        _check_writable(self.path)

    @classmethod
    def open(cls, path: Path) -> "RunDirectory":
        """The run directory `path`. Also raises RunDirectoryError if its file system does not answer."""
        opened: list[RunDirectory] = []
        wrong: list[RunDirectoryError] = []

        def trial() -> str:
            try:
                opened.append(cls(path))
            except RunDirectoryError as error:
                wrong.append(error)
            return ""

        late = f"the run directory {path} did not respond in {TRIAL_S:g} s: check its file system, or choose another"
        if why := within(TRIAL_S, trial, late):
            raise RunDirectoryError(why)
        if wrong:
            raise wrong[0]
        return opened[0]

    @property
    def short(self) -> str:
        """Its path, as it can be written in the current folder."""
        here = Path.cwd()
        return str(self.path.relative_to(here) if self.path.is_relative_to(here) else self.path)

    def write_file(self, path: Path, content: bytes) -> None:
        """Write a file of this directory, readable for its owner only; at once, or not at all."""
        try:
            write_atomic(path, content, 0o600, alone=True)
            sync_folder(self.path)
        except OSError as error:
            raise RunDirectoryError(f"cannot write {path}: {error.strerror}") from error

    def write_verdict(self, code: int, reason: str, cause: str = "", safe_step: int = -1) -> JobEnd:
        """Write how this attempt has ended. reason: one line; cause: the whole text; safe_step: see `JobEnd`"""
        verdict = JobEnd(code, reason, cause, time.time(), safe_step)
        self.write_file(self.verdict, msgspec.json.format(msgspec.json.encode(verdict)) + b"\n")
        return verdict

    def rotate_finished(self) -> int:
        """Put a finished attempt away. Returns the number of the attempt that is to run now. Needs the lease.

        If it is interrupted, the next call goes on: files are moved into `attempt-N.moving`, the verdict last, and that
        is then renamed to `attempt-N`.
        """
        for left in self.path.glob(f"{TRIAL}*"):  # of a controller that was killed while it tried this folder
            remove_file(left)
        interrupted = self._numbers(r"attempt-(\d+)\.moving")
        free = 1 + max(self._numbers(r"attempt-(\d+)"), default=0)
        if not interrupted and not self.verdict.exists():
            return free
        number = max(interrupted) if interrupted else max(free, self.unfinished_attempt())
        moving = self.path / f"attempt-{number}.moving"
        try:
            moving.mkdir(mode=0o700, exist_ok=True)
            if self.verdict.exists():
                self._collect(moving)
            rename_durably(moving, self.path / f"attempt-{number}")
        except OSError as error:
            raise RunDirectoryError(
                f"cannot archive the finished attempt {number} of {self.path}: {error.strerror} ({error.filename})"
            ) from error
        return number + 1

    def last_attempt(self) -> Path | None:
        """The folder of the attempt that was put away last."""
        number = max(self._numbers(r"attempt-(\d+)"), default=0)
        return self.path / f"attempt-{number}" if number else None

    def _numbers(self, pattern: str) -> list[int]:
        return [int(match[1]) for name in os.listdir(self.path) if (match := re.fullmatch(pattern, name))]

    def unfinished_attempt(self) -> int:
        """The number of the attempt whose journal is here, as the journal has it; 0 if there is none."""
        try:
            return read_header(self.journal).attempt
        except JournalError:
            return 0

    def _collect(self, moving: Path) -> None:
        """Move the files of the attempt; first its endpoint, so that no agent calls a dead controller."""
        for path in (self.endpoint, self.journal, self.log, self.log_json):
            with contextlib.suppress(FileNotFoundError):
                os.rename(path, moving / path.name)
        # Its keys are of no use any more.
        self.keys.unlink(missing_ok=True)
        sync_folder(self.path)
        rename_durably(self.verdict, moving / self.verdict.name)


def _make(path: Path) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.mkdir(mode=0o700, exist_ok=True)
    except (FileExistsError, NotADirectoryError) as error:
        raise RunDirectoryError(f"cannot create the run directory {path}: {error.filename} is a file") from None
    except OSError as error:
        raise RunDirectoryError(f"cannot create the run directory {path}: {error.strerror}; choose another") from error


def _check_ours(path: Path) -> None:
    try:
        status = path.stat()
    except OSError as error:
        raise RunDirectoryError(f"cannot access the run directory {path}: {error.strerror}") from error
    if status.st_uid != os.geteuid():
        raise RunDirectoryError(
            f"the run directory {path} belongs to user {status.st_uid} and this process runs as user {os.geteuid()}; "
            "the job's keys are stored there, so you must own the directory: choose another"
        )
    if status.st_mode & _OTHERS_MAY_WRITE:
        mode = stat.S_IMODE(status.st_mode)
        raise RunDirectoryError(
            f"other users can write to the run directory {path} (mode {mode:04o}) and could replace the job's keys; "
            f"run: chmod go-w {path}"
        )


def _check_writable(path: Path) -> None:
    # Tried, since permission bits say nothing about a read-only file system, and nothing to root.
    why = try_folder(path)
    if why:
        raise RunDirectoryError(f"the run directory cannot be used: {why}; choose another")


def scheduled_attempt(environ: Callable[[str], str | None]) -> int:
    """How often Slurm has started this job; 1 if it is not Slurm's."""
    restarts = environ("SLURM_RESTART_COUNT")
    return int(restarts) + 1 if restarts and restarts.isdigit() else 1


def attempt_number(directory: RunDirectory, environ: Callable[[str], str | None]) -> int:
    """The number of the present attempt: by the run directory or by Slurm, whichever is higher.

    When Slurm starts a job again it has ended the attempt before, perhaps without a verdict. So that one gets a verdict
    here, and its journal is put away.
    """
    counted = directory.rotate_finished()
    scheduled = scheduled_attempt(environ)
    left = directory.unfinished_attempt()
    if 0 < left < scheduled:
        reason = (
            f"attempt {left} ended without an exit status: the scheduler has started attempt {scheduled} of the job"
        )
        directory.write_verdict(int(ExitCode.CONTROLLER_LOST), reason)
        counted = directory.rotate_finished()
    return max(counted, scheduled)
