"""Tests `round.validate` and injected step faults, in a process that may not have imported torch."""

import pytest
from torch import nn

from perdure.protocol.control.chaos import ChaosKind, PlannedFault, StepFaultReport
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.reports.checked_step import CheckedStep
from perdure.protocol.settings import Settings
from perdure.worker_runtime.results.rerun_inputs import CannotReplay
from perdure.worker_runtime.results.validation import Results

WRONG = PlannedFault(1, ChaosKind.WRONG_GRADIENTS, step=30)


@pytest.mark.parametrize(
    ("mode", "why"), [("validate_results", "without round.replayable"), ("disabled", "rerun_mode is disabled")]
)
def test_step_faults_are_reported_as_missed_without_replayable(mode: str, why: str) -> None:
    struck: list[StepFaultReport] = []
    results = Results(lambda checked: None, lambda level, text: None, struck.append)
    results.begin(
        Enter(0, 0, 1, 0, 1, "", 0, "job", settings=Settings(rerun_mode=mode), chaos=(WRONG,)), lambda reported: None
    )
    for step in (-1, 7, 7):
        results.poll(step)
    assert struck == [], "it may be in its first step"
    results.poll(8)
    results.poll(9)
    results.end_round()
    (reported,) = struck
    assert why in reported.missed


@pytest.mark.parametrize(("given", "named"), [((), "nothing"), (([nn.Linear(1, 1)],), "list")])
def test_without_the_model_gradients_would_count_twice(given: tuple[nn.Module, ...], named: str) -> None:
    results = Results(lambda checked: None, lambda level, text: None)
    with pytest.raises(CannotReplay, match=f"takes the model as a torch.nn.Module, not {named}"):
        results.run(1, iter(()), given)


def test_spike_baselines_are_reset_in_each_round() -> None:
    reported: list[CheckedStep] = []
    results = Results(reported.append, lambda level, text: None)
    for round, loss in enumerate((2.0, 5.5)):
        results.begin(Enter(round, 0, 1, 0, 1, "", 0, "job"), lambda reported: None)
        for step in range(20):
            for _ in results.run(step, iter(()), (nn.Linear(1, 1),)):
                results.validate("loss", loss, spikes=True, rejects=None, fatal=True)
        results.end_round()
    assert reported == []


def test_fatal_false_requires_rejects() -> None:
    results = Results(lambda checked: None, lambda level, text: None)
    with pytest.raises(ValueError, match="pass `rejects` too"):
        results.validate("loss", 1.0, spikes=True, rejects=None, fatal=False)
