"""A failed rank's replacement has started as rank 0, and has then become a hot spare."""

import pytest

from perdure.protocol.messages.agent_rank import Ready
from perdure.protocol.messages.controller_agent import Directive, ExitRecord, Phase, SlotAssignment
from perdure.protocol.reports.spares import SpareMode
from perdure.worker_runtime.agent.machine.actions import KillProcess, Spawn
from perdure.worker_runtime.agent.machine.early_variables import EarlyPorts

from .driving import S0, S1, kinds, machine, run_order, sent

RELEASE = Directive(1, Phase.RELEASE, world_size=2, completed=1)
NEXT_FUNCTION = Directive(1, Phase.ABORT, world_size=2, completed=1)
END = Directive(1, Phase.END, world_size=2, completed=1)


def rank_of_next_process(agent):
    return agent.table.early.for_process(agent.slots[S0], agent.job.terms, 2)["RANK"]


def with_spare(mode, *, has_read_rank=False):
    agent = machine()
    agent.table.early.ports = EarlyPorts(1, 2)
    agent.table.early.follow(run_order(0))
    assert rank_of_next_process(agent) == "0"
    agent.rank_message(S0, 1, Ready(spare_mode=mode, has_read_rank=has_read_rank), -1, 2.0)
    agent.directed(1, run_order(1, SlotAssignment(S1, 1, 0)), 3.0)
    return agent


@pytest.mark.parametrize(("mode", "spare_rank"), [(SpareMode.RETURNS_NONE, None), (SpareMode.RETURNS, 2)])
def test_a_spare_that_the_script_expects_returns_with_the_ranks(mode, spare_rank):
    (order,) = sent(with_spare(mode).directed(1, RELEASE, 4.0))
    assert (order.spare_rank, order.dismisses) == (spare_rank, False)


@pytest.mark.parametrize(("later", "dismisses"), [(NEXT_FUNCTION, False), (END, True)])
def test_another_spare_waits_for_what_the_ranks_do(later, dismisses):
    agent = with_spare(SpareMode.WAITS)
    assert sent(agent.directed(1, RELEASE, 4.0)) == []
    (order,) = sent(agent.directed(1, later, 5.0))
    assert (order.spare_rank, order.dismisses) == (2, dismisses)


def test_a_spare_that_has_read_rank_0_starts_again_instead_of_returning():
    agent = with_spare(SpareMode.RETURNS, has_read_rank=True)
    actions = agent.directed(1, RELEASE, 4.0)
    assert KillProcess in kinds(actions)
    assert sent(actions) == []
    assert Spawn in kinds(agent.exited(S0, 1, ExitRecord(-9), -1, 5.0))
    assert rank_of_next_process(agent) == "2"


def test_a_spare_that_has_read_rank_0_runs_none_of_its_script_at_the_end():
    actions = with_spare(SpareMode.WAITS, has_read_rank=True).directed(1, END, 4.0)
    assert KillProcess in kinds(actions)
    assert sent(actions) == []
