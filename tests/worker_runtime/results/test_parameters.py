"""Hashes of a model's parameters: what changes them, and what does not."""

import msgspec
import torch
from torch import Tensor, nn

from perdure.protocol.messages.agent_rank import RANK_MESSAGE_LIMIT
from perdure.protocol.reports.model_hash import HashedParameters, RequestParameterHashes
from perdure.worker_runtime.results.parameters import ParameterHashes


def model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Dropout(0.5))


def hash_of(*modules: nn.Module) -> int:
    return ParameterHashes(0, 10).read(1, modules).value


def test_the_hash_covers_every_parameter_bit_but_no_buffers() -> None:
    trained = model()
    known = hash_of(trained)
    trained(torch.randn(4, 3))  # its running mean moves
    assert hash_of(trained) == known == hash_of(model())
    weight: Tensor = next(trained.parameters()).detach()
    weight.view(torch.int32)[2, 1] ^= 1
    assert hash_of(trained) != known


def test_ranks_with_different_layouts_are_not_replicas() -> None:
    wide, high = nn.Linear(2, 3, bias=False), nn.Linear(3, 2, bias=False)
    for each in (wide, high):
        nn.init.zeros_(each.weight)
    assert hash_of(wide) != hash_of(high)


def test_the_first_two_steps_and_then_every_tenth_are_compared() -> None:
    hashes = ParameterHashes(0, 10)
    assert [step for step in range(15, 45) if hashes.is_due(step)] == [15, 16, 21, 31, 41]


def test_only_one_of_two_models_that_share_step_numbers_is_compared() -> None:
    """Otherwise, ranks at different points of a step would compare different models."""
    hashes = ParameterHashes(0, 10)
    assert [hashes.is_due(step) for step in (1, 1, 2, 2, 11, 11)] == [True, False] * 3


def test_the_reply_fits_into_a_message_and_identifies_the_differing_parameter() -> None:
    layers = nn.ModuleDict({f"{number:04}{'x' * 200}": nn.Linear(1, 1) for number in range(1500)})
    hashes = ParameterHashes(2, 10)
    answers: list[HashedParameters] = []
    for step in (1, 2):
        hashes.read(step, (layers,))
        answers.append(hashes.answer(RequestParameterHashes("n0/0", 2, step)))
        with torch.no_grad():
            layers[f"1000{'x' * 200}"].bias += 1
    before, after = answers
    each = zip(before.names, before.values, after.values, strict=True)
    differing = [name for name, one, other in each if one != other]
    assert [name[:4] for name in differing] == ["0999"]
    assert len(msgspec.msgpack.encode(answers[0])) < RANK_MESSAGE_LIMIT
    assert hashes.answer(RequestParameterHashes("n0/0", 1, 1)).values == (), "the request is for another round"
