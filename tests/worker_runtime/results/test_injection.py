"""Fault injection into a step: what is corrupted, how often, and what is reported."""

from collections import defaultdict

import pytest
import torch
from torch import Tensor, nn

from perdure.protocol.control.chaos import Change, ChaosKind, PlannedFault, Recurrence, StepFaultReport
from perdure.protocol.reports.checked_step import CheckedStep
from perdure.worker_runtime.results.baseline import Baseline
from perdure.worker_runtime.results.checks import Rule
from perdure.worker_runtime.results.injection import Injection, changed
from perdure.worker_runtime.results.step_faults import StepFaults
from perdure.worker_runtime.results.steps import CheckedSteps, ResultRejected

VALUE, PARAMETER, GRADIENTS = ChaosKind.WRONG_VALUE, ChaosKind.WRONG_PARAMETER, ChaosKind.WRONG_GRADIENTS


def fault(
    kind: ChaosKind,
    change: Change | float = Change.NAN,
    verdict: Recurrence = Recurrence.TRANSIENT,
    *,
    step: int = 2,
    check: str = "loss",
    device: str = "",
) -> PlannedFault:
    named = check if kind is VALUE else ""
    return PlannedFault(1, kind, step=step, draw=5, check=named, change=change, verdict=verdict, device=device)


class Trainer:
    def __init__(self, *faults: PlannedFault) -> None:
        self.fault_reports: list[StepFaultReport] = []
        self.reports: list[CheckedStep] = []
        self.faults = StepFaults(self.fault_reports.append)
        self.faults.begin(faults)
        self.steps = CheckedSteps(
            0, (), defaultdict(Baseline), self.reports.append, note=lambda *_: None, faults=self.faults
        )
        torch.manual_seed(0)
        self.model = nn.Linear(3, 1)
        self.gradients: list[Tensor] = []
        """The gradients of the weights after each step."""

    def train(self) -> "Trainer":
        """Run three steps. Raise ResultRejected if a step is rejected twice."""
        data = iter(torch.ones(3, 4, 3))
        for step in (1, 2, 3):
            for batches in self.steps.replay(step, data, (self.model,)):
                loss = self.model(next(batches)).square().mean()
                loss.backward()
                self.steps.validate("loss", loss, Rule())
            assert self.model.weight.grad is not None
            self.gradients.append(self.model.weight.grad)
            self.model.zero_grad()
        return self


@pytest.mark.parametrize("kind", [VALUE, PARAMETER])
def test_a_transient_fault_is_injected_once_and_leaves_no_trace(kind: ChaosKind) -> None:
    clean, wrong = Trainer().train(), Trainer(fault(kind)).train()
    assert [(each.step, each.rejected[0].value, each.rejected[0].again) for each in wrong.reports] == [(2, "nan", "")]
    checks = ["loss", "one parameter"] if kind is PARAMETER else ["loss"]
    assert [each.check for each in wrong.reports[0].rejected] == checks, "this identifies the rank with a bad shard"
    assert [each.missed for each in wrong.fault_reports] == [""]
    assert torch.equal(clean.model.weight, wrong.model.weight)
    assert all(map(torch.equal, clean.gradients, wrong.gradients))


@pytest.mark.parametrize("kind", [VALUE, PARAMETER])
@pytest.mark.parametrize("verdict", [Recurrence.PERSISTENT, Recurrence.CORRECT])
def test_lasting_faults_are_injected_in_each_run_and_reported_once(kind: ChaosKind, verdict: Recurrence) -> None:
    wrong = Trainer(fault(kind, verdict=verdict))
    with pytest.raises(ResultRejected):
        wrong.train()
    assert len(wrong.fault_reports) == 1


def test_only_a_reproducible_fault_recurs_on_another_device() -> None:
    assert Trainer(fault(VALUE, verdict=Recurrence.PERSISTENT, device="gpu-a")).train().reports == []
    with pytest.raises(ResultRejected):
        Trainer(fault(VALUE, verdict=Recurrence.CORRECT, device="gpu-a")).train()


def test_gradients_of_one_step_are_scaled() -> None:
    clean, wrong = Trainer().train(), Trainer(fault(GRADIENTS, 8.0)).train()
    factors = [(b / a).mean().item() for a, b in zip(clean.gradients, wrong.gradients, strict=True)]
    assert factors == [1.0, 8.0, 1.0]
    assert len(wrong.fault_reports) == 1


def test_only_the_local_shard_of_a_sharded_model_is_corrupted() -> None:
    import torch.distributed as dist  # slow to import
    from torch.distributed.tensor import DTensor, Shard, init_device_mesh
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    try:
        mesh = init_device_mesh("cpu", (2,))
        here, gradient = torch.ones(2, 3), torch.ones(2, 3)
        model = nn.Linear(3, 4, bias=False)
        model.weight = nn.Parameter(DTensor.from_local(here, mesh, [Shard(0)]))
        faults = StepFaults()
        faults.begin((fault(PARAMETER), fault(GRADIENTS, 8.0)))
        injection = Injection(faults, 2, (model,), torch.device("cpu"))
        with injection:
            assert here.isnan().sum() == 1, "which no other rank has to join"
            model.weight.grad = DTensor.from_local(gradient, mesh, [Shard(0)])  # as FSDP does
        injection.finish(())
        assert (here.sum(), gradient.sum()) == (6, 48)
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("kind", [torch.float32, torch.bfloat16, torch.float64])
def test_each_kind_of_corruption(kind: torch.dtype) -> None:
    value = torch.tensor(0.5, dtype=kind)
    became = {change: changed(value, fault(VALUE, change)).item() for change in (*Change, 3.0)}
    assert became[Change.NAN] != became[Change.NAN]
    assert (became[Change.SIGN], became[3.0]) == (-0.5, 1.5)
    assert became[Change.BIT] > 1e30
    assert became[Change.BITS] not in (0.5, became[Change.BIT])


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        (fault(VALUE, check="los"), "step 2 has no check 'los': it has loss"),
        (fault(VALUE, step=0), "step 0 has passed and the rank is at step 1: choose a later step"),
    ],
)
def test_a_fault_that_cannot_be_injected_is_reported(wrong: PlannedFault, why: str) -> None:
    assert [each.missed for each in Trainer(wrong).train().fault_reports] == [why]
