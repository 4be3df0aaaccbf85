"""Cancelled checkpoints are sent once to each rank of the round."""

import msgspec

from perdure.protocol.checkpoints import SaveId
from perdure.protocol.messages.agent_rank import CancelSaves, Enter, Entered, Interrupt, Ready, Returned
from perdure.protocol.messages.controller_agent import Directive, Phase

from .driving import S0, S1, SETTINGS, machine, run_order, running, sent

FIRST, SECOND, THIRD = (SaveId(step, 7, 0) for step in (10, 20, 30))


def giving_up(*saves: SaveId, round: int = 0) -> Directive:
    return msgspec.structs.replace(run_order(round), cancelled=saves)


def test_each_rank_is_notified_once_per_cancelled_checkpoint() -> None:
    agent = running()
    actions = agent.directed(1, giving_up(FIRST), 3.0)
    assert [sent(actions, slot) for slot in (S0, S1)] == [[CancelSaves((FIRST,))]] * 2
    assert sent(agent.directed(1, giving_up(FIRST), 3.1)) == []
    assert sent(agent.directed(1, giving_up(FIRST, SECOND), 3.2)) == [CancelSaves((SECOND,))]
    assert sent(agent.directed(1, giving_up(SECOND), 3.3)) == []
    assert sent(agent.directed(1, giving_up(SECOND, THIRD), 3.4)) == [CancelSaves((THIRD,))]
    agent.welcomed(2, SETTINGS)
    assert sent(agent.directed(2, giving_up(SECOND, THIRD), 3.5)) == []


def test_a_rank_is_notified_from_its_entry_until_all_ranks_have_returned() -> None:
    agent = machine()
    assert [type(message) for message in sent(agent.directed(1, giving_up(FIRST), 2.0))] == [Enter]
    assert sent(agent.rank_message(S0, 1, Entered(0), -1, 2.1)) == [CancelSaves((FIRST,))]
    agent.rank_message(S0, 1, Returned(0), 5, 2.2)
    actions = agent.directed(1, giving_up(FIRST, SECOND), 2.3)
    assert sent(actions) == [CancelSaves((SECOND,))]
    assert sent(actions, S1) == [], "the rank is still entering"
    assert sent(agent.rank_message(S1, 1, Entered(0), -1, 2.4), S1) == [CancelSaves((FIRST, SECOND))]


def test_cancellations_are_reset_with_the_round() -> None:
    agent = running()
    agent.directed(1, giving_up(FIRST), 3.0)
    assert [type(m) for m in sent(agent.directed(1, Directive(0, Phase.ABORT, cause="a fault"), 4.0))] == [Interrupt]
    agent.rank_message(S0, 1, Ready(round=0, port=9000), 5, 4.1)
    again = SaveId(10, 7, 1)
    assert [type(message) for message in sent(agent.directed(1, giving_up(again, round=1), 5.0))] == [Enter]
    assert sent(agent.rank_message(S0, 1, Entered(1), -1, 5.1)) == [CancelSaves((again,))]


def test_a_rank_in_another_round_is_not_notified() -> None:
    agent = running()
    reported = sent(agent.directed(1, giving_up(SaveId(10, 7, 1), round=1), 3.0))
    assert [type(message) for message in reported] == [Interrupt]
