"""Sessions as the controller sees them: who counts as silent, and whose death can be seen."""

import os
import subprocess

from perdure.controller.peers import ACKNOWLEDGE_MANY_WITHIN_S, ACKNOWLEDGE_WITHIN_S, MANY, Peer, Peers
from perdure.protocol.host.process_id import ProcessId, boot_id, start_time, this_process
from perdure.protocol.names import AgentName

INTERVAL_S, TIMEOUT_S = 1.0, 3.0


def heard(**at: float) -> Peers:
    """Accepted sessions of these agents, and when each was last heard."""
    peers = Peers()
    for number, (name, when) in enumerate(at.items()):
        peers.accept(peers.greeted(str(number).encode(), number, AgentName(name), when))
    return peers


def names(silent: list[Peer]) -> list[str]:
    return [str(peer.agent) for peer in silent]


def test_one_that_missed_its_beat_while_another_was_heard_is_silent() -> None:
    peers = heard(n0=10.0, n1=7.0)
    assert names(peers.take_silent(10.0, INTERVAL_S, TIMEOUT_S)) == ["n1"]
    assert names(peers.all()) == ["n0"]


def test_nobody_is_silent_before_its_time() -> None:
    assert heard(n0=10.0, n1=7.1).take_silent(10.0, INTERVAL_S, TIMEOUT_S) == []


def test_if_nobody_was_heard_since_all_are_waited_for() -> None:
    """It may be this end that is cut off: beats come at different moments, so their ages differ by an interval."""
    peers = heard(n0=7.0, n1=7.9)
    assert peers.take_silent(10.5, INTERVAL_S, TIMEOUT_S) == []
    assert names(peers.take_silent(10.9, INTERVAL_S, TIMEOUT_S)) == ["n0", "n1"], "the longest silence first"
    assert len(peers) == 0


def test_a_lonely_agent_is_silent_in_its_time() -> None:
    assert names(heard(n0=7.0).take_silent(10.0, INTERVAL_S, TIMEOUT_S)) == ["n0"]


def test_the_death_of_a_process_on_this_machine_is_seen() -> None:
    child = subprocess.Popen(["sleep", "60"])
    try:
        peer = Peers().greeted(b"a", 1, AgentName("n0"), 0.0)
        peer.look_for(ProcessId(boot_id(), child.pid, start_time(child.pid) or 0))
        assert peer.process is not None
        peers = Peers()
        peers.greeted(b"a", 1, AgentName("n0"), 0.0).look_for(peer.process)
        assert not peers.is_dead(b"a")
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert peers.is_dead(b"a"), "a zombie is dead"
    finally:
        child.kill()
        child.wait()


def test_of_another_machine_nothing_is_known() -> None:
    peers = Peers()
    me = this_process()
    peers.greeted(b"a", 1, AgentName("n0"), 0.0).look_for(ProcessId("another boot", me.pid, me.start))
    peers.greeted(b"b", 2, AgentName("n1"), 0.0).look_for(ProcessId(me.boot, me.pid, me.start + 1))
    assert not peers.is_dead(b"a")
    assert not peers.is_dead(b"b"), "another process has that pid here: it lives in another pid namespace"
    assert not peers.is_dead(b"nobody")


def test_who_asks_under_one_name_is_answered_in_turn() -> None:
    """Two agents with one name may say Hello in one batch: the first is welcomed, the second refused."""
    peers = Peers()
    first = peers.greeted(b"a", 1, AgentName("n0"), 0.0)
    second = peers.greeted(b"b", 2, AgentName("n0"), 0.0)
    assert peers.newcomer(AgentName("n0")) is first
    peers.accept(first)
    assert peers.newcomer(AgentName("n0")) is second
    assert peers.is_accepted(first)
    assert not peers.is_accepted(second)
    assert peers.drop(b"b") is None
    # The same session asks again, since the answer was lost.
    assert peers.greeted(b"a", 1, AgentName("n0"), 1.0) is first
    assert peers.newcomer(AgentName("n0")) is first


def test_who_is_gone_is_not_answered() -> None:
    peers = Peers()
    peers.greeted(b"a", 1, AgentName("n0"), 0.0)
    peers.drop(b"a")
    assert peers.newcomer(AgentName("n0")) is None


def test_a_name_that_a_process_of_another_machine_has() -> None:
    """The other one may have died unseen: its next sign of life, or its silence, tells."""
    old, new = ProcessId("boot a", 7, 1), ProcessId("boot b", 7, 1)
    peers = heard(n0=10.0)
    peers.all()[0].look_for(old)
    name = AgentName("n0")
    assert not peers.must_wait(name, old, 11.0), "it is the same"
    assert not peers.must_wait(name, ProcessId("boot a", 8, 2), 11.0), "of the same machine, where death is seen"
    assert not peers.must_wait(AgentName("n1"), new, 11.0), "nobody has that name"
    assert peers.must_wait(name, new, 11.0)
    assert peers.must_wait(name, new, 12.0)
    peers.all()[0].heard_at = 12.5
    assert not peers.must_wait(name, new, 13.0), "it lives, so the other one can be refused"
    other = ProcessId("boot c", 7, 1)
    assert peers.must_wait(name, other, 14.0)
    peers.drop(b"0")
    assert not peers.must_wait(name, other, 15.0)


def test_one_that_was_killed_and_started_again_before_its_connection_closed() -> None:
    child = subprocess.Popen(["sleep", "60"])
    try:
        first = ProcessId(boot_id(), child.pid, start_time(child.pid) or 0)
        peers = heard(n0=1.0)
        peers.all()[0].look_for(first)
        again = ProcessId(boot_id(), os.getpid(), 1)
        assert peers.is_replaced(AgentName("n0"), again) is None
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert peers.is_replaced(AgentName("n0"), first) is None
        assert peers.is_replaced(AgentName("n0"), again) == b"0"
    finally:
        child.kill()
        child.wait()


def test_many_agents_wait_longer_for_an_order_that_acknowledges_their_reports() -> None:
    peers = heard(**{f"n{number}": 0.0 for number in range(MANY)})
    for peer in peers.all():
        assert peers.deadline() in (None, ACKNOWLEDGE_WITHIN_S)
        peers.owe(peer, 0.0)
    assert not peers.owed(ACKNOWLEDGE_WITHIN_S)
    assert peers.owed(ACKNOWLEDGE_MANY_WITHIN_S) == peers.all()
