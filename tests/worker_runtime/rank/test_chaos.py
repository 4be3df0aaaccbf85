"""What a rank does to itself for a chaos plan. The kinds that do not return are tried on real jobs, in tests/faults."""

import pytest
import torch

from perdure.protocol.control.chaos import ChaosKind, PlannedFault
from perdure.worker_runtime.rank.chaos import EXIT_CODE, InjectedFault, flip, suffer

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", [torch.float32, torch.bfloat16, torch.float64])
def test_a_wrong_result_is_one_value_that_is_far_off(kind: torch.dtype) -> None:
    weight = torch.nn.Parameter(torch.full((3, 10), 0.5, dtype=kind))
    assert flip(weight, 47) == 17
    wrong = (weight != 0.5).view(-1).nonzero().flatten().tolist()
    assert wrong == [17]
    assert weight.view(-1)[17].abs() > 1e30


class Touchy:
    """As torch.distributed.reduce_op, which warns of its own use when it is asked for its class."""

    @property
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        raise AssertionError("asked for its class")


def test_it_is_done_to_some_parameter_of_the_process_and_told() -> None:
    weight, said, touchy = torch.nn.Parameter(torch.ones(3)), list[str](), Touchy()
    suffer(PlannedFault(1, ChaosKind.WRONG_RESULT), lambda level, text: said.append(text))
    assert "parameters is wrong" in said[0]
    del weight, touchy


def test_an_error_and_an_exit_are_those_of_a_trainer() -> None:
    with pytest.raises(InjectedFault, match="fault 7 of the chaos plan"):
        suffer(PlannedFault(7, ChaosKind.EXCEPTION), print)
    with pytest.raises(SystemExit) as raised:
        suffer(PlannedFault(7, ChaosKind.EXIT), print)
    assert raised.value.code == EXIT_CODE
