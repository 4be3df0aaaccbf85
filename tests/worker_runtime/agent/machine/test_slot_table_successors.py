"""A slot has a successor only during a restart that replaces its process."""

import pytest
from msgspec.structs import replace

from perdure.protocol.messages.agent_rank import Entered, Ready
from perdure.protocol.messages.controller_agent import Directive, ExitRecord, Phase, SlotAssignment
from perdure.protocol.reports.reuse import Reuse
from perdure.worker_runtime.agent.machine.actions import DiscardSuccessor, ForkSuccessor, Spawn

from .driving import S0, S1, SETTINGS, kinds, machine, run_order, running

ABORT = Directive(0, Phase.ABORT)


def orders(actions):
    return [action for action in actions if isinstance(action, ForkSuccessor | DiscardSuccessor)]


def rank_and_spare():
    """Return a machine whose processes run only one round. S0 trains, and S1 is a hot spare."""
    agent = machine()
    for slot in (S0, S1):
        agent.rank_message(slot, 1, Ready(reuse=Reuse.SINGLE_USE), -1, 1.0)
    agent.directed(1, run_order(0, SlotAssignment(S0, 1, 0)), 2.0)
    agent.rank_message(S0, 1, Entered(0), -1, 2.0)
    return agent


def test_a_successor_is_forked_once_and_starts_after_the_exit():
    agent = rank_and_spare()
    assert orders(agent.directed(1, ABORT, 3.0)) == [ForkSuccessor(S0)]
    assert agent.directed(1, replace(ABORT, generations={S0: 2}), 4.0) == []
    actions = agent.exited(S0, 1, ExitRecord(-9), 5, 5.0)
    assert Spawn in kinds(actions)
    assert orders(actions) == []


@pytest.mark.parametrize(("settings", "count"), [(SETTINGS, 0), (replace(SETTINGS, restart_mode="process"), 2)])
def test_a_reusable_process_gets_a_successor_only_by_the_restart_mode(settings, count):
    assert len(orders(running(settings).directed(1, ABORT, 3.0))) == count


@pytest.mark.parametrize(
    "directive", [Directive(0, Phase.END), replace(ABORT, drained=True), run_order(1, SlotAssignment(S1, 1, 0))]
)
def test_an_unneeded_successor_is_discarded(directive):
    agent = rank_and_spare()
    agent.directed(1, ABORT, 3.0)
    assert orders(agent.directed(1, directive, 4.0)) == [DiscardSuccessor(S0)]
    assert orders(agent.directed(1, directive, 5.0)) == []


def test_a_script_with_its_own_group_keeps_the_successor_until_its_round():
    agent = rank_and_spare()
    agent.exited(S0, 1, ExitRecord(-9), 5, 3.0)
    abort = replace(ABORT, generations={S0: 2}, has_own_group=True)
    assert orders(agent.directed(1, abort, 4.0)) == [ForkSuccessor(S0)]
    agent.port_held(S0, 2, 9000, 4.0)
    actions = agent.directed(1, replace(run_order(1, SlotAssignment(S0, 2, 0)), has_own_group=True), 5.0)
    assert Spawn in kinds(actions)
    assert orders(actions) == []
