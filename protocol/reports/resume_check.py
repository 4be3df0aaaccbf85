"""What a rank finds when it compares the first steps after a resume with their earlier run.

Ranks only report, and train on. One rank's batch can change another rank's loss, so only the controller can decide what
a difference means (`controller/core/policies/results/resume_checks.py`).
"""

from enum import IntEnum

import msgspec

STEPS_COMPARED = 2
"""The most steps that a rank compares. The second loss shows whether the first update was right."""


class Comparison(IntEnum):
    """How a repeated step compares with its record. If several apply to one step, the greatest explains the others."""

    NO_RECORD = 0
    SAME_INPUTS = 1
    """Nothing differs, but the rank has no loss to compare, as in the early stages of a pipeline."""
    SAME_LOSS = 2
    CLOSE_LOSS = 3
    """The loss is within the tolerance for kernels that are not deterministic."""
    OTHER_RATES = 4
    """Only the learning rates differ. They act after the loss, so they explain no other difference."""
    OTHER_LOSS = 5
    OTHER_RANDOM = 6
    OTHER_BATCH = 7
    DROPPED_STATE = 8
    """A `load_state_dict` has dropped saved tensors, so no comparison is needed. The detail names the objects."""
    OTHER_STATE = 9
    """The first step begins with another state than was saved, whatever its loss. The detail names that state."""

    @property
    def differs(self) -> bool:
        return self >= Comparison.OTHER_RATES


class ResumeCheck(msgspec.Struct, frozen=True, tag="resume_check", omit_defaults=True, gc=False):
    """A rank's comparison of one step. The rank sends it before it saves that step. A rank without a record sends one.

    resumed_step: The step of the checkpoint that the rank has restored.
    step: The compared step, in the same numbering.
    count: How many steps the rank has compared in `round`, including this one.
    is_final: The rank compares no further step, because this one differs or the next has no record.
    loss, recorded_loss: The step's loss now and in its earlier run.
    detail: A few words on what differs, or on why there is no record.
    doubt: Names a change of the training state that the checkpoint could not restore.
    refusal: The error, with its fix, that ends the job if the same inputs give another loss. Empty if the job goes on.
    is_doubt_lasting: Equal steps do not clear the doubt, because it is unknown what the checkpoint lacks.
    unconfirmed: Why no equal loss verifies this resume, as a phrase that follows "rank N".
    has_external_loader: Megatron leaves the position in the data to the loader, so a close loss proves too little.
    has_same_batch: With such a loader, this rank has compared a batch, and has found the recorded one.
    """

    round: int
    resumed_step: int
    comparison: Comparison = Comparison.NO_RECORD
    step: int = -1
    count: int = 0
    is_final: bool = True
    loss: float | None = None
    recorded_loss: float | None = None
    detail: str = ""
    doubt: str = ""
    refusal: str = ""
    is_doubt_lasting: bool = False
    unconfirmed: str = ""
    has_external_loader: bool = False
    has_same_batch: bool = False
