"""Variants of the policies whose mechanism one real job in tests/faults shows."""

import msgspec
import pytest

from .harness import RANK, CoreHarness


def formed(layout, **changes):
    return CoreHarness(layout, msgspec.structs.replace(RANK, **changes)).form()


@pytest.mark.parametrize("granularity", ["node", "rank"])
@pytest.mark.parametrize("node", ["n0", "n1"])
def test_hot_spares_take_the_ranks_of_a_lost_node(node, granularity):
    core = formed((2, 2, 2), granularity=granularity, active_world_size=4)
    before = core.assigned
    core.silent(node)
    core.settle()
    assert (core.index, core.assigned) == (1, [slot.replace(node, "n2") for slot in before])


@pytest.mark.parametrize("granularity", ["node", "rank"])
@pytest.mark.parametrize(("lost", "left"), [("n0", "n1"), ("n1", "n0")])
def test_without_hot_spares_the_world_shrinks(lost, left, granularity):
    core = formed((2, 2), granularity=granularity)
    core.silent(lost)
    core.settle()
    assert (core.index, sorted(core.assigned)) == (1, [f"{left}/0", f"{left}/1"])


@pytest.mark.parametrize("code", [16, 17, 75])
def test_a_policy_exit_code_ends_the_job_with_that_code(code):
    core = formed((2,), respawn=False)
    core.gone("n0/1", code)
    core.settle()
    assert (core.index, core.ending[0]) == (0, code)
    assert f"code {code}" in core.ending[1]


@pytest.mark.parametrize("allowed", [1, 2, 3])
def test_max_rank_faults_counts_exceptions_and_deaths(allowed):
    core = formed((6,), active_world_size=2, max_rank_faults=allowed)
    for index in range(allowed + 1):
        (core.gone if index % 2 else core.fault)(core.assigned[index % 2])
        core.settle()
    assert (core.index, core.ending[0]) == (allowed, 90)
    assert f"{allowed + 1} rank faults, more than the limit of {allowed} (max_rank_faults)" in core.ending[1]
