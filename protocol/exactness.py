"""The result of one resume, and what all resumes of a training say about it. Both are stored as JSON."""

from enum import Enum

import msgspec


class ResumeResult(str, Enum):
    VERIFIED = "verified"
    UNVERIFIED = "unverified"
    NOT_EXACT = "not_exact"
    RETRIED = "retried"
    """The resume was discarded, and is repeated in new processes."""
    REFUSED = "refused"


class Exactness(msgspec.Struct, frozen=True):
    """The evidence that a training differs from an undisturbed one. Each step is that of a restored checkpoint.

    inexact_step: The first resume that was not exact.
    doubted_step: The first resume that has lost the change `doubt`, without equal steps to show that it is harmless.
    """

    inexact_step: int | None = None
    doubted_step: int | None = None
    doubt: str = ""

    @property
    def warning(self) -> str:
        """The words for the job's last line; empty if there is no such evidence."""
        if self.inexact_step is not None:
            return f"the training is not exact since its resume from step {self.inexact_step}"
        if self.doubted_step is not None:
            return f"the training may not be exact since its resume from step {self.doubted_step} ({self.doubt})"
        return ""


NO_EVIDENCE = Exactness()
