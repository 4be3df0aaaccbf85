"""A large job batches the reports of an agent's ranks, but never delays one that may change a decision."""

import pytest

from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.messages.agent_rank import Entered, Raised, Ready
from perdure.protocol.messages.controller_agent import Directive, Kill, Phase, Report, SlotAssignment, SlotPhase
from perdure.protocol.names import Slot
from perdure.protocol.reports.resume_check import Comparison, ResumeCheck
from perdure.worker_runtime.agent.machine.actions import Action
from perdure.worker_runtime.agent.machine.gathering import GATHER_FROM, GATHER_S
from perdure.worker_runtime.agent.machine.machine import AgentMachine

from .driving import S0, S1, machine, running

BACK = Ready(port=9000, round=0)


def reports(actions: list[Action]) -> list[list[tuple[Slot, SlotPhase]]]:
    return [[(state.slot, state.phase) for state in each.slots] for each in actions if isinstance(each, Report)]


def aborting(world_size: int = GATHER_FROM, kill: tuple[Kill, ...] = ()) -> AgentMachine:
    agent = running()
    agent.directed(1, Directive(0, Phase.ABORT, world_size=world_size, kill=kill), 3.0)
    return agent


def test_entry_reports_are_batched_until_the_last_rank_enters() -> None:
    agent = machine()
    agent.directed(1, Directive(0, Phase.RUN, (SlotAssignment(S0, 1, 0), SlotAssignment(S1, 1, 1)), GATHER_FROM), 2.0)
    assert not agent.rank_message(S0, 1, Entered(0), -1, 2.0)
    assert reports(agent.rank_message(S1, 1, Entered(0), -1, 2.0)) == [
        [(S0, SlotPhase.RUNNING), (S1, SlotPhase.RUNNING)]
    ]


def test_comparisons_are_batched_unless_they_differ() -> None:
    agent = running()
    agent.directed(1, Directive(0, Phase.RUN, (SlotAssignment(S0, 1, 0), SlotAssignment(S1, 1, 1)), GATHER_FROM), 3.0)
    same = ResumeCheck(0, 10, Comparison.SAME_LOSS, 11, 1, is_final=False)
    assert not agent.rank_message(S0, 1, same, 10, 3.0)
    (batch,) = agent.rank_message(S1, 1, same, 10, 3.0)
    assert [state.resume_check for state in batch.slots] == [same, same]
    assert reports(agent.rank_message(S0, 1, ResumeCheck(0, 10, Comparison.OTHER_LOSS, 12, 2), 11, 3.0))


def test_exit_reports_are_batched_until_the_last_rank_leaves() -> None:
    agent = aborting()
    assert not agent.rank_message(S0, 1, BACK, 5, 3.0)
    assert reports(agent.rank_message(S1, 1, BACK, 5, 3.0)) == [
        [(S0, SlotPhase.AT_BARRIER), (S1, SlotPhase.AT_BARRIER)]
    ]
    assert agent.deadline() is None


def test_a_late_rank_delays_the_batch_only_briefly() -> None:
    agent = aborting()
    agent.rank_message(S0, 1, BACK, 5, 3.0)
    assert agent.deadline() == 3.0 + GATHER_S
    assert reports(agent.tick({}, 3.0 + GATHER_S)) == [[(S0, SlotPhase.AT_BARRIER)]]


def test_a_death_flushes_the_batch() -> None:
    agent = aborting()
    agent.rank_message(S0, 1, BACK, 5, 3.0)
    assert reports(agent.dying(S1, 1, 5)) == [[(S0, SlotPhase.AT_BARRIER), (S1, SlotPhase.DYING)]]


@pytest.mark.parametrize("is_victim", [False, True])
def test_only_faults_caused_by_peers_are_batched(is_victim: bool) -> None:
    fault = Fault(S0, 1, 0, FaultKind.EXCEPTION, "failed", peer_error=is_victim)
    assert bool(reports(aborting().rank_message(S0, 1, Raised(fault), 5, 3.0))) != is_victim


def test_no_batching_in_a_small_job_or_for_a_rank_that_is_being_killed() -> None:
    for agent in (aborting(GATHER_FROM - 1), aborting(kill=(Kill(S1, 1, "late"),))):
        assert reports(agent.rank_message(S0, 1, BACK, 5, 3.0)) == [[(S0, SlotPhase.AT_BARRIER)]]
