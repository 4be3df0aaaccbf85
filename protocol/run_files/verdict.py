"""How an attempt of a job ended: `verdict.json` in the run directory.

Written once, whole, by the controller that ends the job. Agents that could not be told look for it there.
"""

from pathlib import Path

import msgspec


class JobEnd(msgspec.Struct, frozen=True):
    """How an attempt ended.

    ended: wall time, for people.
    safe_step: the last step that is published, from which the next attempt resumes; -1 if there is none.
    """

    code: int
    reason: str
    cause: str
    ended: float
    safe_step: int = -1

    @staticmethod
    def read(path: Path) -> "JobEnd | None":
        """The verdict; None if there is none. Raises OSError, and msgspec.MsgspecError if it is none of ours."""
        try:
            return msgspec.json.decode(path.read_bytes(), type=JobEnd)
        except FileNotFoundError:
            return None
