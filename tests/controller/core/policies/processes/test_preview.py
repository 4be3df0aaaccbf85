"""The preview of the first round, and the adoption of a script that trains without calling its resilient function."""

import msgspec
import pytest

from perdure.controller.core.state.events import Attached, LinkLost
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.history.waits import waiting_for
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import Phase, SlotPhase
from perdure.protocol.reports.node_health import UNKNOWN_DOMAIN, HealthFinding, Problem

from ...harness import RANK, CoreHarness


def joined(*agents, layout=(2, 2), **settings):
    core = CoreHarness(layout, msgspec.structs.replace(RANK, **settings))
    for agent in agents:
        join(core, agent)
    return core


def join(core, agent):
    core.do(Attached(core.hello(agent, port=7000 + int(agent[1:]))))


def test_the_preview_waits_for_all_agents_and_equals_the_first_round():
    core = joined("n1", layout=(2, 3), active_world_size=4)
    assert core.order("n1").world_size == 0
    join(core, "n0")
    preview = core.order("n1")
    assert (preview.phase, preview.world_size, preview.master_port) == (Phase.HOLD, 4, 7000)
    core.reach_barrier(*core.states)
    first = core.order("n1")
    assert first.phase is Phase.RUN
    for name in ("assignments", "world_size", "local_world_size", "group_rank", "group_world_size", "master_addr"):
        assert getattr(preview, name) == getattr(first, name)


@pytest.mark.parametrize("problem", [Problem.BAD_NODE, Problem.DOUBT])
def test_the_preview_follows_the_health_checks_and_the_nvlink_domains(problem):
    agents = "n0", "n1", "n2", "n3"
    core = joined(*agents, layout=(1,) * 4, active_world_size=2, segment_size=2, node_health_command="check")
    core.checked("n1", domain="a")
    core.checked("n2", domain="b")
    core.checked("n3", domain="a")
    assert core.order("n1").world_size == 0
    core.checked("n0", HealthFinding(problem, "hot"), domain="a")
    assert [each.slot for agent in agents for each in core.order(agent).assignments] == ["n1/0", "n3/0"]


@pytest.mark.parametrize(("problem", "domain"), [(Problem.SUSPECT_GPU, "b"), (Problem.DOUBT, UNKNOWN_DOMAIN)])
def test_a_doubt_without_a_spare_keeps_the_size_and_the_segments(problem, domain):
    core = joined("n0", "n1", "n2", "n3", layout=(1,) * 4, segment_size=2, node_health_command="check")
    core.checked("n0", domain="a")
    core.checked("n1", HealthFinding(problem, "hot", 0), domain=domain)
    core.checked("n2", domain="a")
    core.checked("n3", domain="b")
    assert core.order("n0").first_world == (4, 4)
    core.reach_barrier(*core.states)
    assert core.assigned == ["n0/0", "n2/0", "n1/0", "n3/0"]


def test_a_missing_agent_is_waited_for_once():
    for settings, seconds in (({"elastic_wait": 30.0}, 30), ({}, RANK.forming_timeout)):
        core = joined("n0", **settings)
        core.wait()
        assert round(core.now) == seconds
        assert core.order("n0").world_size == 2
        core.reach_barrier("n0/0", "n0/1")
        assert core.phase is JobPhase.RUNNING
        assert len(core.logged("forming_late")) == 1


@pytest.mark.parametrize("before_preview", [True, False])
@pytest.mark.parametrize("lost", ["n0", "n2"])
def test_hot_spares_take_the_place_of_a_lost_agent_at_once(lost, before_preview):
    first, last = (agent for agent in ("n0", "n1", "n2") if agent != lost)
    core = joined(lost, first, layout=(2, 2, 2), active_world_size=4)
    if not before_preview:
        join(core, last)
    core.do(LinkLost(lost, dead=True))
    if before_preview:
        assert core.order(first).world_size == 0
        join(core, last)
    assert core.order(first).world_size == 4
    assert "to join" not in waiting_for(core.state, awaits_first_step=False)
    slots = [f"{agent}/{index}" for agent in (first, last) for index in range(2)]
    core.reach_barrier(*slots)
    assert (core.phase, core.assigned) == (JobPhase.RUNNING, slots)


@pytest.mark.parametrize(
    "settings", [{}, {"active_world_size": 5}, {"active_world_size": 4, "non_persistent_local_ckpt_dir": "/local"}]
)
def test_a_lost_agent_is_awaited_for_its_ranks_or_its_local_checkpoints(settings):
    core = joined("n0", "n1", layout=(2, 2, 2), **settings)
    core.do(LinkLost("n0", dead=True))
    join(core, "n2")
    assert core.order("n1").world_size == 0
    assert waiting_for(core.state, awaits_first_step=False) == "1 of 3 agents to join"


def test_a_lost_agent_is_awaited_again_if_a_needed_process_dies():
    core = joined("n0", "n1", "n2", layout=(2, 2, 2), active_world_size=4)
    core.do(LinkLost("n0", dead=True))
    core.reach_barrier("n1/0", "n1/1", "n2/0")
    core.gone("n2/1")
    assert core.phase is JobPhase.FORMING


def test_too_few_agents_end_the_job_without_a_preview():
    core = joined("n0", min_world_size=3)
    core.wait()
    assert core.state.code == ExitCode.NOT_FORMED
    assert "1 of 2 agents" in core.state.reason


def test_a_script_that_opens_the_store_becomes_the_first_round_even_without_its_spare():
    core = joined("n0", layout=(3,), active_world_size=2)
    core.gone("n0/2")
    core.report("n0/0", port=7000)
    order = core.order("n0")
    assert (order.phase, order.plain, order.master_port, order.world_size) == (Phase.RUN, True, 7000, 2)
    assert core.state.round.is_unmodified_script


def test_a_script_that_ends_before_its_agent_knows_of_the_adoption_is_complete():
    core = joined("n0", layout=(2,))
    core.report("n0/0", port=7000)
    core.report("n0/1", phase=SlotPhase.DYING)
    core.gone("n0/1", 0)
    core.report("n0/0", phase=SlotPhase.RETURNED, round=0, plain=True)
    assert core.logged("fault") == []
    assert core.phase is JobPhase.RELEASED


def test_no_script_is_adopted_once_a_process_has_reached_the_restart_barrier():
    core = joined("n0", layout=(2,))
    core.reach_barrier("n0/1")
    core.report("n0/0", port=7000)
    assert core.phase is JobPhase.FORMING
