"""`--nnodes` as the job's minimum size, and the reports of a smaller world."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state import wording
from perdure.controller.core.state.events import Attached, Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode

from ....mentions import Mentions
from ..harness import RANK, CoreHarness
from .joining import joined


def run_until(core, *phases):
    while core.phase not in phases:
        core.wait()


def lose_last_node(core):
    core.enter(*core.seats)
    core.silent(list(core.nodes)[-1])
    core.settle()


@pytest.mark.parametrize(
    ("layout", "min_agents", "given", "least"),
    [
        ((4, 4), 2, {}, 8),
        ((4, 1), 2, {}, 5),
        ((1, 4), 2, {}, 5),
        ((4, 4, 4), 2, {}, 8),
        ((4, 1, 4), 2, {}, 2),
        ((4, 4), 2, {"min_world_size": 1}, 1),
        ((4, 4, 4), 2, {"min_world_size": 10}, 10),
        ((4, 4), 2, {"active_world_size": 4}, 4),
        ((3, 3), 2, {"world_size_multiple_of": 4}, 4),
        ((4, 4), 0, {}, 1),
    ],
)
def test_the_minimum_follows_from_the_nodes(layout, min_agents, given, least):
    core = joined(layout, min_agents, **given)
    assert (core.phase, core.state.settings.min_world_size) == (JobPhase.RUNNING, least)
    assert not core.logged("smaller_world")


def test_a_fixed_number_of_nodes_never_shrinks():
    core = joined((2, 2), 2)
    core.do(Opened("job", 1, 2, 2, RANK))  # a restarted controller has only its own configuration
    core.attach()
    lose_last_node(core)
    run_until(core, JobPhase.STOPPING, JobPhase.ENDED)
    assert core.ending[0] == ExitCode.WORLD_TOO_SMALL
    assert not core.logged("settings")


def test_a_fixed_number_of_nodes_does_not_start_without_one():
    core = joined((2, 2), 2, absent=("n1",))
    run_until(core, JobPhase.RUNNING, JobPhase.STOPPING, JobPhase.ENDED)
    assert core.ending[0] == ExitCode.NOT_FORMED


@pytest.mark.parametrize(("given", "wait_s"), [({}, 30), ({"elastic_wait": 5.0}, 5)])
def test_a_range_starts_smaller_after_the_last_call(given, wait_s):
    core = joined((2, 2), 1, absent=("n1",), **given)
    run_until(core, JobPhase.RUNNING)
    assert core.now == pytest.approx(wait_s, abs=0.1)
    assert core.logged("smaller_world")[0].startswith("training on 2 of 4 ranks")


@pytest.mark.parametrize("min_agents", [0, 1])
def test_a_smaller_world_is_a_warning_and_is_in_the_last_line(min_agents):
    core = joined((2, 2), min_agents)
    lose_last_node(core)
    core.fault(core.seats[0])
    core.settle()
    assert len(core.logged("smaller_world")) == 1
    core.returns(*core.seats)
    for slot in core.seats:
        core.gone(slot, 0)
    run_until(core, JobPhase.ENDED)
    assert (core.finished.code, core.finished.level) == (0, "warning")
    assert wording.ended(core.finished).endswith("; the world was as small as 2 of 4 ranks")


def test_a_node_that_is_replaced_before_the_start_does_not_count():
    core = CoreHarness((2, 2, 2), expected=2)
    for agent in core.nodes:
        core.do(Attached(core.hello(agent, expected=2, min_agents=2)))
        if agent == "n1":
            core.silent(agent)
    core.gate("n0/0", "n0/1", "n2/0", "n2/1")
    assert (len(core.seats), core.logged("smaller_world")) == (4, [])


def test_a_rank_that_the_batch_size_leaves_over_is_a_spare_until_the_job_really_shrinks():
    core = CoreHarness((1, 1, 1), replace(RANK, world_size_divisor_of=2)).form()
    core.silent("n1")
    core.settle()
    assert (len(core.seats), core.logged("smaller_world"), core.state.smallest) == (2, [], None)
    lose_last_node(core)
    assert core.logged("smaller_world") == [Mentions("1 of 2", "--min-world-size 2")]
