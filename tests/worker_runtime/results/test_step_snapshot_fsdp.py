"""FSDP swaps in unsharded parameters for a forward pass, and leaves them in place after an evaluation."""

from collections import defaultdict
from collections.abc import Iterator

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Partial, Shard

from perdure import update_rms
from perdure.protocol.control.chaos import ChaosKind, PlannedFault
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.reports.checked_step import CheckedStep
from perdure.protocol.reports.model_hash import ModelHash
from perdure.worker_runtime.results.baseline import Baseline
from perdure.worker_runtime.results.checks import Checks, Rule
from perdure.worker_runtime.results.injection import Injection
from perdure.worker_runtime.results.step_faults import StepFaults
from perdure.worker_runtime.results.steps import CPU, CheckedSteps
from perdure.worker_runtime.results.validation import Results


@pytest.fixture
def _first_of_two() -> Iterator[None]:
    """Use torch's fake process group, in which every other rank has this rank's values."""
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    yield
    dist.destroy_process_group()


def gradients(*, corrupted: bool) -> tuple[list[Tensor], list[ModelHash]]:
    from torch.distributed.fsdp import fully_shard

    reports: list[CheckedStep] = []
    hashes: list[ModelHash] = []
    results = Results(reports.append, lambda level, text: pytest.fail(text))
    results.begin(Enter(0, 0, 2, 0, 2, "", 0, "job"), hashes.append)
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    fully_shard(model)
    for step in (1, 2):
        model.zero_grad()
        if step == 2:
            with torch.no_grad():
                model(torch.ones(1, 2))
        for run, _ in enumerate(results.run(step, iter(()), (model,))):
            model(torch.ones(1, 2)).sum().backward()
            results.validate(
                "loss", float("nan") if corrupted and not run else 1.0, spikes=False, rejects=None, fatal=True
            )
    assert len(reports) == 2 * corrupted
    results.end_round()
    found = [each.grad for each in model.parameters()]
    return [each.to_local() for each in found if isinstance(each, DTensor)], hashes


@pytest.mark.slow
@pytest.mark.usefixtures("_first_of_two")
def test_a_step_after_an_evaluation_is_like_any_other() -> None:
    clean, corrupted = gradients(corrupted=False), gradients(corrupted=True)
    assert all(torch.equal(*each) for each in zip(clean[0], corrupted[0], strict=True)), "gradients count once"
    first, second = clean[1]
    assert first.value == second.value, "shards are compared with shards"


@pytest.mark.slow
@pytest.mark.usefixtures("_first_of_two")
def test_the_norm_and_the_update_of_sharded_gradients_can_be_checked() -> None:
    from torch.distributed.fsdp import fully_shard

    model, checks = nn.Linear(2, 2), Checks()
    fully_shard(model)
    for each in model.parameters():
        each.grad = torch.ones_like(each)
    norm = nn.utils.clip_grad_norm_(model.parameters(), 100.0)
    assert isinstance(norm, DTensor)
    checks.add("norm", norm, Rule())
    checks.add("update", update_rms(torch.optim.AdamW(model.parameters())), Rule())
    found = [each.value for each in checks.evaluate(defaultdict(Baseline)).values()]
    assert found == pytest.approx([norm.full_tensor().item(), 1.0])


def sharded(*, evaluated: bool) -> nn.Module:
    from torch.distributed.fsdp import fully_shard

    model = nn.Linear(2, 2)
    fully_shard(model)
    if evaluated:
        with torch.no_grad():
            model(torch.ones(1, 2))
    return model


def injected(kind: ChaosKind, model: nn.Module) -> Injection:
    faults = StepFaults()
    faults.add(PlannedFault(1, kind, step=1))
    return Injection(faults, 1, (model,), CPU)


@pytest.mark.slow
@pytest.mark.usefixtures("_first_of_two")
def test_a_step_after_an_evaluation_is_reproducible() -> None:
    model, runs = sharded(evaluated=True), 0
    steps = CheckedSteps(0, (), defaultdict(Baseline), print, replay_every=1, note=print)
    for _ in steps.replay(1, iter(()), (model,)):
        model(torch.ones(1, 2)).sum().backward()
        runs += 1
    assert runs == 2, "a difference would trigger a third run"


@pytest.mark.slow
@pytest.mark.usefixtures("_first_of_two")
@pytest.mark.parametrize("evaluated", [False, True])
@pytest.mark.parametrize("kind", [ChaosKind.WRONG_GRADIENTS, ChaosKind.WRONG_PARAMETER])
def test_an_injected_fault_is_visible_to_checks_and_then_undone(kind: ChaosKind, *, evaluated: bool) -> None:
    model = sharded(evaluated=evaluated)

    def norm() -> Tensor:
        model.zero_grad()
        model(torch.ones(1, 2)).square().sum().backward()
        return nn.utils.clip_grad_norm_(model.parameters(), 1.0)

    with injected(kind, model):
        assert norm().isnan()
    assert norm().isfinite()


@pytest.mark.slow
@pytest.mark.usefixtures("_first_of_two")
def test_an_unreduced_gradient_stays_unreduced_when_measured_or_corrupted() -> None:
    mesh = DeviceMesh("cpu", [0, 1])
    weight = nn.Parameter(DTensor.from_local(torch.ones(2), mesh, [Shard(0)]))
    optimizer = torch.optim.AdamW([weight])
    weight.grad = gradient = DTensor.from_local(torch.ones(4), mesh, [Partial()])
    optimizer.step()
    assert update_rms(optimizer).item() == pytest.approx(1.0, rel=1e-4)
    with injected(ChaosKind.WRONG_GRADIENTS, nn.ParameterList([weight])):
        (wrong,) = torch.autograd.grad(weight, weight, gradient)
    assert isinstance(wrong, DTensor)
    assert wrong.placements == (Partial(),), "or this rank leaves out a collective for which the others wait"
    assert wrong.to_local().isnan().all()
