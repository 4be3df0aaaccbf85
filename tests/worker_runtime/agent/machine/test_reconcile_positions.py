"""The ranks of a hung round are located once, and their stacks are reported only on request."""

import msgspec

from perdure.protocol.messages.agent_rank import Entered
from perdure.protocol.messages.controller_agent import Report
from perdure.protocol.reports.position import Operation, Position
from perdure.worker_runtime.agent.machine.actions import LocateRank

from .driving import S0, S1, kinds, run_order, running, stuck

HERE = Position("train.py:7", "step", "", (Operation("1", "dp", "all_reduce", 9, ((0, 1, 1),)),))


def test_each_rank_of_a_round_is_located_once() -> None:
    agent, order = running(), msgspec.structs.replace(run_order(0), locate=True)
    assert agent.directed(1, order, 3.0) == [LocateRank(S0, 1, 0), LocateRank(S1, 1, 0)]
    assert agent.directed(1, order, 3.1) == []
    [reported] = agent.located(S0, 1, 0, HERE, "stacks")
    assert isinstance(reported, Report)
    assert reported.slots[0].position == HERE


def test_an_answer_about_another_process_or_round_is_dropped() -> None:
    agent = running()
    agent.directed(1, msgspec.structs.replace(run_order(0), locate=True), 3.0)
    assert agent.located(S0, 2, 0, HERE, "stacks") == []
    assert agent.located(S0, 1, 1, HERE, "stacks") == []


def test_the_fault_records_that_a_rank_is_in_a_collective() -> None:
    agent = running()
    agent.tick(stuck(2.0), 62.0)
    agent.located(S0, 1, 0, HERE, "stacks")
    fault = agent.slots[S0].state.fault
    assert fault is not None
    assert (fault.place, fault.in_collective) == ("train.py:7", True)


def test_stacks_are_reported_on_request_and_reset_with_the_round() -> None:
    agent = running()
    for slot in (S0, S1):
        agent.located(slot, 1, 0, HERE, f"stacks of {slot}")
    order = msgspec.structs.replace(run_order(0), show=(S1,))
    [reported] = agent.directed(1, order, 3.0)
    assert isinstance(reported, Report)
    [state] = reported.slots
    assert state.position == msgspec.structs.replace(HERE, stacks=f"stacks of {S1}")
    assert Report not in kinds(agent.directed(1, order, 3.1))
    agent.slots[S1].entering = 1
    agent.rank_message(S1, 1, Entered(1), -1, 4.0)
    assert agent.slots[S1].state.position is None
