"""Every row of the transition table for rejected results."""

import msgspec
import pytest

from perdure.controller.core.state.verdicts import Case, Verdict, begin, follow
from perdure.protocol.reports.checked_step import Rejection

NAN = Rejection("loss", "nan", "nan", "nan")
ONCE = Rejection("loss", "nan", "nan", "")
LATE = Rejection("loss", "nan", "", "nan")
SPIKE = Rejection("loss", "700, a spike", "700.0", "700.0", harmless=True)
LET_PASS = Rejection("loss", "nan", "nan", "nan", let_pass=True)
OTHER = Rejection("loss", "inf", "inf", "nan")
OPEN = Case(Verdict.NEEDS_OTHER_DEVICE, "n1/0", "gpu-a", "nan", "nan", rounds=1)


@pytest.mark.parametrize(
    ("found", "verdict"),
    [
        (ONCE, Verdict.TRANSIENT),
        (SPIKE, Verdict.INCONCLUSIVE),
        (NAN, Verdict.NEEDS_OTHER_DEVICE),
        (OTHER, Verdict.NEEDS_OTHER_DEVICE),
        (LATE, Verdict.NEEDS_OTHER_DEVICE),
    ],
)
def test_a_new_case(found: Rejection, verdict: Verdict) -> None:
    assert begin("n1/0", "gpu-a", found).verdict is verdict


@pytest.mark.parametrize(
    ("device", "found", "verdict"),
    [
        ("gpu-a", NAN, Verdict.NEEDS_OTHER_DEVICE),
        ("gpu-a", None, Verdict.TRANSIENT),
        ("gpu-a", ONCE, Verdict.TRANSIENT),
        ("gpu-b", None, Verdict.PERSISTENT),
        ("gpu-b", ONCE, Verdict.PERSISTENT),
        ("gpu-b", SPIKE, Verdict.PERSISTENT),
        ("gpu-b", NAN, Verdict.CORRECT),
        ("gpu-b", OTHER, Verdict.INCONCLUSIVE),
        ("gpu-a", LET_PASS, Verdict.INCONCLUSIVE),
        ("gpu-b", LET_PASS, Verdict.CORRECT),
    ],
)
def test_an_open_case_comes_again(device: str, found: Rejection | None, verdict: Verdict) -> None:
    assert follow(OPEN, "n2/0", device, found).verdict is verdict


@pytest.mark.parametrize("verdict", [Verdict.PERSISTENT, Verdict.CORRECT, Verdict.INCONCLUSIVE])
def test_a_closed_case_is_never_reopened(verdict: Verdict) -> None:
    case = msgspec.structs.replace(OPEN, verdict=verdict)
    for found in (None, NAN, ONCE, OTHER, SPIKE):
        for device in ("gpu-a", "gpu-b"):
            assert follow(case, OPEN.slot, device, found) == case


@pytest.mark.parametrize("first", [ONCE, SPIKE])
def test_a_result_that_training_continued_with_does_not_excuse_a_later_one(first: Rejection) -> None:
    case = begin("n1/0", "gpu-a", first)
    assert follow(case, "n2/0", "gpu-b", first) == case
    later = follow(case, "n2/0", "gpu-b", NAN)
    assert (later.verdict, later.slot, later.device) == (Verdict.NEEDS_OTHER_DEVICE, "n2/0", "gpu-b")


def test_a_checkpoint_is_to_blame_if_the_result_is_accepted_after_another_one() -> None:
    doubted = msgspec.structs.replace(OPEN, from_other_checkpoint=True)
    assert follow(doubted, "n1/0", "gpu-a", None).verdict is Verdict.CORRECT
    again = follow(doubted, "n1/0", "gpu-a", NAN)
    assert follow(again, "n2/0", "gpu-b", None).verdict is Verdict.PERSISTENT, "it was not the checkpoint"
