"""Delivery under loss, duplication and reordering, in simulated time."""

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.protocol.transport.delivery import BACKOFF, LatestQueue, LinkFull, ReceiveWindow, ReliableQueue

Frame = tuple[int, bytes]


class Network:
    """A simulated network that drops, duplicates and reorders frames until `reliable` is set."""

    def __init__(self, seed: int, loss: float) -> None:
        self._random = random.Random(seed)
        self._loss = loss
        self.reliable = False

    def carry(self, frames: list[Frame]) -> list[Frame]:
        if self.reliable:
            return frames
        arrived: list[Frame] = []
        for frame in frames:
            copies = 0 if self._random.random() < self._loss else self._random.choice((1, 1, 2))
            arrived.extend([frame] * copies)
        if self._random.random() < 0.5:
            self._random.shuffle(arrived)
        return arrived


def deliver(queue: ReliableQueue, window: ReceiveWindow, network: Network, now: float) -> list[bytes]:
    """Send the due frames, send the acknowledgement back, and return the bodies that the receiver accepted."""
    taken = [body for seq, body in network.carry(queue.due(now)) if window.accept(seq)]
    for seq, _ in network.carry([(window.acked, b"")]):
        queue.acknowledge(seq)
    return taken


@given(
    seed=st.integers(0, 2**32),
    loss=st.sampled_from((0.0, 0.2, 0.6, 0.95)),
    pushes=st.lists(st.integers(0, 4), max_size=40),
)
def test_every_body_arrives_once_and_in_order(seed: int, loss: float, pushes: list[int]) -> None:
    queue, window, network = ReliableQueue(resend_after_s=1.0), ReceiveWindow(ordered=True), Network(seed, loss)
    sent: list[bytes] = []
    taken: list[bytes] = []
    now = 100.0
    for count in pushes:
        for _ in range(count):
            sent.append(b"%d" % len(sent))
            queue.push(sent[-1], now)
        taken += deliver(queue, window, network, now)
        now += 0.4
    network.reliable = True
    while (deadline := queue.deadline()) is not None:
        assert deadline <= now + BACKOFF
        now = max(now, deadline)
        taken += deliver(queue, window, network, now)
    assert taken == sent
    assert len(queue) == 0


@given(seed=st.integers(0, 2**32), loss=st.sampled_from((0.2, 0.6, 0.95)), pushes=st.lists(st.booleans(), max_size=40))
def test_the_newest_body_arrives_and_is_never_followed_by_an_older_one(
    seed: int, loss: float, pushes: list[bool]
) -> None:
    queue, window, network = LatestQueue[bytes](resend_after_s=1.0), ReceiveWindow(ordered=False), Network(seed, loss)
    pushed = 0
    taken: list[bytes] = []

    def exchange() -> None:
        assert queue.order is not None
        taken.extend(body for seq, body in network.carry([(queue.seq, queue.order)]) if window.accept(seq))
        for seq, _ in network.carry([(window.acked, b"")]):
            queue.acknowledge(seq)

    for turn, push in enumerate(pushes):
        if push:
            pushed += 1
            queue.sent(b"%d" % pushed, 0.4 * turn)
            exchange()
        elif queue.deadline <= 0.4 * turn:
            queue.sent_again(0.4 * turn)
            exchange()
    network.reliable = True
    while queue.deadline < math.inf:
        exchange()
    numbers = [int(body) for body in taken]
    assert numbers == sorted(set(numbers))
    assert pushed == (numbers[-1] if numbers else 0)


def test_nothing_is_resent_early_and_the_timeout_doubles_until_an_acknowledgement() -> None:
    queue = ReliableQueue(resend_after_s=1.0)
    assert queue.deadline() is None
    queue.push(b"a", 10.0)
    assert queue.deadline() == 10.0
    assert queue.due(10.0) == [(1, b"a")]
    queue.push(b"b", 10.5)
    assert queue.due(10.5) == [(2, b"b")]
    assert queue.due(10.9) == []
    waits: list[float] = []
    now = 10.0
    for _ in range(6):
        deadline = queue.deadline()
        assert deadline is not None
        waits.append(deadline - now)
        now = deadline
        assert queue.due(now) == [(1, b"a"), (2, b"b")]
    assert waits == [1.0, 2.0, 4.0, 8.0, 8.0, 8.0]
    queue.acknowledge(1)
    queue.due(now + 8.0)
    assert queue.deadline() == now + 10.0


@pytest.mark.parametrize("seq", [0, -1, 3, 10**9])
def test_an_acknowledgement_of_an_unsent_message_is_ignored(seq: int) -> None:
    queue = ReliableQueue(resend_after_s=1.0)
    queue.push(b"a", 0.0)
    queue.push(b"b", 0.0)
    queue.due(0.0)
    queue.push(b"never sent", 0.0)
    queue.acknowledge(seq)
    assert len(queue) == 3


def test_reset_returns_the_unacknowledged_bodies() -> None:
    queue = ReliableQueue(resend_after_s=1.0)
    for body in (b"a", b"b", b"c"):
        queue.push(body, 0.0)
    queue.due(0.0)
    queue.acknowledge(1)
    queue.push(b"d", 0.0)
    assert queue.reset() == [b"b", b"c", b"d"]
    assert (len(queue), queue.deadline(), queue.reset()) == (0, None, [])
    queue.push(b"e", 1.0)
    assert queue.due(1.0) == [(1, b"e")]


def test_acknowledging_an_older_message_keeps_the_newest_pending() -> None:
    queue = LatestQueue[str](resend_after_s=1.0)
    queue.sent("old", 0.0)
    queue.sent_again(1.0)
    assert queue.deadline == 3.0
    assert queue.sent("new", 1.5) == 2
    queue.acknowledge(1)
    queue.acknowledge(3)  # never sent
    assert (queue.order, queue.deadline) == ("new", 2.5)
    queue.acknowledge(2)
    assert (queue.order, queue.deadline) == (None, math.inf)


def test_a_full_queue_raises_and_keeps_its_messages() -> None:
    queue = ReliableQueue(resend_after_s=1.0, limit=2)
    queue.push(b"a", 0.0)
    queue.push(b"b", 0.0)
    with pytest.raises(LinkFull, match="2 messages"):
        queue.push(b"c", 0.0)
    assert queue.due(0.0) == [(1, b"a"), (2, b"b")]


def test_ordered_and_unordered_windows_accept_only_new_sequence_numbers() -> None:
    ordered, latest = ReceiveWindow(ordered=True), ReceiveWindow(ordered=False)
    assert [ordered.accept(seq) for seq in (1, 3, 2, 2, 3, 0)] == [True, False, True, False, True, False]
    assert [latest.accept(seq) for seq in (1, 5, 3, 5, 6, 0)] == [True, True, False, False, True, False]
    assert (ordered.acked, latest.acked) == (3, 6)
    ordered.reset()
    assert ordered.accept(1)
