"""What a fault has cost, for the comparison with the stated risk (`controller/core/saves/risk/lost_work.py`)."""

from enum import StrEnum

import msgspec


class LossReason(StrEnum):
    """Why more work was lost than stated. The values appear in the log, and docs/recovery.md lists them."""

    NO_RESCUE = "no_rescue"
    """The fault allowed no rescue, as during the update."""
    LATE_CHECKPOINT = "late_checkpoint"
    """A checkpoint was skipped or unusually slow."""
    TOO_COSTLY = "too_costly"
    """Saving the steps would have taken longer than repeating them."""
    SECOND_FAULT = "second_fault"
    """Several ranks, writer processes or nodes failed before the job had recovered."""
    ABRUPT_END = "abrupt_end"
    """The whole job was killed, or ended before its ranks could save."""
    SUSPECT_STATE = "suspect_state"
    """The later steps may be wrong, or their checkpoint is quarantined."""
    DAMAGED_CHECKPOINT = "damaged_checkpoint"
    """A complete checkpoint is damaged."""
    FAILING_STORAGE = "failing_storage"
    """A tier refused the write."""
    MISSING_CHECKPOINT = "missing_checkpoint"
    """A complete checkpoint was deleted, or is only on other nodes."""
    UNEXPLAINED = "unexplained"
    """No other reason applies, which probably means a bug in perdure."""


class Setback(msgspec.Struct, frozen=True):
    """A round that has ended before its training. The training's record and the live status store this as JSON.

    Attributes:
        attempt_id: The latest attempt that has known of it. Only that attempt and the next one may use it.
        round: The round that has ended; NO_ROUND if it was one of an earlier attempt.
        finished_step: A lower bound of the last step that all ranks had finished.
        stated_steps: The risk for this kind of fault. None if none was stated, or if the warning has been logged.
        kept_step: The step from which the job expects to resume.
        framework_chooses: The script or its framework may load a checkpoint that the controller has not chosen.
        reason: The `LossReason` why that step is not higher. It is a string, because later releases may add values.
        detail: The same as a clause that follows "because".
    """

    attempt_id: int
    round: int
    function: int
    finished_step: int
    kept_step: int
    stated_steps: int | None = None
    is_node_lost: bool = False
    framework_chooses: bool = False
    step_s: float | None = None
    reason: str = LossReason.UNEXPLAINED.value
    detail: str = ""
