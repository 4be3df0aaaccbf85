"""Disconnects are attributed to the right peer when descriptors are reused and monitor events are read late."""

import zmq
from hypothesis import given
from hypothesis import strategies as st

from perdure.protocol.transport.connections import RouterConnections
from perdure.protocol.transport.wire import MonitorEvent


def accepted(descriptor: int) -> MonitorEvent:
    return MonitorEvent(int(zmq.EVENT_ACCEPTED), descriptor)


def disconnected(descriptor: int) -> MonitorEvent:
    return MonitorEvent(int(zmq.EVENT_DISCONNECTED), descriptor)


def test_a_disconnect_is_reported_once_with_its_peer() -> None:
    connections = RouterConnections()
    connections.record_event(accepted(7))
    connections.record_message(b"a", 7)
    connections.record_message(b"a", 7)
    connections.record_event(disconnected(7))
    assert len(connections) == 1
    assert connections.take_ended(connections.ended) == [b"a"]
    assert (connections.take_ended(1), len(connections), connections.ended) == ([], 0, 0)


def test_a_late_disconnect_does_not_affect_the_next_connection_on_the_descriptor() -> None:
    connections = RouterConnections()
    connections.record_event(accepted(7))
    connections.record_event(disconnected(7))
    connections.record_event(accepted(7))
    connections.record_message(b"new", 7)
    assert connections.take_ended(connections.ended) == []
    assert connections.refusals == {"ended without a message": 1}
    connections.record_event(disconnected(7))
    assert connections.take_ended(1) == [b"new"]


def test_a_reconnected_peer_is_not_reported_as_disconnected() -> None:
    connections = RouterConnections()
    connections.record_event(accepted(7))
    connections.record_message(b"a", 7)
    connections.record_event(accepted(8))
    connections.record_message(b"a", 8)
    connections.record_event(disconnected(7))
    assert connections.take_ended(1) == []
    connections.record_event(disconnected(8))
    assert connections.take_ended(1) == [b"a"]


def test_a_replaced_connection_is_reported_without_a_disconnect_event() -> None:
    connections = RouterConnections()
    connections.record_event(accepted(7))
    connections.record_message(b"a", 7)
    connections.record_event(accepted(7))
    connections.record_message(b"b", 7)
    assert connections.take_ended(connections.ended) == [b"a"]
    assert len(connections) == 1


def test_a_peer_whose_first_message_is_read_after_its_disconnect_is_still_reported() -> None:
    connections = RouterConnections()
    connections.record_event(accepted(7))
    connections.record_event(disconnected(7))
    assert connections.take_ended(1) == []
    connections.record_message(b"a", 7)
    assert connections.take_ended(connections.ended) == [b"a"]


@given(st.lists(st.tuples(st.integers(0, 3), st.booleans(), st.booleans()), max_size=60))
def test_every_peer_that_sent_a_message_and_disconnected_is_reported_exactly_once(
    steps: list[tuple[int, bool, bool]],
) -> None:
    """Peers connect and disconnect on four descriptors, and disconnects are collected at random times."""
    connections = RouterConnections()
    occupant: dict[int, bytes] = {}
    ended: list[bytes] = []
    reported: list[bytes] = []
    for number, (descriptor, sends, reader_takes) in enumerate(steps):
        if descriptor in occupant:
            connections.record_event(disconnected(descriptor))
            peer = occupant.pop(descriptor)
            if peer:
                ended.append(peer)
        else:
            connections.record_event(accepted(descriptor))
            occupant[descriptor] = b"%d" % number if sends else b""
            if sends:
                connections.record_message(occupant[descriptor], descriptor)
        if reader_takes:
            reported += connections.take_ended(connections.ended)
    reported += connections.take_ended(connections.ended)
    assert reported == ended
    assert len(connections) == sum(1 for peer in occupant.values() if peer)
