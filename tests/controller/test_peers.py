"""The controller's sessions: heartbeat timeouts, detection of dead agents, and duplicate agent names."""

import os
import subprocess

from perdure.controller.peers import ACKNOWLEDGE_MANY_WITHIN_S, ACKNOWLEDGE_WITHIN_S, MANY_PEERS, Peer, Peers
from perdure.protocol.host.process_id import ProcessId, boot_id, start_time, this_process
from perdure.protocol.names import AgentName

INTERVAL_S, TIMEOUT_S = 1.0, 3.0


def make_peers(**at: float) -> Peers:
    """Return accepted peers with the given names and times of their last message."""
    peers = Peers()
    for number, (name, when) in enumerate(at.items()):
        peers.accept(peers.greeted(str(number).encode(), number, AgentName(name), when))
    return peers


def names(silent: list[Peer]) -> list[str]:
    return [str(peer.agent) for peer in silent]


def test_a_peer_times_out_while_another_keeps_sending() -> None:
    peers = make_peers(n0=10.0, n1=7.0)
    assert names(peers.drop_timed_out(10.0, INTERVAL_S, TIMEOUT_S)) == ["n1"]
    assert names(peers.all()) == ["n0"]


def test_no_peer_is_dropped_before_the_timeout() -> None:
    assert make_peers(n0=10.0, n1=7.1).drop_timed_out(10.0, INTERVAL_S, TIMEOUT_S) == []


def test_if_all_peers_go_silent_none_is_dropped_until_all_time_out() -> None:
    """The controller may be cut off. Heartbeats are staggered, so their ages differ by up to one interval."""
    peers = make_peers(n0=7.0, n1=7.9)
    assert peers.drop_timed_out(10.5, INTERVAL_S, TIMEOUT_S) == []
    assert names(peers.drop_timed_out(10.9, INTERVAL_S, TIMEOUT_S)) == ["n0", "n1"], "the longest silence first"
    assert len(peers) == 0


def test_a_single_agent_times_out() -> None:
    assert names(make_peers(n0=7.0).drop_timed_out(10.0, INTERVAL_S, TIMEOUT_S)) == ["n0"]


def test_the_death_of_a_process_on_this_machine_is_seen() -> None:
    child = subprocess.Popen(["sleep", "60"])
    try:
        peer = Peers().greeted(b"a", 1, AgentName("n0"), 0.0)
        peer.watch_process(ProcessId(boot_id(), child.pid, start_time(child.pid) or 0))
        assert peer.process is not None
        peers = Peers()
        peers.greeted(b"a", 1, AgentName("n0"), 0.0).watch_process(peer.process)
        assert not peers.is_dead(b"a")
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert peers.is_dead(b"a"), "a zombie is dead"
    finally:
        child.kill()
        child.wait()


def test_a_process_on_another_machine_is_never_known_to_be_dead() -> None:
    peers = Peers()
    me = this_process()
    peers.greeted(b"a", 1, AgentName("n0"), 0.0).watch_process(ProcessId("another boot", me.pid, me.start))
    peers.greeted(b"b", 2, AgentName("n1"), 0.0).watch_process(ProcessId(me.boot, me.pid, me.start + 1))
    assert not peers.is_dead(b"a")
    assert not peers.is_dead(b"b"), "the pid is another process here, so the agent is in another pid namespace"
    assert not peers.is_dead(b"unknown")


def test_hellos_with_the_same_name_are_answered_in_order() -> None:
    """Two agents with the same name may send Hello in one batch. The first is accepted and the second refused."""
    peers = Peers()
    first = peers.greeted(b"a", 1, AgentName("n0"), 0.0)
    second = peers.greeted(b"b", 2, AgentName("n0"), 0.0)
    assert peers.newcomer(AgentName("n0")) is first
    peers.accept(first)
    assert peers.newcomer(AgentName("n0")) is second
    assert peers.is_accepted(first)
    assert not peers.is_accepted(second)
    assert peers.drop(b"b") is None
    # The same session repeats its Hello, because the reply was lost.
    assert peers.greeted(b"a", 1, AgentName("n0"), 1.0) is first
    assert peers.newcomer(AgentName("n0")) is first


def test_the_hello_of_a_disconnected_peer_is_not_answered() -> None:
    peers = Peers()
    peers.greeted(b"a", 1, AgentName("n0"), 0.0)
    peers.drop(b"a")
    assert peers.newcomer(AgentName("n0")) is None


def test_a_hello_is_deferred_while_a_process_on_another_machine_has_the_name() -> None:
    """The old process may have died unnoticed. Its next message or its timeout decides."""
    old, new = ProcessId("boot a", 7, 1), ProcessId("boot b", 7, 1)
    peers = make_peers(n0=10.0)
    peers.all()[0].watch_process(old)
    name = AgentName("n0")
    assert not peers.must_wait(name, old, 11.0), "same process"
    assert not peers.must_wait(name, ProcessId("boot a", 8, 2), 11.0), "same machine, so liveness is known"
    assert not peers.must_wait(AgentName("n1"), new, 11.0), "the name is unused"
    assert peers.must_wait(name, new, 11.0)
    assert peers.must_wait(name, new, 12.0)
    peers.all()[0].last_received_at = 12.5
    assert not peers.must_wait(name, new, 13.0), "the old process is alive, so the new one can be refused"
    other = ProcessId("boot c", 7, 1)
    assert peers.must_wait(name, other, 14.0)
    peers.drop(b"0")
    assert not peers.must_wait(name, other, 15.0)


def test_an_agent_restarted_before_its_old_connection_closed_replaces_it() -> None:
    child = subprocess.Popen(["sleep", "60"])
    try:
        first = ProcessId(boot_id(), child.pid, start_time(child.pid) or 0)
        peers = make_peers(n0=1.0)
        peers.all()[0].watch_process(first)
        again = ProcessId(boot_id(), os.getpid(), 1)
        assert peers.is_replaced(AgentName("n0"), again) is None
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert peers.is_replaced(AgentName("n0"), first) is None
        assert peers.is_replaced(AgentName("n0"), again) == b"0"
    finally:
        child.kill()
        child.wait()


def test_acknowledgements_are_delayed_longer_when_many_peers_are_waiting() -> None:
    peers = make_peers(**{f"n{number}": 0.0 for number in range(MANY_PEERS)})
    for peer in peers.all():
        assert peers.deadline() in (None, ACKNOWLEDGE_WITHIN_S)
        peers.owe(peer, 0.0)
    assert not peers.owed(ACKNOWLEDGE_WITHIN_S)
    assert peers.owed(ACKNOWLEDGE_MANY_WITHIN_S) == peers.all()
