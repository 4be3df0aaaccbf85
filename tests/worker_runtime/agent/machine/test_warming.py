"""When an agent starts, interrupts and gives up the warm-up of a hot spare."""

import msgspec

from perdure.protocol.messages.agent_rank import Interrupt, Ready, WarmUpEnded
from perdure.protocol.messages.controller_agent import Directive, ExitRecord, Phase, SlotAssignment, Stage
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.actions import KillProcess

from .test_machine import S0, S1, kinds, lines_of, machine, run_order, sent, stage

TRAINS = msgspec.structs.replace(run_order(0, SlotAssignment(S0, 1, 0)), warms_spares=True)


def warming_up():
    agent = machine(Settings(warm_spares=True, startup_timeout=100.0))
    assert sent(agent.directed(1, run_order(0, SlotAssignment(S0, 1, 0)), 2.0), S1) == []
    (enter,) = sent(agent.directed(1, TRAINS, 10.0), S1)
    assert (enter.warms_up, enter.rank, enter.world_size, enter.resume) == (True, 1, 2, None)
    assert stage(agent, S1) is Stage.STARTING
    return agent


def test_a_warm_up_that_hangs_gives_one_line_and_a_cold_spare():
    agent = warming_up()
    assert agent.deadline() == 110.0
    actions = agent.tick({}, 110.0)
    assert KillProcess in kinds(actions)
    actions += agent.exited(S1, 1, ExitRecord(-9), -1, 111.0)
    assert [line.event for line in lines_of(actions)] == ["warm_up"]
    assert agent.slots[S1].state.fault is None

    agent.directed(1, msgspec.structs.replace(TRAINS, generations={S1: 2}), 112.0)
    agent.spawned(S1, 2, 1001, 112.0)
    assert sent(agent.rank_message(S1, 2, Ready(port=9001), -1, 113.0), S1) == []
    assert stage(agent, S1) is Stage.GATE


def test_an_interrupted_warm_up_may_clean_up_and_is_repeated():
    agent = warming_up()
    (interrupt,) = sent(agent.directed(1, Directive(0, Phase.ABORT), 20.0), S1)
    assert isinstance(interrupt, Interrupt)
    assert agent.deadline() == 21.0
    agent.rank_message(S1, 1, WarmUpEnded(), -1, 20.5)
    assert agent.deadline() == 30.5
    agent.rank_message(S1, 1, Ready(port=9000), -1, 22.0)
    assert stage(agent, S1) is Stage.GATE
    (enter,) = sent(agent.directed(1, msgspec.structs.replace(TRAINS, round=1), 23.0), S1)
    assert enter.warms_up


def test_a_process_that_gets_a_rank_as_its_warm_up_begins_is_not_killed():
    agent = warming_up()
    agent.directed(1, run_order(1, SlotAssignment(S1, 1, 0)), 20.0)
    assert KillProcess not in kinds(agent.tick({}, 22.0))
    (enter,) = sent(agent.rank_message(S1, 1, Ready(port=9000), -1, 23.0), S1)
    assert not enter.warms_up


def test_the_successor_of_a_process_whose_cleanup_was_in_the_way_warms_up():
    agent = warming_up()
    agent.rank_message(S1, 1, WarmUpEnded(), -1, 19.0)
    agent.directed(1, Directive(0, Phase.ABORT), 20.0)
    assert KillProcess in kinds(agent.tick({}, 30.0))
    agent.exited(S1, 1, ExitRecord(-9), -1, 31.0)
    agent.directed(1, msgspec.structs.replace(TRAINS, round=1, generations={S1: 2}), 32.0)
    agent.spawned(S1, 2, 1001, 32.0)
    (enter,) = sent(agent.rank_message(S1, 2, Ready(port=9001), -1, 33.0), S1)
    assert enter.warms_up
