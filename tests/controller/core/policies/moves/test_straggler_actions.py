"""`on_straggler`: which stragglers are replaced, and when."""

from typing import Any

import msgspec
import pytest

from perdure.controller.core.state.events import StragglersSearched
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.stragglers import Straggler
from perdure.protocol.exit_codes import ExitCode

from .....mentions import Mentions
from ...harness import RANK
from ...harness_with_saves import SavingHarness

COST_S = 20.0
"""Of a round."""


def running(layout: tuple[int, ...] = (1, 1, 1), **knobs: Any) -> SavingHarness:
    """Start a job with two ranks, and the other slots as hot spares."""
    settings = {"save": "/save", "active_world_size": 2, "on_straggler": "swap", **knobs}
    return SavingHarness(layout, msgspec.structs.replace(RANK, **settings)).open()


def find(core: SavingHarness, rank: int = 1, *, slower: float = 2.0, lost_s: float = COST_S + 1) -> None:
    found = Straggler(rank, slower, by_past=False, lost_s=lost_s, slow_s=60.0)
    core.do(StragglersSearched(core.index, (found,), start_s=COST_S))


def leave(core: SavingHarness) -> None:
    """Let all ranks save their last step, return, and reach the restart barrier."""
    for slot in core.assigned:
        core.passed(slot, 7)
    core.published(8)
    before = core.assigned
    core.returns(*before, left=True)
    core.reach_barrier(*before)
    core.enter(*core.assigned)


def test_a_spare_replaces_a_straggler_that_cost_more_than_a_restart() -> None:
    core = running()
    find(core, lost_s=COST_S - 1)
    assert not core.order("n0").hold
    find(core)
    assert core.order("n0").hold
    find(core, lost_s=COST_S + 9)
    leave(core)
    assert (core.index, core.assigned, core.resumed) == (1, ["n0/0", "n2/0"], (8, "durable"))
    assert core.state.budget.rank_faults == 0
    assert core.logged("planned") == [Mentions("rank 1 (n1/0)", "21 s", "on_straggler=swap")]
    assert core.logged("running")[-1] == Mentions("n2/0 takes rank 1")


def test_a_slow_rank_is_better_than_the_end_of_the_job() -> None:
    core = running(min_world_size=2)
    find(core)
    leave(core)
    core.gone("n2/0")
    core.settle()
    assert core.assigned == ["n0/0", "n1/0"]


def test_a_rank_that_is_slow_in_every_slot_is_not_moved_again() -> None:
    """Its workload is the cause, not the hardware."""
    core = running((1, 1, 1, 1))
    find(core)
    leave(core)
    for _ in range(3):
        find(core)
    assert not core.order("n0").hold
    assert core.logged("straggler")[-1] == Mentions("not replaced", "n1/0", "workload")
    assert len([text for text in core.logged("straggler") if "not replaced" in text]) == 1


def test_a_requeue_does_not_avoid_the_node_of_a_rank_that_is_slow_elsewhere_too() -> None:
    core = running()
    find(core)
    leave(core)
    assert list(core.state.nodes_to_avoid()) == ["host1"]
    find(core, lost_s=1.0)
    assert not core.state.nodes_to_avoid()


def test_a_rank_with_more_work_is_not_swapped_again_from_its_first_slot() -> None:
    core = running(min_world_size=2)
    find(core)
    leave(core)
    find(core, lost_s=1.0)
    core.gone("n2/0")
    core.settle()
    assert core.assigned == ["n0/0", "n1/0"]
    find(core)
    assert core.logged("straggler")[-1] == Mentions("not replaced", "workload")


def test_a_requeue_does_not_avoid_a_node_on_which_the_rank_has_recovered() -> None:
    core = running(min_world_size=2)
    find(core)
    leave(core)
    core.gone("n2/0")
    core.settle()
    find(core)
    assert "host1" in core.state.nodes_to_avoid()
    core.do(StragglersSearched(core.index, ()))
    assert "host1" not in core.state.nodes_to_avoid()


@pytest.mark.parametrize(("slower", "knobs"), [(1.2, {}), (2.0, {"on_straggler": "log"}), (2.0, {"save": None})])
def test_no_swap_if_the_slowdown_is_small_or_swap_is_off_or_work_would_be_lost(
    slower: float, knobs: dict[str, Any]
) -> None:
    core = running(**knobs)
    find(core, slower=slower)
    assert not core.order("n0").hold


def test_a_straggler_stays_without_a_spare() -> None:
    core = running((1, 1))
    find(core)
    find(core)
    assert not core.order("n0").hold
    assert core.logged("straggler")[1:] == ["not replaced: no hot spare is available"]


def test_a_straggler_is_excluded_when_the_round_ends_anyway() -> None:
    core = running((1, 1, 1))
    find(core, lost_s=COST_S / 2)
    core.fault("n0/0")
    core.settle()
    assert core.assigned == ["n0/0", "n2/0"]


def test_no_more_stragglers_are_excluded_than_there_are_spares() -> None:
    core = running((1, 1, 1))
    found = tuple(Straggler(rank, 2.0, by_past=False, lost_s=1.0, slow_s=60.0) for rank in (0, 1))
    core.do(StragglersSearched(core.index, found, start_s=COST_S))
    core.fault("n0/0")
    core.settle()
    assert len(core.assigned) == 2


def test_on_straggler_stop_ends_the_job() -> None:
    core = running(on_straggler="stop")
    find(core)
    assert core.phase is JobPhase.RUNNING
    for slot in core.assigned:
        core.passed(slot, 7)
    core.published(8)
    core.returns(*core.assigned)
    core.reach_barrier(*core.states)
    for slot in core.states:
        core.gone(slot, 0)
    assert core.ending[0] == ExitCode.STRAGGLER
    assert "rank 1 (n1/0) is a straggler and cost 21 s (on_straggler=stop)" in core.ending[1]
