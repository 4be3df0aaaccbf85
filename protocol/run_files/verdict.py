"""The exit status of a job's attempt: `verdict.json` in the run directory.

The controller that ends the job writes the file once, atomically. Agents that missed the final message read it.
"""

from pathlib import Path

import msgspec


class JobEnd(msgspec.Struct, frozen=True):
    """How one attempt of a job ended: its exit code and the reason.

    ended: The wall-clock time of the end.
    safe_step: The last committed step, from which the next attempt resumes; -1 if there is none.
    """

    code: int
    reason: str
    cause: str
    ended: float
    safe_step: int = -1

    @staticmethod
    def read(path: Path) -> "JobEnd | None":
        """Return the job's exit status, or None if `path` is missing. Raises OSError, or MsgspecError if invalid."""
        try:
            return msgspec.json.decode(path.read_bytes(), type=JobEnd)
        except FileNotFoundError:
            return None
