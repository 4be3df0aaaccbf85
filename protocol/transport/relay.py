"""What a relay does with frames: it gathers those of its members for the controller, and deals out the controller's.

No IO and no clock; `now` is an argument. A relay promises nothing. Sequence numbers and acknowledgements are those
between a member and the controller, and both repeat on their own connection what a relay has lost.
"""

from collections.abc import Iterator
from math import inf

from msgspec.structs import replace

from ..messages.codec import MESSAGE_LIMIT, BadMessage, decode_from_agent, encode_beats, encode_body, pack, unpack
from ..messages.controller_agent import (
    Acknowledge,
    Forward,
    FromMember,
    Heartbeat,
    Relayable,
    Relayed,
    Report,
    StopRequest,
)

PAUSE_S = 0.01
"""Between two messages to the controller. So a report that comes alone does not wait at all."""
BEATS_WAIT_S = 1.0
"""How long heartbeats wait for each other, unless the next ones would come sooner."""
BODY_LIMIT = MESSAGE_LIMIT // 4
"""Bytes. A member sends a longer message directly, and a relay gathers no further when it has so much."""


def is_urgent(message: Relayable) -> bool:
    """Whether no relay must hold it up: of equal faults the first that comes is taken for the cause."""
    if isinstance(message, Report):
        return any(slot.exit is not None or (slot.fault and not slot.fault.peer_error) for slot in message.slots)
    return isinstance(message, StopRequest)


class BeatRoute:
    """Which heartbeats of a member may go through its relay: none whose loss could make a healthy job look silent."""

    def __init__(self, interval_s: float, timeout_s: float) -> None:
        self._spared_s = timeout_s / 2 - interval_s
        self._direct_at = -inf

    def may_be_relayed(self, beat: Heartbeat, now: float) -> bool:
        """If not, it counts as sent directly."""
        if now < self._direct_at + self._spared_s and not beat.quiet_s:
            return True
        self._direct_at = now
        return False


class Relay:
    """Serves the members of one group, for one controller."""

    def __init__(self, job: str, incarnation: int, heartbeat_interval_s: float) -> None:
        self._job = job
        self._incarnation = incarnation
        self._beats_wait_s = min(heartbeat_interval_s, BEATS_WAIT_S)
        self._members: dict[int, bytes] = {}
        """The routing id of each session."""
        self._gathered: list[FromMember] = []
        self._beats: dict[int, Heartbeat] = {}
        self._nbytes = 0
        self._sent_at = -inf
        self.deadline = inf
        """When `take` is to be called; to be looked at after each call of `gather`."""

    def gather(self, routing_id: bytes, frame: bytes, now: float) -> None:
        """Take a frame of a member. Raises BadMessage."""
        envelope = unpack(frame)
        message = decode_from_agent(envelope.body)
        if envelope.job != self._job or len(envelope.body) > BODY_LIMIT or not isinstance(message, Relayable):
            what = f"a {type(message).__name__} of {len(frame)} bytes, of job {envelope.job[:80]!r}"
            raise BadMessage(f"{what}, is nothing for this relay")
        self._members[envelope.session] = routing_id
        if isinstance(message, Heartbeat):
            self._beats[envelope.session] = message  # the newest says all that the one before it did
            latest = now + self._beats_wait_s
        else:
            self._gathered.append(FromMember(envelope.session, envelope.seq, envelope.ack, message))
            latest = self._sent_at + PAUSE_S
        self._nbytes += len(frame)
        self.deadline = min(self.deadline, latest if self._nbytes < BODY_LIMIT else now)

    def take(self, now: float) -> Relayed:
        """All that was gathered, for the controller."""
        gathered = Relayed(tuple(self._gathered), tuple(self._beats), encode_beats([*self._beats.values()]))
        self._beats.clear()
        self._gathered.clear()
        self._nbytes, self._sent_at, self.deadline = 0, now, inf
        return gathered

    def deal_out(self, forward: Forward) -> Iterator[tuple[bytes, bytes]]:
        """For each member its routing id, and the frame that the controller would have sent it."""
        for each in forward.members:
            if (routing_id := self._members.get(each.session)) is None:
                continue
            message = Acknowledge()
            if each.seq:
                message = replace(forward.directives[each.directive], seats=each.seats, group_rank=each.group_rank)
            yield routing_id, pack(self._job, self._incarnation, each.session, each.seq, each.ack, encode_body(message))
