"""Diagnoses silent data corruption: each rejected result is a case, which follows this transition table.

| state of the case     | observation                                               | diagnosis          |
|-----------------------|-----------------------------------------------------------|--------------------|
| new                   | accepted when the step ran again in place                 | transient          |
| new                   | rejected again, but harmless                              | inconclusive       |
| new                   | rejected again                                            | needs other device |
| needs other device    | accepted after the checkpoint before it was quarantined   | correct            |
| needs other device    | rejected twice on the same device, in a later round       | needs other device |
| needs other device    | the same, but training continues with it this time        | inconclusive       |
| needs other device    | accepted on the same device, in a later round             | transient          |
| needs other device    | accepted on another device                                | persistent         |
| needs other device    | rejected twice on another device, with the same value     | correct            |
| needs other device    | rejected twice on another device, with other values       | inconclusive       |
| needs other device    | not reproducible there either, and harmless               | inconclusive       |
| training continued    | rejected twice, and not harmless                          | needs other device |
| closed                | anything                                                  | unchanged          |

Training continues after a transient or harmless result, so a later rejection at the same step is a new result.
A harmless result counts as accepted. However, a step outcome that differs on every device shows that the training is
not deterministic, so no device is declared faulty.
"""

from collections import Counter
from enum import Enum

import msgspec
from msgspec.structs import replace

from ....protocol.reports.checked_step import OUTCOME, Rejection
from .roster import SlotRecord

CASES_KEPT = 256
"""How many of the most recent cases are passed to the next attempt."""


class Diagnosis(str, Enum):
    """The diagnosis of a rejected result. The values appear in the log."""

    NEEDS_OTHER_DEVICE = "needs another device"
    """Not diagnosed yet: the result recurs on the device that first computed it."""
    TRANSIENT = "transient"
    """The result did not recur."""
    PERSISTENT = "persistent"
    """One device, or the contents of its memory, causes the result."""
    CORRECT = "correct"
    """Every device computes the result, so the data, the program or the checkpoint causes it."""
    INCONCLUSIVE = "inconclusive"


class CaseKey(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Identifies one result of a step, such as a loss, that is checked for silent data corruption.

    function: the index of the resilient function, from 0.
    """

    function: int
    step: int
    check: str
    rank: int
    world_size: int
    """Part of the key, because a rank gets other data at another world size."""


class Case(msgspec.Struct, frozen=True, omit_defaults=True):
    """A rejected result and its diagnosis.

    slot, device: where the result was first rejected.
    value, again: as in `Rejection`.
    rounds: the number of rounds that could not accept it.
    inherited: whether an earlier attempt opened the case.
    from_other_checkpoint: whether the checkpoint that the last round resumed from was quarantined because of it.
    from_other_job: whether it was found beside the checkpoints. The job that opened it may have trained something else.
    """

    diagnosis: Diagnosis = msgspec.field(name="verdict")
    slot: str
    device: str
    value: str
    again: str
    rounds: int = 0
    inherited: bool = False
    from_other_checkpoint: bool = False
    from_other_job: bool = False

    @property
    def is_open(self) -> bool:
        return self.diagnosis is Diagnosis.NEEDS_OTHER_DEVICE

    @property
    def comes_again(self) -> bool:
        """Whether the result is expected to be rejected whenever its step runs."""
        lasts = self.diagnosis in (Diagnosis.CORRECT, Diagnosis.INCONCLUSIVE) and self.rounds > 0
        return self.is_open or (lasts and not self.from_other_checkpoint)

    @property
    def went_on(self) -> bool:
        """Whether training went on past the rejected result: it ended no round, or the same device later passed it."""
        return self.diagnosis is Diagnosis.TRANSIENT or (self.diagnosis is Diagnosis.INCONCLUSIVE and not self.rounds)

    def is_known_of(self, device: str) -> bool:
        """Whether `device` has been diagnosed as computing this result incorrectly."""
        return self.diagnosis is Diagnosis.PERSISTENT and device == self.device


Cases = tuple[tuple[CaseKey, Case], ...]
"""Cases in the form in which later attempts and jobs inherit them."""


def begin(slot: str, device: str, found: Rejection) -> Case:
    """Return a new case (investigation) for a step's result that is rejected for the first time."""
    diagnosis = Diagnosis.NEEDS_OTHER_DEVICE
    if not found.again:
        diagnosis = Diagnosis.TRANSIENT
    elif found.harmless:
        diagnosis = Diagnosis.INCONCLUSIVE
    return Case(diagnosis, slot, device, found.value, found.again, int(diagnosis is Diagnosis.NEEDS_OTHER_DEVICE))


def follow(case: Case, slot: str, device: str, found: Rejection | None) -> Case:
    """Return `case` updated after a later round recomputed its rejected result. `found` is None if it now passed."""
    rejected = found if found is not None and found.needs_rerun_elsewhere else None
    if case.went_on and rejected is not None:
        return replace(begin(slot, device, rejected), rounds=case.rounds + 1)
    if case.is_known_of(device):
        return replace(case, slot=slot)  # the device now belongs to another agent or attempt
    if not case.is_open:
        return case
    # A training that is not deterministic gives no evidence against the first device.
    if found is not None and found.check == OUTCOME and found.harmless:
        return replace(case, diagnosis=Diagnosis.INCONCLUSIVE)
    elsewhere = device != case.device
    if rejected is None:
        if case.from_other_checkpoint:  # the checkpoint was the cause, whichever device has passed the step now
            diagnosis = Diagnosis.CORRECT
        elif elsewhere:
            diagnosis = Diagnosis.PERSISTENT
        else:
            diagnosis = Diagnosis.TRANSIENT
        return replace(case, diagnosis=diagnosis)
    diagnosis = Diagnosis.INCONCLUSIVE if rejected.let_pass else case.diagnosis
    if elsewhere:
        values = {case.value, case.again, rejected.value, rejected.again}
        diagnosis = Diagnosis.CORRECT if len(values) == 1 else Diagnosis.INCONCLUSIVE
    return replace(case, diagnosis=diagnosis, rounds=case.rounds + 1, from_other_checkpoint=False)


Device = tuple[str, str]
"""A slot and the name of its device. The name alone would not do, because ranks on CPUs may share their cores."""


class RejectedStep(msgspec.Struct):
    """The ranks' reports on one step; see `policies/moves/unreliable_devices.py`."""

    by_check: dict[str, dict[SlotRecord, str]] = {}
    """For each check, the slots on which it has failed, with their devices."""
    uncorrected: set[SlotRecord] = set()
    """The slots whose rerun was rejected too."""
    origin: str | None = None
    """The check that shows where a NaN has begun in a pipeline."""
    is_stage_unknown: bool = False


class RejectionCounts(msgspec.Struct):
    """The number of this attempt's steps in which each device has had a rejected result."""

    rejected: Counter[Device] = msgspec.field(default_factory=Counter[Device])
    corrected: Counter[Device] = msgspec.field(default_factory=Counter[Device])
    """Those that a rerun has corrected, and that some other ranks did not have."""
    of_unknown_stage: int = 0
    """The steps that count for no device, because any stage of a pipeline may be the cause."""
    uncounted: dict[tuple[int, int], RejectedStep] = {}
    """The steps whose reports are still being collected, by round and step."""
    last_counted: tuple[int, int] | None = None
    uncorrected: dict[tuple[int, int], list[Device]] = {}
    """For the latest function and step whose rerun was rejected too, the devices for which it has counted."""


class Diagnoses:
    """The cases (rejected results and their diagnoses) of a job, and of its earlier attempts."""

    def __init__(self) -> None:
        self.cases: dict[CaseKey, Case] = {}
        self.counts = RejectionCounts()
        self.steps_tried: dict[CaseKey, list[int]] = {}
        """For each case, the steps of the older checkpoints that the job has gone back to."""
        self.left_out: dict[SlotRecord, set[str]] = {}
        """Slots that a hot spare has replaced, so that a step is rerun on another device.

        Each has the names of the slots whose cases keep it out: the suspects on its node that have left with it.
        """
        self.uncleared: dict[int, SlotRecord] = {}
        """The ranks that may have caused the latest result that has ended a round, with their slots at that time."""
        self.uncleared_step: tuple[int, int] | None = None
        """The function and the step of that result."""
        self.awaited_directories: set[str] = set()
        """The checkpoint directories whose stored cases are being read."""
        self.read_directories: set[str] = set()

    def inherit(self, cases: Cases) -> None:
        """Take over the rejected results of earlier attempts. This attempt may resume from any checkpoint again."""
        for key, case in cases:
            self.cases.setdefault(key, replace(case, inherited=True, from_other_checkpoint=False))

    def for_next_attempt(self) -> Cases:
        return tuple(self.cases.items())[-CASES_KEPT:]

    def doubted(self, function: int, world_size: int) -> dict[tuple[int, int], tuple[str, ...]]:
        """Return the names of the checks that are still under investigation, by step and rank.

        A step and rank whose cases are all closed is listed without names if its result will be rejected again.
        """
        found: dict[tuple[int, int], tuple[str, ...]] = {}
        for key, case in self.cases.items():
            if case.comes_again and (key.function, key.world_size) == (function, world_size):
                known = found.get((key.step, key.rank), ())
                found[key.step, key.rank] = (*known, key.check) if case.is_open else known
        return found
