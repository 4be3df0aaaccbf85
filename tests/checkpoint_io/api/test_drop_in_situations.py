"""`perdure.checkpoint_io` matches `torch.distributed.checkpoint` bit for bit in each situation."""

import json
from pathlib import Path

import pytest

from ..ranks import run_ranks

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("dcp_situations"), pytest.mark.timeout(600)]
SCRIPT = Path(__file__).parent.with_name("dcp_situations.py")
NAMES = [
    "nested_dicts_lists_and_tuples",
    "values_of_other_kinds",
    "every_dtype",
    "keys_in_another_order_on_each_rank",
    "fsdp2_with_adam",
    "fsdp2_with_an_optimizer_without_state",
    "hybrid_sharding",
    "tensor_parallel_and_fsdp2",
    "several_optimizers_and_groups",
    "dtensors_of_uneven_parts",
    "groups_that_save_in_turns",
    "less_and_more_than_was_saved",
    "what_has_no_meaning_here",
    "an_object_that_fails_on_one_rank",
]


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, str]]:
    """The error of each situation, for each rank."""
    folder = tmp_path_factory.mktemp("situations")
    source = f"import runpy\nrunpy.run_path({str(SCRIPT)!r}, run_name='__main__')"
    ranks = run_ranks(4, source, str(folder))
    assert [rank.code for rank in ranks] == [0] * 4, ranks
    return [json.loads(rank.stdout.splitlines()[-1]) for rank in ranks]


@pytest.mark.parametrize("name", NAMES)
def test_situation(found: list[dict[str, str]], name: str) -> None:
    assert [each[name] for each in found] == [""] * 4


def test_every_situation_is_checked(found: list[dict[str, str]]) -> None:
    assert sorted(found[0]) == sorted(NAMES)
