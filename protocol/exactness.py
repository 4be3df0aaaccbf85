"""The result of one resume, and what all resumes of a training say about it. Both are stored as JSON."""

from enum import Enum

import msgspec
from msgspec.structs import replace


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

    def up_to(self, step: int) -> "Exactness":
        """Return the evidence that remains if the training goes back to `step`, as in a rollback."""
        if self.doubted_step is not None and self.doubted_step > step:
            return Exactness()  # a doubt is only recorded before the first inexact resume
        if self.inexact_step is not None and self.inexact_step > step:
            return replace(self, inexact_step=None)
        return self

    @property
    def warning(self) -> str:
        """The words for the job's last line; empty if there is no such evidence."""
        if self.inexact_step is not None:
            return f"the training is not exact since its resume from step {self.inexact_step}"
        if self.doubted_step is not None:
            return f"the training may not be exact since its resume from step {self.doubted_step} ({self.doubt})"
        return ""


NO_EVIDENCE = Exactness()


class SuspectLosses(msgspec.Struct, frozen=True):
    """Recorded losses that may be wrong, because a device has failed since.

    step: The last such step of the resilient function `function`.
    ranks: The ranks that had those devices. Empty if any rank's loss may be wrong.
    """

    function: int
    step: int
    ranks: tuple[int, ...] = ()
