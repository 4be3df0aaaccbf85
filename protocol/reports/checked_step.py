"""A rank's report on a step whose results were rejected, or had been rejected earlier."""

from enum import StrEnum

import msgspec

REJECTED, PEER_REJECTED = "ResultRejected", "PeerResultRejected"
"""The exception names raised by a rank that rejects a result, and by the other ranks of its round."""

OUTCOME = "outcome"
"""The name of the check that an otherwise valid step is bitwise identical when it is rerun."""

ORIGIN = "pipeline"
"""The name of the check, made in a rerun, that a NaN does not begin in this rank's pipeline stage."""


class StageRole(StrEnum):
    """Whether a rank's pipeline stage is suspected of a step's rejected results."""

    SUSPECT = "suspect"
    """It is, or the job has no pipeline."""
    BYSTANDER = "bystander"
    """Another stage is."""
    PEER = "peer"
    """A NaN begins on other ranks of this stage. One of this rank's experts may have sent it to them."""
    UNKNOWN = "unknown"
    """Training continues, and any stage may have caused the results."""

    @property
    def defers(self) -> bool:
        """Whether other ranks are suspected first, so that this rank's results count as a consequence."""
        return self in (StageRole.BYSTANDER, StageRole.PEER)


class Rejection(msgspec.Struct, frozen=True, omit_defaults=True):
    """A loss or other result of a training step that failed its check.

    Values are stored as the exact `repr` of a float, so that NaNs compare equal.

    check: The name of the check, such as `loss`, with the call number if a step makes it several times.
    why: The reason for the rejection, for the log.
    value: The result of the first run; empty if that was accepted.
    again: The result of the rerun on the same device, with the same inputs, RNG state and buffers; empty if that was
        accepted.
    harmless: Training continues despite the rejection.
    let_pass: A round was already restarted for this result so that another device could compute it, and training now
        continues.
    is_origin: This rank's pipeline stage is the first whose output is not finite although its input was.
    """

    check: str
    why: str
    value: str
    again: str
    harmless: bool = False
    let_pass: bool = False
    is_origin: bool = False

    @property
    def needs_rerun_elsewhere(self) -> bool:
        """Whether the step must be rerun on another device, because the error matters and is not transient."""
        return bool(self.again) and not self.harmless

    @property
    def ends_round(self) -> bool:
        """Whether this rejected result ends the round, so that another device can rerun the step."""
        return self.needs_rerun_elsewhere and not self.let_pass


class CheckedStep(msgspec.Struct, frozen=True, tag="checked", omit_defaults=True):
    """The outcome of checking the results, such as the loss, of training step `step` in `round`.

    device: The device that computed the step.
    rejected: The rejected results; all others were accepted.
    checks: The names of all checks that were made; empty if unknown. A trainer may run several loops with the same
        `step`, for example to train adversarial models.
    role: Whether the rank's pipeline stage is suspected.
    pipeline: The ranks of its pipeline, if the results end the round and have no origin. Each may be the cause.
    """

    round: int
    step: int
    device: str
    rejected: tuple[Rejection, ...] = ()
    checks: tuple[str, ...] = ()
    role: StageRole = StageRole.SUSPECT
    pipeline: tuple[int, ...] = ()
