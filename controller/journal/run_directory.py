"""The run directory, which holds the files that a job's processes share.

It is visible on all nodes and belongs to one user. Its keys authenticate every connection of the job, so a directory
that other users can write to is refused (`protocol/host/ownership.py`). Whether they can read it, except for the keys,
depends on the umask.

A resubmitted job has several *attempts*, numbered from 1. The controller that ends an attempt writes its exit status to
`verdict.json`, and the next controller archives the files in `attempt-N/`. A journal without an exit status means that
the controller crashed, and the next controller continues from that journal.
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
from ...protocol.host.directory_trial import TRIAL, TRIAL_S, Problem, check_writable, within
from ...protocol.host.files import delete_tree, remove_file, rename_durably, sync_directory, write_atomic
from ...protocol.host.limited_reads import LINE_LIMIT, read_limited
from ...protocol.host.ownership import is_own, others_access
from ...protocol.host.text import shell_word
from ...protocol.run_files.step_files import EXITS, STEP_DIRECTORY
from ...protocol.run_files.verdict import JobEnd
from ...protocol.run_files.versions import HISTORY_VERSION, NewerFormat, decode_versioned, encode_readable
from ..log.logbook import READABLE_NAME, STRUCTURED_NAME
from ..log.rotation import HISTORY_NAME
from .format import FORMAT
from .journal import JournalError, read_header
from .outages import IDENTITY, RunDirectoryOutage, despite_outages

VERDICT = "verdict.json"
COUNTS = "retries.json"
JOURNALS_KEPT = 3
"""How many archived attempts keep their journal. It has megabytes, and serves only to reproduce a crash."""

_OTHERS_MAY_WRITE = stat.S_IWGRP | stat.S_IWOTH
_DIRECTORY_MODE = 0o777 & ~_OTHERS_MAY_WRITE


class RunDirectoryError(Exception):
    """The run directory cannot be used. The message gives its path, the reason and the fix."""


class RunDirectory:
    """A validated run directory, created if necessary. The constructor raises RunDirectoryError."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self.journal = self.path / "journal"
        self.endpoint = self.path / "endpoint.json"
        self.keys = self.path / "keys.json"
        self.lock = self.path / "lock"
        self.verdict = self.path / VERDICT
        self.counts = self.path / COUNTS
        self.identity = self.path / IDENTITY
        self.log = self.path / READABLE_NAME
        self.log_json = self.path / STRUCTURED_NAME
        create_run_directory(self.path)
        if not self.is_unfinished:  # a running job must get a controller even if the disk is full
            _check_writable(self.path)
        self._check_versions()

    @property
    def is_unfinished(self) -> bool:
        """Whether an attempt has begun and has no exit status. Its ranks may still be training."""
        return os.path.exists(self.journal) and not os.path.exists(self.verdict)

    def await_lookups(self) -> None:
        """Wait up to TRIAL_S for a cache that still reports another node's journal or exit status as missing."""
        deadline = time.monotonic() + TRIAL_S
        for path in (self.journal, self.verdict):
            while not path.exists() and _is_listed(path) and time.monotonic() < deadline:
                time.sleep(0.05)

    def _check_versions(self) -> None:
        """Refuse a directory that a newer perdure has used, before anything in it is replaced or archived."""
        histories = list((self.path / HISTORY_NAME).glob("*.jsonl"))
        for path in (self.endpoint, self.keys, self.lock, self.verdict, self.counts, self.identity, *histories):
            try:
                if path in histories:
                    with path.open("rb") as file:
                        decode_versioned(file.readline(LINE_LIMIT), msgspec.Raw, path, HISTORY_VERSION)
                elif path.is_file():
                    decode_versioned(read_limited(path), msgspec.Raw, path)
            except NewerFormat as error:
                raise RunDirectoryError(str(error)) from None
            except (OSError, msgspec.MsgspecError):
                pass  # the file's own reader handles this

    @classmethod
    def open(cls, path: Path, timeout_s: float | None = None, *, outage_s: float = 0.0) -> "RunDirectory":
        """Open the run directory.

        Args:
            timeout_s: How long its file system may take to respond.
            outage_s: If positive, how long to wait for the end of an outage, which includes a hang.

        Raises:
            RunDirectoryError: If the directory is unusable or its file system responds too late.
            RunDirectoryOutage: If an outage has lasted for `outage_s`.
        """

        def trial() -> RunDirectory | Exception:
            try:
                if outage_s:
                    return despite_outages(lambda: cls(path), path, outage_s)
                return cls(path)
            except (RunDirectoryError, RunDirectoryOutage) as error:
                return error

        if timeout_s is None:
            timeout_s = TRIAL_S + outage_s
        late = f"the run directory {path} did not respond in {timeout_s:g} s: check its file system, or choose another"
        late_error = RunDirectoryOutage if outage_s else RunDirectoryError
        result = within(timeout_s, trial, late_error(late))
        if isinstance(result, Exception):
            raise result
        return result

    @property
    def quoted(self) -> str:
        """The absolute path as a shell word, for a command that the user pastes in any working directory."""
        return shell_word(str(self.path.absolute()))

    def write_file(self, path: Path, content: bytes) -> None:
        """Atomically write a file in this directory. Only for a controller that is starting."""
        try:
            write_atomic(path, content, 0o644, alone=True)
            sync_directory(self.path)
        except OSError as error:
            raise RunDirectoryError(f"cannot write {path}: {error.strerror}") from error

    def write_exit_status(self, code: int, reason: str, cause: str = "", *, unfinished: bool = False) -> JobEnd:
        """Write this attempt's exit status. `reason` is one line and `cause` the full text; see `JobEnd`."""
        verdict = JobEnd(code, reason, cause, time.time(), unfinished=unfinished)
        self.write_file(self.verdict, encode_readable(verdict))
        return verdict

    def rotate_finished(self, end: JobEnd | None = None) -> int:
        """Archive a finished attempt, and return the number of the attempt to run now. The caller holds the lease.

        The next call completes an interrupted one: files are moved into `attempt-N.moving`, the exit status last, and
        that directory is then renamed to `attempt-N`.

        Args:
            end: The exit status of an attempt that has none. It goes straight into the archive, where the agents of the
                next attempt do not mistake it for theirs.
        """
        for left in self.path.glob(f"{TRIAL}*"):  # left by a controller that was killed during the write test
            remove_file(left)
        interrupted = self._numbers(r"attempt-(\d+)\.moving")
        free = 1 + max(self._numbers(r"attempt-(\d+)"), default=0)
        if not interrupted and end is None and not self.verdict.exists():
            return free
        number = max(interrupted) if interrupted else max(free, self.unfinished_attempt())
        moving = self.path / f"attempt-{number}.moving"
        try:
            moving.mkdir(mode=_DIRECTORY_MODE, exist_ok=True)
            if end is not None:
                write_atomic(moving / self.verdict.name, encode_readable(end), alone=True)
            if not self.verdict.exists() and not (moving / self.verdict.name).exists():
                delete_tree(moving)  # interrupted before `end` was written, so the attempt is still unfinished
                return free
            self._move_files(moving)
            rename_durably(moving, self.path / f"attempt-{number}")
        except OSError as error:
            raise RunDirectoryError(
                f"cannot archive the finished attempt {number} of {self.path}: {error.strerror} ({error.filename})"
            ) from error
        old = self.path / f"attempt-{number - JOURNALS_KEPT}" / self.journal.name
        with contextlib.suppress(JournalError):
            if 1 < read_header(old).format <= FORMAT:  # a journal of format 1 is part of its attempt's history
                remove_file(old)
        return number + 1

    def last_attempt(self) -> Path | None:
        """Return the directory of the most recently archived attempt, or None."""
        number = max(self._numbers(r"attempt-(\d+)"), default=0)
        return self.path / f"attempt-{number}" if number else None

    def _numbers(self, pattern: str) -> list[int]:
        return [int(match[1]) for name in os.listdir(self.path) if (match := re.fullmatch(pattern, name))]

    def unfinished_attempt(self) -> int:
        """Return the attempt number in the header of the unarchived journal, or 0 if there is none."""
        try:
            return read_header(self.journal).attempt
        except JournalError:
            return 0

    def _move_files(self, moving: Path) -> None:
        """Move the attempt's files into `moving`. The endpoint goes first, so that no agent dials a dead controller."""
        rotated = (path for log in (self.log, self.log_json) for path in self.path.glob(f"{log.name}.[0-9]*"))
        records = (self.path / HISTORY_NAME, self.path / STEP_DIRECTORY, self.log, self.log_json, *rotated)
        for path in (self.endpoint, self.journal, self.counts, *records):
            # An agent may have created the step's directory again, after an interrupted call had moved it.
            if path.name != STEP_DIRECTORY or not (moving / path.name).exists():
                with contextlib.suppress(FileNotFoundError):
                    os.rename(path, moving / path.name)
        delete_tree(moving / STEP_DIRECTORY / EXITS)  # a file for each agent
        # The attempt's keys are no longer needed.
        self.keys.unlink(missing_ok=True)
        sync_directory(self.path)
        with contextlib.suppress(FileNotFoundError):
            rename_durably(self.verdict, moving / self.verdict.name)


def _is_listed(path: Path) -> bool:
    try:
        return path.name in os.listdir(path.parent)
    except OSError:
        return False


def create_run_directory(path: Path) -> None:
    """Create the directory if needed, and check that only this user can write to it. Raises RunDirectoryError."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.mkdir(mode=_DIRECTORY_MODE, exist_ok=True)
    except (FileExistsError, NotADirectoryError) as error:
        raise RunDirectoryError(f"cannot create the run directory {path}: {error.filename} is a file") from None
    except OSError as error:
        raise RunDirectoryError(f"cannot create the run directory {path}: {error.strerror}; choose another") from error
    _check_ownership(path)


def _check_ownership(path: Path) -> None:
    try:
        status = path.stat()
    except OSError as error:
        raise RunDirectoryError(f"cannot access the run directory {path}: {error.strerror}") from error
    if not is_own(status, path):
        raise RunDirectoryError(
            f"the run directory {path} belongs to user {status.st_uid} and this process runs as user {os.geteuid()}; "
            "the job's keys are stored there, so you must own the directory: choose another"
        )
    if others_access(status) & _OTHERS_MAY_WRITE:
        mode = stat.S_IMODE(status.st_mode)
        raise RunDirectoryError(
            f"other users can write to the run directory {path} (mode {mode:04o}) and could replace the job's keys; "
            f"run: chmod go-w {path} (if its volume ignores modes, choose another with --run-dir)"
        )


def _check_writable(path: Path) -> None:
    # Try a real write, because permission bits do not apply to root and do not reveal a read-only file system.
    why = check_writable(path, commits=False)
    if not why:
        return
    cause = None
    if isinstance(why, Problem):
        cause = why.error
    raise RunDirectoryError(f"the run directory cannot be used: {why}; choose another") from cause


def scheduled_attempt(environ: Callable[[str], str | None]) -> int:
    """Return how many times Slurm has started this job, or 1 outside Slurm."""
    restarts = environ("SLURM_RESTART_COUNT")
    return int(restarts) + 1 if restarts and restarts.isdigit() else 1


def attempt_number(directory: RunDirectory, environ: Callable[[str], str | None]) -> int:
    """Return the current attempt number: the higher of the run directory's count and Slurm's.

    When Slurm requeues a job, the previous attempt may have been killed before writing its exit status. In that case,
    write one here and archive the attempt.
    """
    counted = directory.rotate_finished()
    scheduled = scheduled_attempt(environ)
    left = directory.unfinished_attempt()
    if 0 < left < scheduled:
        reason = (
            f"attempt {left} ended without an exit status: the scheduler has started attempt {scheduled} of the job"
        )
        counted = directory.rotate_finished(JobEnd(int(ExitCode.CONTROLLER_LOST), reason, "", time.time()))
    return max(counted, scheduled)
