"""The job's minimum size, and the reports of a smaller world."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.agents import sizing
from perdure.controller.core.state import wording
from perdure.controller.core.state.events import Attached, Opened, OperatorAsked, ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.control.script_requests import RESIZABLE, TrainingPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import SlotPhase, SlotState

from ....mentions import Mentions
from ..harness import RANK, CoreHarness
from .joining import joined


def run_until(core, *phases):
    while core.phase not in phases:
        core.wait()


def lose_last_node(core):
    core.enter(*core.assigned)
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
        ((4, 4), 0, {}, 8),
        ((4, 4), 0, {"active_world_size": 4}, 4),
        ((2, 2, 2), 0, {"world_size_divisor_of": 4}, 4),
        ((4, 4), 1, {"min_world_size": "auto"}, 4),
    ],
)
def test_the_minimum_follows_from_the_nodes(layout, min_agents, given, least):
    core = joined(layout, min_agents, **given)
    assert (core.phase, sizing.smallest(core.state)) == (JobPhase.RUNNING, least)
    assert not core.logged("smaller_world")


def assert_too_small(core):
    run_until(core, JobPhase.STOPPING, JobPhase.ENDED)
    assert core.ending[0] == ExitCode.WORLD_TOO_SMALL


def fail_over(core, *agents):
    """Start a new controller, which has only its own configuration."""
    core.do(Opened("job", 1, 2, len(core.nodes), core.settings))
    core.attach(*agents)


def drain(core, node):
    """Ask for a drain, and let the ranks stop for it if the job has accepted."""
    core.enter(*core.assigned)
    core.do(OperatorAsked(OperatorRequest("request", Action.DRAIN, "ada", node)))
    if core.state.stop.planned:
        assigned = core.assigned
        for slot in assigned:
            core.passed(slot, 7)
        core.returns(*assigned, left=True)
        core.reach_barrier(*assigned)


@pytest.mark.parametrize("min_agents", [0, 2])
def test_a_job_does_not_shrink_by_default(min_agents):
    core = joined((2, 2), min_agents)
    fail_over(core)
    lose_last_node(core)
    assert_too_small(core)
    assert core.ending[1] == Mentions("at least 4 needed", "min_world_size")
    assert not core.logged("settings")


def test_a_single_node_does_not_go_on_without_one_of_its_ranks():
    core = joined((4,), 0)
    core.enter(*core.assigned)
    core.gone("n0/3")
    core.settle()
    assert_too_small(core)


def test_a_job_ends_only_when_its_spares_have_run_out():
    core = joined((2, 2, 2), 0, active_world_size=4)
    core.enter(*core.assigned)
    core.silent("n0")
    core.settle()
    assert (core.index, len(core.assigned)) == (1, 4)
    lose_last_node(core)
    assert_too_small(core)


RESIZING = {
    "keep_global_batch=True": TrainingPhase(0, has_ended=False, keeps_global_batch=True),
    "inprocess.Wrapper": ScriptConfigured({RESIZABLE: "inprocess.Wrapper"}),
}


@pytest.mark.parametrize("feature", RESIZING)
def test_a_script_that_is_made_for_other_sizes_shrinks_unless_the_user_forbids_it(feature):
    core = joined((2, 2), 0)
    core.do(RESIZING[feature])
    lose_last_node(core)
    assert core.logged("smaller_world") == [Mentions("2 of 4", feature)]
    assert not core.order("n0").is_elastic

    core = joined((2, 2), 0, min_world_size=4)
    core.do(RESIZING[feature])
    lose_last_node(core)
    assert_too_small(core)


def test_a_later_loop_does_not_inherit_the_permission_to_shrink():
    core = joined((2, 2), 0)
    core.do(RESIZING["keep_global_batch=True"])
    core.do(TrainingPhase(0, has_ended=False))
    lose_last_node(core)
    assert_too_small(core)


@pytest.mark.parametrize("min_agents", [0, 3])
def test_a_drained_job_survives_faults_at_its_new_size_but_shrinks_no_further(min_agents):
    core = joined((2, 2, 2), min_agents)
    drain(core, "host0")
    assert core.logged("smaller_world") == [Mentions("4 of 6")]
    core.enter(*core.assigned)
    fail_over(core)
    core.fault(core.assigned[0])
    core.settle()
    assert (core.index, len(core.assigned)) == (2, 4)
    lose_last_node(core)
    assert_too_small(core)


def test_a_drain_does_not_excuse_a_node_that_is_lost_before_the_restart():
    core = joined((2, 1, 4), 0)
    core.enter(*core.assigned)
    core.do(OperatorAsked(OperatorRequest("request", Action.DRAIN, "ada", "host1")))
    lose_last_node(core)
    assert_too_small(core)


def test_a_drain_onto_spares_keeps_the_minimum():
    core = joined((2, 2, 2), 0, active_world_size=4)
    drain(core, "host0")
    assert (core.index, len(core.assigned), sizing.smallest(core.state)) == (1, 4, 4)


@pytest.mark.parametrize(("min_agents", "given"), [(0, {"min_world_size": 6}), (2, {})])
def test_a_drain_respects_a_minimum_that_the_user_has_given(min_agents, given):
    core = joined((2, 2, 2), min_agents, **given)
    drain(core, "host[0-1]")
    assert (core.index, core.state.stop.planned) == (0, "")


def test_a_drained_job_that_has_got_its_size_back_keeps_it():
    core = joined((2, 2), 0)
    drain(core, "host1")
    core.enter(*core.assigned)
    core.silent("n1")
    core.processes["n1"] += 100
    for index in range(2):
        core.states[f"n1/{index}"] = SlotState(f"n1/{index}", index, 1, SlotPhase.STARTING)
    core.attach("n1")
    core.reach_barrier("n1/0", "n1/1")
    core.fault(core.assigned[0])
    core.settle()
    assert len(core.assigned) == 4
    lose_last_node(core)
    assert_too_small(core)


def test_slots_that_fill_no_segment_do_not_keep_the_job_from_starting():
    core = CoreHarness((3, 3), replace(RANK, min_world_size="auto", segment_size=2))
    core.attach()
    core.checked("n0", domain="a")
    core.checked("n1", domain="b")
    core.reach_barrier(*core.states)
    assert (core.phase, len(core.assigned)) == (JobPhase.RUNNING, 4)


@pytest.mark.parametrize("min_agents", [0, 2])
def test_a_job_does_not_start_without_one_of_its_nodes(min_agents):
    core = joined((2, 2), min_agents, absent=("n1",))
    run_until(core, JobPhase.RUNNING, JobPhase.STOPPING, JobPhase.ENDED)
    assert core.ending[0] == ExitCode.NOT_FORMED


@pytest.mark.parametrize(("given", "wait_s"), [({}, 30), ({"elastic_wait": 5.0}, 5)])
def test_a_range_starts_smaller_after_the_last_call(given, wait_s):
    core = joined((2, 2), 1, absent=("n1",), **given)
    run_until(core, JobPhase.RUNNING)
    assert core.now == pytest.approx(wait_s, abs=0.1)
    assert core.logged("smaller_world")[0].startswith("training on 2 of 4 ranks")


@pytest.mark.parametrize(("min_agents", "given"), [(0, {"min_world_size": 1}), (1, {})])
def test_a_smaller_world_is_a_warning_and_is_in_the_last_line(min_agents, given):
    core = joined((2, 2), min_agents, **given)
    lose_last_node(core)
    core.fault(core.assigned[0])
    core.settle()
    assert len(core.logged("smaller_world")) == 1
    core.returns(*core.assigned)
    for slot in core.assigned:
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
    core.reach_barrier("n0/0", "n0/1", "n2/0", "n2/1")
    assert (len(core.assigned), core.logged("smaller_world")) == (4, [])


def test_a_rank_that_the_batch_size_leaves_over_is_a_spare_until_the_job_really_shrinks():
    core = CoreHarness((1, 1, 1), replace(RANK, world_size_divisor_of=2)).form()
    core.silent("n1")
    core.settle()
    assert (len(core.assigned), core.logged("smaller_world"), core.state.smallest) == (2, [], None)
    lose_last_node(core)
    assert core.logged("smaller_world") == [Mentions("1 of 2", "--min-world-size 2")]
