"""FSDP puts other parameters into a model for a forward pass, and leaves them there after an evaluation."""

from collections import defaultdict
from collections.abc import Iterator

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from perdure import update_rms
from perdure.protocol.checked_step import CheckedStep
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.model_hash import ModelHash
from perdure.worker_runtime.rank.results import Results
from perdure.worker_runtime.results.baseline import Baseline
from perdure.worker_runtime.results.checks import Checks, Rule


@pytest.fixture
def _first_of_two() -> Iterator[None]:
    """torch's own stand-in for a network: everybody else has what this rank has."""
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    yield
    dist.destroy_process_group()


def gradients(*, spoilt: bool) -> tuple[list[Tensor], list[ModelHash]]:
    from torch.distributed.fsdp import fully_shard

    told: list[CheckedStep] = []
    hashes: list[ModelHash] = []
    results = Results(told.append, lambda level, text: pytest.fail(text))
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
                "loss", float("nan") if spoilt and not run else 1.0, spikes=False, rejects=None, fatal=True
            )
    assert len(told) == 2 * spoilt
    results.end_round()
    found = [each.grad for each in model.parameters()]
    return [each.to_local() for each in found if isinstance(each, DTensor)], hashes


@pytest.mark.slow
@pytest.mark.usefixtures("_first_of_two")
def test_a_step_after_an_evaluation_is_like_any_other() -> None:
    clean, spoilt = gradients(spoilt=False), gradients(spoilt=True)
    assert all(torch.equal(*each) for each in zip(clean[0], spoilt[0], strict=True)), "gradients count once"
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
    found = [each.value for each in checks.judge(defaultdict(Baseline)).values()]
    assert found == pytest.approx([norm.full_tensor().item(), 1.0])
