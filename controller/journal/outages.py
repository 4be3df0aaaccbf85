"""Waits for the run directory's file system while a job starts.

An outage of a shared file system may pass, so it must not end a training with the exit code of a wrong command line,
which no scheduler retries. A full or read-only file system counts as an outage if an earlier attempt has used it.
"""

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

from ...protocol.host.files import OUTAGE, UNWRITABLE

RETRY_S = 1.0
IDENTITY = "identity.json"
"""The file that a job's first controller writes, and that stays for all later attempts."""


class RunDirectoryOutage(Exception):
    """The run directory's file system has failed or hung for longer than the process could wait."""


def despite_outages[Result](operation: Callable[[], Result], path: Path, timeout_s: float) -> Result:
    """Return the result of an operation on the run directory `path`, and repeat it after each error that may pass.

    Raises:
        RunDirectoryOutage: If such errors last for `timeout_s`.
    """
    deadline = time.monotonic() + timeout_s
    is_reported = False
    while True:
        try:
            return operation()
        except Exception as error:
            outage = _outage_behind(error, path)
            if outage is None:
                raise
        problem = f"the file system of the run directory {path} has an outage ({outage.strerror})"
        if time.monotonic() >= deadline:
            raise RunDirectoryOutage(f"{problem} after {timeout_s:g} s; start the job again when that has passed")
        if not is_reported:
            is_reported = True
            print(f"perdure: {problem}; waiting up to {timeout_s:g} s for it", file=sys.stderr, flush=True)
        time.sleep(RETRY_S)


def _outage_behind(error: BaseException, run_dir: Path) -> OSError | None:
    """Return the error or its direct cause, if that is an outage."""
    passing = OUTAGE
    if os.path.exists(run_dir / IDENTITY):
        passing = OUTAGE | UNWRITABLE
    for candidate in (error, error.__cause__):
        if isinstance(candidate, OSError) and candidate.errno in passing:
            return candidate
    return None
