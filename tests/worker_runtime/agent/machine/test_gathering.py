"""In a large job the ranks of an agent are told of together, and nothing waits that may change a decision."""

import pytest

from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.messages.agent_rank import Entered, Raised, Ready
from perdure.protocol.messages.controller_agent import Directive, Kill, Phase, Report, Seat, Stage
from perdure.protocol.names import Slot
from perdure.worker_runtime.agent.machine.actions import Action
from perdure.worker_runtime.agent.machine.gathering import GATHER_FROM, GATHER_S
from perdure.worker_runtime.agent.machine.machine import AgentMachine

from .test_machine import S0, S1, machine, running

BACK = Ready(port=9000, round=0)


def reports(actions: list[Action]) -> list[list[tuple[Slot, Stage]]]:
    return [[(state.slot, state.stage) for state in each.slots] for each in actions if isinstance(each, Report)]


def aborting(world_size: int = GATHER_FROM, kill: tuple[Kill, ...] = ()) -> AgentMachine:
    agent = running()
    agent.directed(1, Directive(0, Phase.ABORT, world_size=world_size, kill=kill), 3.0)
    return agent


def test_ranks_that_enter_are_told_of_with_the_last() -> None:
    agent = machine()
    agent.directed(1, Directive(0, Phase.RUN, (Seat(S0, 1, 0), Seat(S1, 1, 1)), GATHER_FROM), 2.0)
    assert not agent.rank_said(S0, 1, Entered(0), -1, 2.0)
    assert reports(agent.rank_said(S1, 1, Entered(0), -1, 2.0)) == [[(S0, Stage.RUNNING), (S1, Stage.RUNNING)]]


def test_ranks_that_leave_are_told_of_with_the_last() -> None:
    agent = aborting()
    assert not agent.rank_said(S0, 1, BACK, 5, 3.0)
    assert reports(agent.rank_said(S1, 1, BACK, 5, 3.0)) == [[(S0, Stage.GATE), (S1, Stage.GATE)]]
    assert agent.deadline() is None


def test_a_late_rank_holds_up_the_others_only_for_a_moment() -> None:
    agent = aborting()
    agent.rank_said(S0, 1, BACK, 5, 3.0)
    assert agent.deadline() == 3.0 + GATHER_S
    assert reports(agent.tick({}, 3.0 + GATHER_S)) == [[(S0, Stage.GATE)]]


def test_a_death_takes_along_what_has_waited() -> None:
    agent = aborting()
    agent.rank_said(S0, 1, BACK, 5, 3.0)
    assert reports(agent.dying(S1, 1, 5)) == [[(S0, Stage.GATE), (S1, Stage.DYING)]]


@pytest.mark.parametrize("is_victim", [False, True])
def test_of_faults_only_those_of_victims_wait(is_victim: bool) -> None:
    fault = Fault(S0, 1, 0, FaultKind.EXCEPTION, "failed", peer_error=is_victim)
    assert bool(reports(aborting().rank_said(S0, 1, Raised(fault), 5, 3.0))) != is_victim


def test_nothing_waits_in_a_small_job_or_for_a_rank_that_was_given_up() -> None:
    for agent in (aborting(GATHER_FROM - 1), aborting(kill=(Kill(S1, 1, "late"),))):
        assert reports(agent.rank_said(S0, 1, BACK, 5, 3.0)) == [[(S0, Stage.GATE)]]
