"""The file beside the checkpoints with the cases of rejected results; see `core/policies/results/stored_cases.py`.

The file exists only between a job that has exited with 16 or 17 and the job that settles its cases. Without it, a job
diagnoses the result from the beginning, so a problem with the file is only a warning.
"""

from pathlib import Path

import msgspec
import trio

from ...protocol.blocking import run_abandonable
from ...protocol.host.files import sync_directory, write_atomic
from ...protocol.host.limited_reads import read_limited
from ...protocol.host.notes import Warn
from ...protocol.run_files.versions import NewerFormat, decode_versioned, encode_readable
from ..core.state.diagnoses import Cases

NAME = "perdure_rejected_results.json"
TIMEOUT_S = 10.0


class _Content(msgspec.Struct, frozen=True):
    """The cases, with the newest last."""

    cases: Cases
    version: int = 1


class CasesFile:
    """Reads and replaces the cases in `directory`, each within TIMEOUT_S. Problems are passed to `warn`."""

    def __init__(self, directory: str, warn: Warn) -> None:
        self._path = Path(directory, NAME)
        self._warn = warn

    async def read(self) -> Cases:
        """Return the cases of earlier jobs, or an empty tuple if there is no usable file."""
        why = f"it has not answered for {TIMEOUT_S:g} s"
        with trio.move_on_after(TIMEOUT_S):
            try:
                data = await run_abandonable(lambda: read_limited(self._path))
                return decode_versioned(data, _Content, self._path).cases
            except (FileNotFoundError, NotADirectoryError, PermissionError):
                return ()  # the agents report a directory that cannot be used
            except (OSError, NewerFormat, msgspec.MsgspecError) as error:
                why = str(error)
        self._warn(f"ignoring any rejected results of earlier jobs, because {self._path} cannot be read: {why}")
        return ()

    async def replace(self, cases: Cases) -> None:
        """Store `cases`, or remove the file if there are none."""
        why = f"it has not answered for {TIMEOUT_S:g} s"
        with trio.move_on_after(TIMEOUT_S):
            try:
                await run_abandonable(self._write, cases)
                return
            except OSError as error:
                why = str(error)
        fix = "to pass this job's diagnosis on, start the next job with the same run directory"
        self._warn(f"{self._path} cannot be updated: {why}; {fix}")

    def _write(self, cases: Cases) -> None:
        if not cases:
            self._path.unlink(missing_ok=True)
            return
        self._path.parent.mkdir(exist_ok=True)  # a trainer creates it only for its first checkpoint
        write_atomic(self._path, encode_readable(_Content(cases)))
        sync_directory(self._path.parent)
