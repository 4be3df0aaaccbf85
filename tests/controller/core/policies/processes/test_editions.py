"""The digests of the kept files, and the return from a reload that fails."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.agents.kept_code import FIRST_AGENTS
from perdure.protocol.control.operator_request import Action
from perdure.protocol.faults import FaultKind
from perdure.protocol.reports.kept_code import CodeReport

from .....mentions import Mentions
from ...harness import RANK, CoreHarness
from ...harness_with_operator import OperatedHarness


def edition_of(core):
    return core.order("n0").code_orders.edition


def test_only_the_first_agents_store_at_once_and_only_those_that_ask_get_the_digests():
    core = CoreHarness((1,) * (FIRST_AGENTS + 2)).form()
    agents = [f"n{index}" for index in range(FIRST_AGENTS + 2)]
    core.do(CodeReport("n0", edition_of(core), {"/a.py": 1}))
    core.do(CodeReport("n1", edition_of(core), {"/a.py": 2, "/b.py": 3}, lacks_digests=True))
    core.do(CodeReport("n0", edition_of(core) + 1, {"/of_another_edition.py": 4}))
    orders = [core.order(agent).code_orders for agent in agents]
    assert [each.turn for each in orders] == [*range(FIRST_AGENTS), None, None]
    assert {each.digest_count for each in orders} == {2}
    assert [each.digests for each in orders[:3]] == [{}, {"/a.py": 1, "/b.py": 3}, {}]


def test_a_changed_file_ends_the_job_only_on_a_node_with_ranks():
    core = CoreHarness((1, 1), replace(RANK, active_world_size=1)).form()
    core.do(CodeReport("n1", edition_of(core), refused="/losses.py"))
    assert core.logged("kept_code") == [Mentions("/losses.py", "host1", "hot spare")]
    core.do(CodeReport("n0", edition_of(core), refused="/losses.py"))
    assert core.ending == (97, Mentions("/losses.py", "host0"))


@pytest.mark.parametrize(
    ("settings", "fault", "goes_back"),
    [
        ({}, {}, True),
        ({}, {"step": 1}, False),
        ({}, {"kind": FaultKind.HEALTH_CHECK}, False),
        ({}, {"peer_error": True}, False),
        ({"keep_code": False}, {}, False),
    ],
)
def test_only_a_failure_of_the_code_before_a_step_undoes_a_reload(settings, fault, goes_back):
    core = OperatedHarness(**settings).open()
    launched = edition_of(core)
    core.ask(Action.RELOAD)
    core.fault("n0/0")
    core.reach_barrier(*core.assigned)
    core.renew()
    core.enter(*core.assigned)
    core.fault("n0/0", **{"step": -1} | fault)
    core.reach_barrier(*core.assigned)
    assert (edition_of(core) == launched) is goes_back
    assert len(core.logged("kept_code")) == goes_back
