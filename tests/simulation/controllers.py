"""A simulated controller: the real core and the real sessions, around them what the shell does: journal, then act."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from perdure.controller.core.job import Job
from perdure.controller.core.policies.nodes import early_loss
from perdure.controller.core.state.commands import Accept, Command, EndSession, Finished, Log, Refuse, SendDirective
from perdure.controller.core.state.events import (
    Attached,
    Event,
    JournalEntry,
    LinkLost,
    Opened,
    Silent,
    Tick,
    event_of,
)
from perdure.controller.journal.snapshot import decode_state, encode_state
from perdure.controller.peers import Peer, Peers
from perdure.protocol.messages.codec import decode_from_agent, encode_body, pack, unpack
from perdure.protocol.messages.controller_agent import Acknowledge, Hello, Refused, Welcome

from .clockwork import Alarm
from .network import Connection
from .snapshots import assert_same_state

if TYPE_CHECKING:
    from .agents import SimAgent
    from .world import World

_entries = msgspec.msgpack.Decoder(JournalEntry)


class SimController:
    """All incarnations of one job's controller. What outlives a crash is `journal`; `said` is there to compare."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.clock = world.clock
        self.journal: list[bytes] = []
        self.said: list[list[Command]] = []
        self.notices: list[Event] = []
        """These precede the next decision. They bypass the network, so that they use none of a seed's numbers."""
        self.job = Job()
        self.up = False
        self.finished: Finished | None = None
        self.log: list[Log] = []
        self._offset = 0.0
        self._peers = Peers()
        self._behind: dict[bytes, tuple[SimAgent, Connection]] = {}
        self._tick_alarm = Alarm(self.clock, self._tick)
        self._resend_alarm = Alarm(self.clock, self._resend)

    @property
    def now(self) -> float:
        """This incarnation's clock: another machine's, perhaps."""
        return self.clock.now + self._offset

    def start(self) -> None:
        """Lead: for the first time, or from a snapshot and the tail of the journal, which must equal a full replay."""
        replayed = self.job = Job()
        snapshot_at = int(self.clock.now * 1000) % max(len(self.journal), 1)
        for number, record in enumerate(self.journal):
            entry = _entries.decode(record)
            for job in {replayed, self.job}:
                commands = job.on(entry.event, entry.now)
                assert commands == self.said[number], f"replayed record {number} ({entry.event}) decides otherwise"
            if number == snapshot_at:
                self.job = decode_state(encode_state(replayed))
        if self.journal:
            assert_same_state(replayed, self.job)
        self.up = True
        self.finished = None
        self.notices.clear()
        self._offset = self.clock.chance.choice((0.0, 5000.0, -5000.0))
        self._peers = Peers()
        self._behind = {}
        incarnation = self.job.state.incarnation + 1
        self.clock.say("controller", f"incarnation {incarnation}")
        world = self.world
        wall = world.started_at + self.clock.now
        self.decide(Opened("job", 1, incarnation, world.expected, world.settings, wall, past=world.past))
        self._look_for_silence(incarnation)

    def crash(self) -> None:
        """SIGKILL. The journal stays; every connection breaks."""
        if not self.up:
            return
        self.clock.say("controller", "crashes")
        self.up = False
        self._tick_alarm.set(None)
        self._resend_alarm.set(None)
        for agent, connection in self._behind.values():
            connection.open = False
            self.clock.after(0.005, lambda a=agent, c=connection: a.disconnect() if a.connection is c else None)

    # ---- decide -----------------------------------------------------------------------------------------------

    def decide(self, *events: Event) -> None:
        commands: list[Command] = []
        for event in (*self.notices, *events):
            commands += self._take(event)
        self.notices.clear()
        deadline = self.job.deadline()
        if deadline is not None and deadline <= self.now:
            commands += self._take(Tick())
            deadline = self.job.deadline()
            assert deadline is None or deadline > self.now, f"a timer fires for ever: {self.job.state.timers}"
        self.world.check(commands)
        if self.clock.chance.random() < self.world.crash_chance:
            # Between the journal and the deeds: the worst moment to die.
            self.crash()
            self.clock.after(self.clock.chance.uniform(0.1, 5.0), self.world.start_controller)
            return
        for command in commands:
            self._carry_out(command)
        for peer in self._peers.all():
            if peer.owes_ack:
                self._send(peer, 0, encode_body(Acknowledge()))
        self._set_alarms()

    def _take(self, event: Event) -> list[Command]:
        self.journal.append(msgspec.msgpack.encode(JournalEntry(self.now, event)))
        commands = self.job.on(event, self.now)
        self.said.append(commands)
        if any(type(command) is Log and command.event == "node_back" for command in commands):
            self.world.rank_faults = self.job.state.budget.rank_faults  # the only event that may lower the count
        return commands

    def _set_alarms(self) -> None:
        if not self.up:
            return
        deadline = self.job.deadline()
        self._tick_alarm.set(None if deadline is None else deadline - self._offset)
        orders = [peer.orders for peer in self._peers.all()]
        self._resend_alarm.set(min((each.deadline for each in orders if each.order is not None), default=None))

    def _tick(self) -> None:
        if self.up:
            # The clocks differ by an offset, which may round a deadline to just after this instant.
            self.clock.at(self.clock.now + 1e-9, lambda: self.decide() if self.up else None)

    def _carry_out(self, command: Command) -> None:
        match command:
            case SendDirective():
                peer = self._peers.agent(command.agent)
                if peer is not None:
                    peer.note_directive(command.directive, self.clock.now)
                    self._send(peer, peer.orders.seq, encode_body(command.directive))
            case Accept():
                peer = self._peers.newcomer(command.agent)
                if peer is not None:
                    self._peers.accept(peer)
                    self._send(peer, 0, encode_body(Welcome(self.job.state.incarnation, self.world.settings)))
            case Refuse():
                peer = self._peers.newcomer(command.agent)
                if peer is not None:
                    self._send(peer, 0, encode_body(Refused(command.reason)))
            case EndSession():
                self._end_session(self._peers.agent(command.agent))
            case Log():
                self.log.append(command)
                self.clock.say("LOG", f"{command.event}: {command.text}")
            case Finished():
                self.finished = command
                self.clock.say("controller", str(command))

    # ---- sessions ---------------------------------------------------------------------------------------------

    def connected(self, agent: SimAgent) -> None:
        assert agent.connection is not None
        self._behind[_id(agent)] = (agent, agent.connection)

    def broke(self, agent: SimAgent, connection: Connection) -> None:
        """This end learns that a connection is gone."""
        if not self.up or self._behind.get(_id(agent), (None, None))[1] is not connection:
            return
        del self._behind[_id(agent)]
        name = self._peers.drop(_id(agent))
        if name is not None:
            self.decide(LinkLost(name, step=self.world.pinged_step()))

    def received(self, agent: SimAgent, connection: Connection, frame: bytes) -> None:
        if not self.up or self._behind.get(_id(agent), (None, None))[1] is not connection:
            return
        envelope = unpack(frame)
        message = decode_from_agent(envelope.body)
        if isinstance(message, Hello):
            self._peers.greeted(_id(agent), envelope.session, message.agent, self.clock.now)
            self.decide(Attached(message))
            return
        peer = self._peers.of(_id(agent), envelope.session)
        if peer is None:
            return
        peer.note_message(self.clock.now)
        peer.orders.acknowledge(envelope.ack)
        if envelope.seq:
            peer.owes_ack = True
            if not peer.reports.accept(envelope.seq):
                self.decide()
                return
        event = event_of(peer.agent, message)
        self.decide(*([event] if event is not None else []))

    def _send_orders(self, peer: Peer) -> None:
        if peer.orders.order is not None and peer.orders.deadline <= self.clock.now:
            peer.orders.sent_again(self.clock.now)
            self._send(peer, peer.orders.seq, encode_body(peer.orders.order))

    def _send(self, peer: Peer, seq: int, body: bytes) -> None:
        peer.owes_ack = False
        behind = self._behind.get(peer.routing_id)
        if behind is not None:
            agent, connection = behind
            frame = pack("job", self.job.state.incarnation, peer.session, seq, peer.reports.acked, body)
            connection.carry("down", frame, agent.received)

    def _resend(self) -> None:
        if self.up:
            for peer in self._peers.all():
                self._send_orders(peer)
            self._set_alarms()

    def _look_for_silence(self, incarnation: int) -> None:
        if not self.up or self.job.state.incarnation != incarnation:
            return
        limit = self.world.settings.heartbeat_timeout
        for peer in self._peers.all():
            age = self.clock.now - peer.last_received_at
            if age >= limit:
                self._end_session(peer)
                self.decide(Silent(peer.agent, age, self.world.pinged_step()))
        abort_s = early_loss.limit_s(self.job.state)
        if self.up and abort_s is not None and (event := self._peers.ignored_abort(self.clock.now, abort_s)):
            self.decide(event)
        self.clock.after(limit / 10, lambda: self._look_for_silence(incarnation))

    def _end_session(self, peer: Peer) -> None:
        agent, connection = self._behind.pop(peer.routing_id)
        self._peers.drop(peer.routing_id)
        connection.open = False
        self.clock.after(0.01, lambda: agent.disconnect() if agent.connection is connection else None)


def _id(agent: SimAgent) -> bytes:
    return str(agent.process.pid).encode()
