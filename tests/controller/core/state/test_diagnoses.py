"""Every row of the transition table for rejected results."""

import msgspec
import pytest

from perdure.controller.core.state.diagnoses import Case, Diagnosis, begin, follow
from perdure.protocol.reports.checked_step import Rejection

NAN = Rejection("loss", "nan", "nan", "nan")
ONCE = Rejection("loss", "nan", "nan", "")
LATE = Rejection("loss", "nan", "", "nan")
SPIKE = Rejection("loss", "700, a spike", "700.0", "700.0", harmless=True)
LET_PASS = Rejection("loss", "nan", "nan", "nan", let_pass=True)
OTHER = Rejection("loss", "inf", "inf", "nan")
OPEN = Case(Diagnosis.NEEDS_OTHER_DEVICE, "n1/0", "gpu-a", "nan", "nan", rounds=1)


@pytest.mark.parametrize(
    ("found", "diagnosis"),
    [
        (ONCE, Diagnosis.TRANSIENT),
        (SPIKE, Diagnosis.INCONCLUSIVE),
        (NAN, Diagnosis.NEEDS_OTHER_DEVICE),
        (OTHER, Diagnosis.NEEDS_OTHER_DEVICE),
        (LATE, Diagnosis.NEEDS_OTHER_DEVICE),
    ],
)
def test_a_new_case(found: Rejection, diagnosis: Diagnosis) -> None:
    assert begin("n1/0", "gpu-a", found).diagnosis is diagnosis


@pytest.mark.parametrize(
    ("device", "found", "diagnosis"),
    [
        ("gpu-a", NAN, Diagnosis.NEEDS_OTHER_DEVICE),
        ("gpu-a", None, Diagnosis.TRANSIENT),
        ("gpu-a", ONCE, Diagnosis.TRANSIENT),
        ("gpu-b", None, Diagnosis.PERSISTENT),
        ("gpu-b", ONCE, Diagnosis.PERSISTENT),
        ("gpu-b", SPIKE, Diagnosis.PERSISTENT),
        ("gpu-b", NAN, Diagnosis.CORRECT),
        ("gpu-b", OTHER, Diagnosis.INCONCLUSIVE),
        ("gpu-a", LET_PASS, Diagnosis.INCONCLUSIVE),
        ("gpu-b", LET_PASS, Diagnosis.CORRECT),
    ],
)
def test_an_open_case_comes_again(device: str, found: Rejection | None, diagnosis: Diagnosis) -> None:
    assert follow(OPEN, "n2/0", device, found).diagnosis is diagnosis


@pytest.mark.parametrize("diagnosis", [Diagnosis.PERSISTENT, Diagnosis.CORRECT, Diagnosis.INCONCLUSIVE])
def test_a_closed_case_is_never_reopened(diagnosis: Diagnosis) -> None:
    case = msgspec.structs.replace(OPEN, diagnosis=diagnosis)
    for found in (None, NAN, ONCE, OTHER, SPIKE):
        for device in ("gpu-a", "gpu-b"):
            assert follow(case, OPEN.slot, device, found) == case


@pytest.mark.parametrize("first", [ONCE, SPIKE])
def test_a_result_that_training_continued_with_does_not_excuse_a_later_one(first: Rejection) -> None:
    case = begin("n1/0", "gpu-a", first)
    assert follow(case, "n2/0", "gpu-b", first) == case
    later = follow(case, "n2/0", "gpu-b", NAN)
    assert (later.diagnosis, later.slot, later.device) == (Diagnosis.NEEDS_OTHER_DEVICE, "n2/0", "gpu-b")


def test_a_checkpoint_is_to_blame_if_the_result_is_accepted_after_another_one() -> None:
    doubted = msgspec.structs.replace(OPEN, from_other_checkpoint=True)
    assert follow(doubted, "n1/0", "gpu-a", None).diagnosis is Diagnosis.CORRECT
    again = follow(doubted, "n1/0", "gpu-a", NAN)
    assert follow(again, "n2/0", "gpu-b", None).diagnosis is Diagnosis.PERSISTENT, "it was not the checkpoint"
