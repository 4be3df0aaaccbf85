"""The job's edition, which identifies the files that it has taken, and the directory for what it keeps of them.

A start that no person has asked for keeps the edition. `controller/core/policies/processes/editions.py` has the rules.
The agent passes the edition to each process in its environment, so it never changes within a process.
"""

import os
from pathlib import Path
from typing import NamedTuple

EDITION = "PERDURE_EDITION"
"""The environment variable with the edition's directory. It is not set if `keep_code` is off."""
EDITIONS = "editions"
"""The directory in the run directory that has one directory for each edition."""


class Edition(NamedTuple):
    """One edition of a job.

    id: The Unix time in milliseconds at which the edition began.
    directory: Its place in the run directory, which other nodes may not share. It is deleted after the edition's end.
    """

    id: int
    directory: Path

    @staticmethod
    def in_run_directory(run_dir: Path, id: int) -> "Edition":
        return Edition(id, run_dir.absolute() / EDITIONS / str(id))

    def create_directory(self) -> Path:
        """Create the directory, which only this user can read, and return it. Raises OSError."""
        self.directory.parent.mkdir(mode=0o700, exist_ok=True)
        self.directory.mkdir(mode=0o700, exist_ok=True)
        return self.directory


def edition_of_process() -> Edition | None:
    """Return the edition of this rank, or None if every start takes the present files."""
    value = os.environ.get(EDITION)
    if not value:
        return None
    directory = Path(value)
    return Edition(int(directory.name), directory)
