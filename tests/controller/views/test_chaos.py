"""The report of `perdure chaos`, which is computed from the history alone."""

from pathlib import Path

import msgspec
import pytest

from perdure.controller.core.state.events import Planned
from perdure.controller.views.chaos import Outcome, format_outcomes, outcomes
from perdure.protocol.control.chaos import ChaosKind, ChaosPlan, PlannedFault, Recurrence, StepFaultReport
from perdure.protocol.messages.controller_agent import InjectionFailed, SlotPhase
from perdure.protocol.reports.checked_step import REJECTED, CheckedStep, Rejection

from ...mentions import Mentions
from ..synthetic_history import Past, running

NAN = Rejection("loss", "nan", "nan", "")


@pytest.fixture
def past(tmp_path: Path) -> Past:
    return running(tmp_path)


def plan(past: Past, *kinds: ChaosKind, rank: int = 1) -> None:
    faults = tuple(PlannedFault(number, kind, rank=rank) for number, kind in enumerate(kinds, 1))
    past.write(Planned(ChaosPlan("a", faults)), 1.0)


def report(past: Past) -> list[Outcome]:
    return outcomes(past.read(), past.model().incidents)


def test_report_has_detection_time_root_cause_and_cost(past: Past) -> None:
    plan(past, ChaosKind.EXCEPTION)
    past.failed(0, 1, after=0.002)
    past.gathered(0, 0, 1, 2)
    past.entered(1, 0, 1, 2)
    unknown = list(format_outcomes(report(past)))
    assert unknown[1].endswith("lost steps unknown")
    assert unknown[2].endswith("0 steps lost, and an unknown number after 1 fault")
    past.trained(1, range(6, 9))  # from the trainer's own checkpoint of step 5
    (outcome,) = found = report(past)
    assert (outcome.found_ms, outcome.back_ms, outcome.lost_steps) == (2.0, 12.0, 2)
    assert (outcome.whom, outcome.found_by, outcome.rightly) == ("rank 1 (n0/1)", "its own report", True)
    first, second, last = format_outcomes(found)
    assert first == "   1  exception: rank 1 (n0/1), in round 0"
    assert second.strip().startswith("detected after 2.0 ms by its own report: rank 1 (n0/1): ValueError: boom")
    assert second == Mentions("correctly", "12.0 ms", "2 steps lost", "2012.0 ms")
    assert last == "1 fault injected, 1 detected, 1 of 1 diagnosed correctly, 2 steps lost"


def test_wrong_root_cause_is_reported(past: Past) -> None:
    plan(past, ChaosKind.SIGSTOP)
    past.failed(0, 2)
    past.gathered(0, 0, 1, 2)
    past.entered(1, 0, 1, 2)
    (outcome,) = found = report(past)
    assert outcome.rightly is False
    assert "MISDIAGNOSED as: rank 2 (n0/2)" in "".join(format_outcomes(found))


def test_undetected_and_uninjected_faults_are_reported(past: Past) -> None:
    plan(past, ChaosKind.WRONG_RESULT, ChaosKind.SIGKILL, ChaosKind.EXIT)
    past.tick(0.1)
    past.write(InjectionFailed(2, "it is another process by now"))
    past.tick(0.1)
    found = report(past)
    assert [each.found for each in found] == ["", "", ""]
    assert [each.missed for each in found] == ["", "it is another process by now", ""]
    assert "2 faults injected, 0 detected, 0 of 0 diagnosed correctly" in list(format_outcomes(found))[-1]


def test_corrupted_step_reports_its_diagnosis(past: Past) -> None:
    wrong = PlannedFault(1, ChaosKind.WRONG_VALUE, step=5, rank=1, verdict=Recurrence.PERSISTENT)
    past.write(Planned(ChaosPlan("a", (wrong,))), 1.0)
    past.write(StepFaultReport(1, "gpu-a"), 0.0)
    checked = CheckedStep(0, 5, "gpu-a", (NAN,))
    past.reported(past.state("n0", 1, SlotPhase.RUNNING, round=0, checked=checked))
    (outcome,) = report(past)
    assert (outcome.step, outcome.blamed, outcome.rightly) == (5, "transient", False)


def test_the_corruption_that_ends_a_round_bears_its_lost_steps(past: Past) -> None:
    faults = tuple(PlannedFault(number, ChaosKind.WRONG_VALUE, step=step, rank=1) for number, step in ((1, 3), (2, 8)))
    past.write(Planned(ChaosPlan("a", faults)), 1.0)
    for number in (1, 2):
        past.write(StepFaultReport(number, "gpu-a"), 0.1)
    past.failed(0, 1, error=REJECTED)
    past.gathered(0, 0, 1, 2)
    past.entered(1, 0, 1, 2)
    past.trained(1, range(6, 9))
    assert [each.lost_steps for each in report(past)] == [None, 2]


def test_corruption_that_shows_in_a_later_step_counts_as_detected(past: Past) -> None:
    past.write(Planned(ChaosPlan("a", (PlannedFault(1, ChaosKind.WRONG_GRADIENTS, step=5, rank=1),))), 1.0)
    past.write(StepFaultReport(1, "gpu-a"), 0.0)
    past.reported(past.state("n0", 0, SlotPhase.RUNNING, round=0, checked=CheckedStep(0, 6, "gpu-b", (NAN,))))
    (outcome,) = report(past)
    assert "step 6 failed a check (loss: " in outcome.found
    assert outcome.rightly is None


def test_controller_failover_loses_no_steps(past: Past) -> None:
    plan(past, ChaosKind.CONTROLLER_LOSS)
    past.now = 50.0  # the new controller has a different monotonic clock
    past.opened(1_800_000_002.0)
    past.attached(after=0.25)
    (outcome,) = report(past)
    assert (outcome.found_by, outcome.lost_steps) == ("its successor", 0)
    assert outcome.back_ms is not None
    assert outcome.found_ms is not None
    assert outcome.back_ms - outcome.found_ms == pytest.approx(250.0, abs=1.0)
    assert msgspec.json.decode(msgspec.json.encode(outcome))["kind"] == "controller_loss"


def test_faults_that_were_never_due_are_listed(past: Past) -> None:
    past.write(Planned(ChaosPlan("a", (PlannedFault(1, ChaosKind.SIGKILL, step=500),))))
    assert [(each.kind, each.missed) for each in report(past)] == [(ChaosKind.SIGKILL, "the fault is not due yet")]
