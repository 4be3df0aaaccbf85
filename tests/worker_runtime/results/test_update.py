"""`update_rms`, compared with the updates that torch's optimizers apply."""

from typing import Any

import pytest
import torch
from torch import nn

from perdure import update_rms
from perdure.worker_runtime.results.baseline import Baseline

pytestmark = pytest.mark.slow  # torch takes seconds to import its compiler for the first optimizer


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.AdamW])
@pytest.mark.parametrize("options", [{}, {"amsgrad": True}, {"maximize": True}, {"fused": True}])
def test_it_matches_the_next_optimizer_update_without_momentum(
    kind: type[torch.optim.Adam], options: dict[str, Any]
) -> None:
    torch.manual_seed(0)
    model = nn.Linear(8, 8)
    optimizer = kind(
        [*model.parameters(), nn.Parameter(torch.ones(99))], lr=0.1, betas=(0.0, 0.5), weight_decay=0, **options
    )
    assert update_rms(optimizer) == 0
    for _ in range(5):
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        before, foreseen = nn.utils.parameters_to_vector(model.parameters()), update_rms(optimizer)
        optimizer.step()
        update = (nn.utils.parameters_to_vector(model.parameters()) - before) / 0.1
        assert foreseen.item() == pytest.approx(update.square().mean().sqrt().item(), rel=1e-4)


@pytest.mark.parametrize("beta2", [0.95, 0.999])
@pytest.mark.parametrize("wrong_step", [30, 200])
def test_wrong_gradients_that_the_norm_hides_are_a_spike(beta2: float, wrong_step: int) -> None:
    torch.manual_seed(0)
    large, small = nn.Parameter(torch.zeros(999)), nn.Parameter(torch.zeros(999))
    optimizer, norms, updates = torch.optim.AdamW([large, small], betas=(0.9, beta2)), Baseline(), Baseline()
    for step in range(wrong_step + 1):
        is_wrong = step == wrong_step
        large.grad, small.grad = torch.randn(999), torch.randn(999) * (1e-2 if is_wrong else 1e-5)
        norm, update = torch.cat([large.grad, small.grad]).norm().item(), update_rms(optimizer).item()
        assert (norm > norms.limit, update > updates.limit) == (False, is_wrong)
        norms.add(norm)
        updates.add(update)
        optimizer.step()


def test_another_optimizer_is_refused() -> None:
    with pytest.raises(TypeError, match="not SGD: check the norm"):
        update_rms(torch.optim.SGD(nn.Linear(1, 1).parameters()))
