"""The exit status of a job's attempt: `verdict.json` in the run directory.

The controller that ends the job writes the file once, atomically. Agents that missed the final message read it.
"""

from pathlib import Path

import msgspec

from ..exactness import NO_EVIDENCE, Exactness, ResumeResult
from ..faults import ExpiredTimeout
from ..host.limited_reads import read_limited
from ..remarks import Remarks
from .versions import decode_versioned

RESTARTED = "_PERDURE_CONTROLLER_RESTARTED"
"""The environment variable that is not empty for a controller whose job is known to be running."""
AFTER_JOINING = "joined"
"""The value of RESTARTED if a predecessor has accepted an agent, so that an existing exit status is this attempt's."""
YIELDED = 79
"""The exit code with which a Slurm step's controller reports to its agent that another controller leads the job."""


class JobEnd(msgspec.Struct, frozen=True):
    """How one attempt of a job ended: its exit code and the reason.

    ended: The wall-clock time of the end.
    safe_step: The last committed step, from which the next attempt resumes; -1 if there is none.
    unfinished: The journal could not be continued, so the next attempt also inherits the fault and restart counts.
    agents_rejoin: The next attempt runs on the same agents, which join it with new processes.
    completes_training: No later job is expected to continue this training. None if that was not recorded.
    resumes: The number of this attempt's resumes with each result.
    exactness: What the resumes of the whole training have found, including those of earlier jobs.
    remarks: What the job's last line adds about the result, by topic.
    timeout: The timeout that `reason` reports.
    """

    code: int
    reason: str
    cause: str
    ended: float
    safe_step: int = -1
    unfinished: bool = False
    version: int = 1
    agents_rejoin: bool = False
    completes_training: bool | None = None
    resumes: dict[ResumeResult, int] = {}
    exactness: Exactness = NO_EVIDENCE
    remarks: Remarks = {}
    timeout: ExpiredTimeout | None = None

    @staticmethod
    def read(path: Path) -> "JobEnd | None":
        """Return the job's exit status, or None if `path` is missing. Raises OSError, or MsgspecError if invalid."""
        try:
            return decode_versioned(read_limited(path), JobEnd, path)
        except FileNotFoundError:
            return None
