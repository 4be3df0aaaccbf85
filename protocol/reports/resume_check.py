"""What a rank finds when it compares the first steps after a resume with their earlier run.

Ranks only report. One rank's batch can change another rank's loss, so only the controller can decide what a difference
means (`controller/core/policies/results/resume_checks.py`). A rank with adverse evidence saves nothing until then.
"""

from enum import IntEnum
from math import inf

import msgspec

STEPS_COMPARED = 2
"""The most steps that a rank compares. The second loss shows whether the first update was right."""

TOLERANCE = 0.03
"""The relative difference up to which kernels that are not deterministic explain another loss.

This is twice the largest difference that `benchmarks/tolerance.py` has measured.
"""
SMALLEST_LOSS = 1e-3
"""A smaller loss gets the tolerance of this one, because it may be a difference of large terms."""


def distance_of(losses: tuple[float, float | None]) -> float:
    """Return the relative difference of a recorded loss and the present one, which is None if it is not finite."""
    then, now = losses
    if now is None:
        return inf
    return abs(now - then) / max(abs(then), SMALLEST_LOSS)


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


class Evidence(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What a rank's repeated steps contribute to a proof that the resume is wrong.

    `Comparison` names the first difference, however small. The evidence ignores last bits, continues after them, and
    comes only from records of the job's present edition.

    step, count: The latest step that the rank has examined, and how many it has.
    is_final: The rank examines no further step.
    has_other_inputs: One of those steps has had another batch or other random numbers.
    is_far: The loss differs by more than any kernel explains.
    other_rate: A learning rate that differs, with the recorded one.
    recorded_steps: With adverse evidence, the latest checkpoints in `save` whose next steps the rank could compare.
    """

    step: int = -1
    count: int = 0
    is_final: bool = True
    has_other_inputs: bool = False
    is_far: bool = False
    loss: float | None = None
    recorded_loss: float | None = None
    other_rate: str = ""
    recorded_steps: tuple[int, ...] = ()

    @property
    def is_adverse(self) -> bool:
        """Whether the controller may refuse the resume because of it."""
        return bool(self.other_rate) or (self.is_far and not self.has_other_inputs)


class ResumeCheck(msgspec.Struct, frozen=True, tag="resume_check", omit_defaults=True, gc=False):
    """A rank's comparison of one step. The rank sends it before it saves that step. A rank without a record sends one.

    resumed_step: The step of the checkpoint that the rank has restored.
    step: The compared step, in the same numbering.
    count: How many steps the rank has compared in `round`, including this one.
    is_final: The rank compares no further step, because this one differs or the next has no record.
    loss, recorded_loss: The step's loss now and in its earlier run.
    detail: A few words on what differs, or on why there is no record.
    doubt: Names a change of the training state that the checkpoint could not restore.
    refusal: That change with its fix, if it may explain another loss. Otherwise empty.
    is_doubt_lasting: Equal steps do not clear the doubt, because it is unknown what the checkpoint lacks.
    unconfirmed: Why no equal loss verifies this resume, as a phrase that follows "rank N".
    has_external_loader: Megatron leaves the position in the data to the loader, so a close loss proves too little.
    has_same_batch: With such a loader, this rank has compared a batch, and has found the recorded one.
    changed_files: The files that the set-up has read with other contents than before the checkpoint.
    volatile_files: Those that it has read, and that change without an edit. No rank's change of them counts.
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
    evidence: Evidence = Evidence()
    changed_files: tuple[str, ...] = ()
    volatile_files: tuple[str, ...] = ()

    @property
    def differs_much(self) -> bool:
        """Whether the resume differs in more than the last bits of a loss."""
        if self.evidence.is_adverse:
            return True
        if self.comparison is Comparison.OTHER_LOSS and self.recorded_loss is not None:
            return distance_of((self.recorded_loss, self.loss)) > TOLERANCE
        return self.comparison.differs
