"""Tests fault injection inside a rank. tests/faults covers the kinds that do not return."""

import pytest
import torch

from perdure.protocol.control.chaos import ChaosKind, PlannedFault
from perdure.worker_runtime.rank.commands.chaos import EXIT_CODE, InjectedFault, flip, inject_fault

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", [torch.float32, torch.bfloat16, torch.float64])
def test_a_bit_flip_changes_one_value_by_a_large_amount(kind: torch.dtype) -> None:
    weight = torch.nn.Parameter(torch.full((3, 10), 0.5, dtype=kind))
    assert flip(weight, 47) == 17
    wrong = (weight != 0.5).view(-1).nonzero().flatten().tolist()
    assert wrong == [17]
    assert weight.view(-1)[17].abs() > 1e30


class Touchy:
    """Like torch.distributed.reduce_op, which warns when its `__class__` is read."""

    @property
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        raise AssertionError("asked for its class")


def test_wrong_result_corrupts_a_parameter_and_logs_it() -> None:
    weight, said, touchy = torch.nn.Parameter(torch.ones(3)), list[str](), Touchy()
    inject_fault(PlannedFault(1, ChaosKind.WRONG_RESULT), lambda level, text: said.append(text))
    assert said[0].startswith("fault injection: corrupted value ")
    del weight, touchy


def test_injected_exceptions_and_exits_look_like_a_trainers() -> None:
    with pytest.raises(InjectedFault, match="fault 7 of the chaos plan"):
        inject_fault(PlannedFault(7, ChaosKind.EXCEPTION), print)
    with pytest.raises(SystemExit) as raised:
        inject_fault(PlannedFault(7, ChaosKind.EXIT), print)
    assert raised.value.code == EXIT_CODE
