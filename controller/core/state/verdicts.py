"""Results that a rank has rejected: one case for each, and what is known of its cause. A table, without side effects.

| known of the case     | what comes                                                | verdict            |
|-----------------------|-----------------------------------------------------------|--------------------|
| nothing               | accepted when the step ran again in place                 | transient          |
| nothing               | rejected again, but harmless                              | inconclusive       |
| nothing               | rejected again                                            | needs other device |
| needs other device    | accepted after the checkpoint before it was set aside     | correct            |
| needs other device    | rejected twice on the same device, in a later round       | needs other device |
| needs other device    | the same, but training goes on with it this time          | inconclusive       |
| needs other device    | accepted on the same device, in a later round             | transient          |
| needs other device    | accepted on another device                                | persistent         |
| needs other device    | rejected twice on another device, with the same value     | correct            |
| needs other device    | rejected twice on another device, with other values       | inconclusive       |
| needs other device    | not the same twice there either, and harmless             | inconclusive       |
| training went on      | rejected twice, and not harmless                          | needs other device |
| closed                | whatever it is                                            | as before          |

Training goes on with a result that is transient, or harmless: what is rejected later is another one, of the same step.
A harmless result counts as accepted. But an outcome that differs wherever the step runs comes from a training that is
not deterministic, and condemns no device.
"""

from collections import Counter
from enum import Enum

import msgspec

from ....protocol.reports.checked_step import OUTCOME, Rejection
from .roster import SlotRecord

CASES_KEPT = 256
"""The last ones are handed on to the next attempt."""


class Verdict(str, Enum):
    """What a wrong result comes from. The value is what the log says."""

    NEEDS_OTHER_DEVICE = "needs another device"
    """Not known yet: it comes again where it came first."""
    TRANSIENT = "transient"
    """It did not come again."""
    PERSISTENT = "persistent"
    """It comes from one device, or from what that had in memory."""
    CORRECT = "correct"
    """Every device computes it: it comes from the data, the program or the checkpoint."""
    INCONCLUSIVE = "inconclusive"


class CaseKey(msgspec.Struct, frozen=True, array_like=True, order=True):
    """One result of the job.

    function: in which of its resilient functions, from 0.
    """

    function: int
    step: int
    check: str
    rank: int
    world_size: int
    """In another world a rank has other data."""


class Case(msgspec.Struct, frozen=True, omit_defaults=True):
    """A result that was rejected.

    slot, device: where that was first.
    value, again: as in `Rejection`.
    rounds: in which it could not be accepted.
    inherited: an earlier attempt has begun it.
    from_other_checkpoint: what the last round had resumed from was set aside for it.
    """

    verdict: Verdict
    slot: str
    device: str
    value: str
    again: str
    rounds: int = 0
    inherited: bool = False
    from_other_checkpoint: bool = False

    @property
    def is_open(self) -> bool:
        return self.verdict is Verdict.NEEDS_OTHER_DEVICE

    @property
    def comes_again(self) -> bool:
        """It is rejected whenever its step runs, as far as anybody knows."""
        lasts = self.verdict in (Verdict.CORRECT, Verdict.INCONCLUSIVE) and self.rounds > 0
        return self.is_open or (lasts and not self.from_other_checkpoint)

    @property
    def went_on(self) -> bool:
        """No round had to end for it, or a later one has accepted it where it was."""
        return self.verdict is Verdict.TRANSIENT or (self.verdict is Verdict.INCONCLUSIVE and not self.rounds)

    def is_known_of(self, device: str) -> bool:
        """Whether it has been found that `device` computes it wrong."""
        return self.verdict is Verdict.PERSISTENT and device == self.device


def begin(slot: str, device: str, found: Rejection) -> Case:
    """A result was rejected of which nothing was known."""
    verdict = Verdict.NEEDS_OTHER_DEVICE
    if not found.again:
        verdict = Verdict.TRANSIENT
    elif found.harmless:
        verdict = Verdict.INCONCLUSIVE
    return Case(verdict, slot, device, found.value, found.again, int(verdict is Verdict.NEEDS_OTHER_DEVICE))


def follow(case: Case, slot: str, device: str, found: Rejection | None) -> Case:
    """A later round has come to the same result. found: None if it was accepted at once"""
    rejected = found if found is not None and found.needs_opinion else None
    if case.went_on and rejected is not None:
        return msgspec.structs.replace(begin(slot, device, rejected), rounds=case.rounds + 1)
    if case.is_known_of(device):
        return msgspec.structs.replace(case, slot=slot)  # a process of another agent, or attempt, has it now
    if not case.is_open:
        return case
    if found is not None and found.check == OUTCOME and found.harmless:
        return msgspec.structs.replace(case, verdict=Verdict.INCONCLUSIVE)
    elsewhere = device != case.device
    if rejected is None:
        verdict = Verdict.PERSISTENT if elsewhere else Verdict.TRANSIENT
        return msgspec.structs.replace(case, verdict=Verdict.CORRECT if case.from_other_checkpoint else verdict)
    verdict = Verdict.INCONCLUSIVE if rejected.let_pass else case.verdict
    if elsewhere:
        values = {case.value, case.again, rejected.value, rejected.again}
        verdict = Verdict.CORRECT if len(values) == 1 else Verdict.INCONCLUSIVE
    return msgspec.structs.replace(case, verdict=verdict, rounds=case.rounds + 1, from_other_checkpoint=False)


class Verdicts:
    """The cases of a job, and of its earlier attempts."""

    def __init__(self) -> None:
        self.cases: dict[CaseKey, Case] = {}
        self.checkpoints_tried: Counter[CaseKey] = Counter()
        """How many were set aside since results after them were wrong."""
        self.left_out: list[SlotRecord] = []
        """Slots whose work went to a reserve, for a second opinion."""

    def inherit(self, cases: tuple[tuple[CaseKey, Case], ...]) -> None:
        """The next attempt may resume from any checkpoint again."""
        self.cases = {
            key: msgspec.structs.replace(case, inherited=True, from_other_checkpoint=False) for key, case in cases
        }

    def hand_on(self) -> tuple[tuple[CaseKey, Case], ...]:
        return tuple(self.cases.items())[-CASES_KEPT:]

    def doubted(self, function: int, world_size: int) -> dict[tuple[int, int], tuple[str, ...]]:
        """Checks with an open case, by step and rank; none where a closed one will come again."""
        found: dict[tuple[int, int], tuple[str, ...]] = {}
        for key, case in self.cases.items():
            if case.comes_again and (key.function, key.world_size) == (function, world_size):
                known = found.get((key.step, key.rank), ())
                found[key.step, key.rank] = (*known, key.check) if case.is_open else known
        return found
