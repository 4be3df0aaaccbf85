"""`determinism_probe` on deterministic and nondeterministic steps."""

import pytest
import torch
from torch import Tensor, nn

import perdure
from perdure.worker_runtime.results.probe import DeterminismReport
from perdure.worker_runtime.results.rerun_inputs import CannotReplay


class Step:
    """Forward and backward of a small model, with noise from a generator that is not restored."""

    def __init__(self, noise: float = 0.0) -> None:
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.5), nn.Linear(4, 1))
        self.batch = torch.randn(8, 4)
        self.noise, self.dice = noise, torch.Generator()

    def __call__(self) -> Tensor:
        last = self.model(self.batch) * (1 + self.noise * torch.rand(1, generator=self.dice))
        loss = last.square().mean()
        loss.backward()
        torch.zeros(2).put_(torch.tensor([0]), torch.ones(1))  # put_ has no deterministic implementation
        return loss


def test_a_deterministic_step_leaves_no_trace() -> None:
    step = Step()
    numbers, buffers = torch.get_rng_state(), [each.clone() for each in step.model.buffers()]
    report = perdure.determinism_probe(step, step.model)
    assert (report.differing, report.tolerance) == ({}, 0.0)
    assert str(report) == "4 runs from the same state were bitwise identical: replay_every can be used"
    assert torch.equal(numbers, torch.get_rng_state())
    assert all(map(torch.equal, buffers, step.model.buffers()))
    assert all(each.grad is None for each in step.model.parameters())


def test_differences_are_named_with_a_sufficient_tolerance() -> None:
    step = Step(noise=1e-3)
    report = perdure.determinism_probe(step, step.model, runs=3)
    assert {"loss", "gradient of 0.weight", "gradient of 3.bias"} <= set(report.differing)
    assert max(report.differing.values()) < report.tolerance < 0.02
    assert report.operations == ("put_",)
    assert not torch.are_deterministic_algorithms_enabled()
    assert "gradient of 0.weight" in str(report)
    assert "compare with a tolerance" in str(report)


def test_no_tolerance_is_advised_for_differences_beyond_rounding() -> None:
    report = str(DeterminismReport(4, {"loss": 1.5}, ()))
    assert "more than rounding" in report
    assert "tolerance" not in report


def test_a_step_with_the_optimizer_in_it_is_an_error() -> None:
    step = Step()

    def whole_step() -> None:
        step()
        with torch.no_grad():
            step.model[0].weight -= 0.1

    with pytest.raises(CannotReplay, match=r"leave out optimizer.step\(\)"):
        perdure.determinism_probe(whole_step, step.model)
    with pytest.raises(ValueError, match="nothing to compare"):
        perdure.determinism_probe(step, step.model, runs=1)
    with pytest.raises(CannotReplay, match=r"takes the model as a torch\.nn\.Module, not nothing"):
        perdure.determinism_probe(step)
