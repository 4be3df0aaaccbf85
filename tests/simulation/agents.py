"""A simulated agent: the real `AgentMachine` with simulated rank processes and a simulated controller connection."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from perdure.protocol.checkpoints import SaveReport, SaveReports
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.messages.agent_rank import FromRank
from perdure.protocol.messages.codec import decode_from_agent, decode_from_controller, encode_body, pack, unpack
from perdure.protocol.messages.controller_agent import (
    PROTOCOL_VERSION,
    Acknowledge,
    Directive,
    ExitRecord,
    Heartbeat,
    Hello,
    InventoryPart,
    Refused,
    Report,
    SlotState,
    StopRequest,
    Welcome,
)
from perdure.protocol.names import AgentName, Slot
from perdure.protocol.reports.position import Position
from perdure.protocol.transport.delivery import ReceiveWindow, ReliableQueue
from perdure.worker_runtime.agent.machine.actions import (
    Action,
    HoldPort,
    KillProcess,
    Leave,
    LocateRank,
    OrderDaemon,
    SendToRank,
    Spawn,
)
from perdure.worker_runtime.agent.machine.machine import AgentMachine
from perdure.worker_runtime.agent.machine.reconcile import JobTerms

from .clockwork import Alarm
from .invariants import may_be_killed
from .network import Connection
from .programs import SimProgram
from .ranks import Hang, SimRank

if TYPE_CHECKING:
    from .world import World

RECONNECT_S = 0.1
HELLO_AGAIN_S = 1.0


class SimAgent:
    """One agent process and its ranks."""

    def __init__(self, world: World, name: AgentName, node: str, slots: int, number: int) -> None:
        self.world = world
        self.clock = world.clock
        self.name = name
        self.node = node
        self.process = ProcessId("boot", number, number)
        self.machine = AgentMachine(name, JobTerms("job", world.settings), slots, is_unmodified=world.plain)
        self.ranks: dict[Slot, SimRank] = {}
        self._starting: dict[Slot, Spawn] = {}
        """Unmodified scripts that are about to start. Killing one at this point cancels its start."""
        self.alive = True
        self.left: Leave | None = None
        self.parted = False
        self.welcomed = False
        self.session = 0
        self.connection: Connection | None = None
        self._queue = ReliableQueue(1.0)
        self._orders = ReceiveWindow(ordered=False)
        self._pending: tuple[SlotState, ...] = ()
        self._saves: tuple[SaveReport, ...] = ()
        self._other: list[bytes] = []
        self._machine_alarm = Alarm(self.clock, self._tick)
        self._link_alarm = Alarm(self.clock, self._poke)
        self._daemon = world.new_daemon(self)
        self._do(self.machine.start(self.clock.now))
        self.clock.after(RECONNECT_S, self._connect)
        self.clock.after(world.settings.heartbeat_interval, self._beat)

    def __repr__(self) -> str:
        return f"{self.name}#{self.process.pid}"

    # ---- the machine ------------------------------------------------------------------------------------------

    def _do(self, actions: list[Action]) -> None:
        for action in actions:
            match action:
                case Spawn() | HoldPort():
                    self._fill(action)
                case SendToRank():
                    rank = self.ranks[action.slot]
                    if rank.generation == action.generation:
                        self.clock.say(self, f"to {rank}: {action.message}")
                        rank.hear(action.message)
                case KillProcess() | LocateRank():
                    self._look_at(action)
                case Report() | SaveReports() | StopRequest():
                    self.push(action)
                case OrderDaemon():
                    if self._daemon is not None:
                        self._daemon.order(action.orders)
                case Leave():
                    self.clock.say(self, f"leaves: {action.code} {action.reason}")
                    self.left = action
                    self.clock.after(2.0, self.die)
                case _:
                    self.clock.say(self, str(action))
        self._machine_alarm.set(self.machine.deadline())

    def _fill(self, action: Spawn | HoldPort) -> None:
        if isinstance(action, HoldPort):
            self.clock.after(0.0005, port_holder(self, action))
            return
        former = self.ranks.get(action.slot)
        assert former is None or not former.alive, f"{action.slot}: a second process beside {former}"
        if action.environ:
            self._starting[action.slot] = action
            self.clock.after(0.01, lambda: self._start_program(action))
            return
        self.ranks[action.slot] = self.world.new_rank(self, action.slot, action.generation)
        self.clock.say(self, f"spawns {action.slot}.{action.generation}")
        self.clock.after(0.01, lambda: self._spawned(action))

    def _spawned(self, action: Spawn) -> None:
        if self.alive:
            self._do(self.machine.spawned(action.slot, action.generation, 1000 + action.generation, self.clock.now))

    def _start_program(self, action: Spawn) -> None:
        if self.alive and self._starting.get(action.slot) is action:
            del self._starting[action.slot]
            self.ranks[action.slot] = SimProgram(self, action.slot, action.generation, action.environ)
            self._spawned(action)

    def _end_program(self, action: KillProcess) -> None:
        rank = self.ranks.get(action.slot)
        if self._starting.pop(action.slot, None) is not None:
            record = ExitRecord(-15)
            self._do(self.machine.exited(action.slot, action.generation, record, -1, self.clock.now))
        elif isinstance(rank, SimProgram) and rank.generation == action.generation:
            self.clock.say(self, f"ends {rank}: {action.why}")
            self.clock.after(
                self.clock.chance.uniform(0.0, self.world.settings.termination_grace_time), rank.terminated
            )

    def _look_at(self, action: KillProcess | LocateRank) -> None:
        if isinstance(action, LocateRank):
            self.clock.after(self.clock.chance.uniform(0.001, 0.003), lambda: self._located(action))
            return
        if self.world.plain:
            self.clock.after(0.0, lambda: self._end_program(action))
            return
        rank = self.ranks[action.slot]
        self.clock.say(self, f"kills {rank}: {action.why}")
        if rank.generation == action.generation and rank.alive:
            may_be_killed(self.world, self, rank, action.why)
            self.clock.after(
                self.clock.chance.uniform(0.0, self.world.settings.termination_grace_time), rank_killer(rank)
            )

    def _located(self, action: LocateRank) -> None:
        """Report the rank's stacks. A rank stuck in a C call still prints them; a suspended one does not."""
        rank = self.ranks[action.slot]
        if self.alive and rank.alive and rank.generation == action.generation:
            place = Position(trouble="is stopped") if rank.hang is Hang.FROZEN else Position("train.py:7", "step")
            self._do(self.machine.located(action.slot, action.generation, action.round, place, "stacks"))

    def rank_said(self, rank: SimRank, message: FromRank, step: int) -> None:
        if self.alive:
            self.clock.say(rank, str(message))
            self.machine.note_before_restore(rank.slot, rank.generation, rank.is_before_restore)
            self._do(self.machine.rank_message(rank.slot, rank.generation, message, step, self.clock.now))

    def rank_died(self, rank: SimRank, code: int) -> None:
        if not self.alive:
            return
        self.machine.note_before_restore(rank.slot, rank.generation, rank.is_before_restore)
        if self.clock.chance.random() < 0.5:
            self._do(self.machine.dying(rank.slot, rank.generation, rank.step))
            self.clock.after(self.clock.chance.uniform(0.0, self.world.exit_delay_s), lambda: self._buried(rank, code))
        else:
            self._buried(rank, code)

    def _buried(self, rank: SimRank, code: int) -> None:
        if self.alive:
            self.clock.say(rank, f"exit {code}")
            record = ExitRecord(code, stderr=rank.stderr)
            self._do(self.machine.exited(rank.slot, rank.generation, record, rank.step, self.clock.now))

    def _tick(self) -> None:
        if not self.alive:
            return
        now = self.clock.now
        for rank in self.ranks.values():
            rank.walk()
        pages = {slot: self.ranks[slot].progress() for slot in self.machine.slots_to_check(now)}
        self._do(self.machine.tick(pages, now))
        deadline = self.machine.deadline()
        assert deadline is None or deadline > now, f"{self} wants to be woken in the past: {deadline} at {now}"

    def stop(self, code: int, reason: str) -> None:
        if self.alive:
            self._do(self.machine.stop(code, reason, self.clock.now))

    def die(self) -> None:
        """End the agent process. Its guard process kills the ranks."""
        self.alive = False
        self.disconnect()
        for rank in self.ranks.values():
            rank.die(-9)

    # ---- the link ---------------------------------------------------------------------------------------------

    def _connect(self) -> None:
        if not self.alive or self.connection is not None:
            return
        controller = self.world.controller
        if self.parted or not controller.up:
            self.clock.after(RECONNECT_S, self._connect)
            return
        self.connection = Connection(self.clock, self.world.weather)
        controller.connected(self)
        self.session = self.clock.chance.getrandbits(63)
        self._orders.reset()
        states = list(self._pending)
        for body in self._queue.reset():
            message = decode_from_agent(body)
            if isinstance(message, Report):
                states.extend(message.slots)
            elif isinstance(message, SaveReports):
                self._saves += message.reports
            else:
                self._other.append(body)
        self._pending = tuple(states)
        self.welcomed = False
        self._say_hello(self.session)

    def disconnect(self) -> None:
        """Handle the loss of the connection on the agent's side."""
        if self.connection is None:
            return
        self.connection.open = False
        self.connection = None
        if self.welcomed:
            self.welcomed = False
            self._do(self.machine.link_lost(self.clock.now))
        if self.alive:
            self.clock.after(RECONNECT_S, self._connect)

    def _say_hello(self, session: int) -> None:
        if not self.alive or self.welcomed or session != self.session or self.connection is None:
            return
        hello = Hello(
            PROTOCOL_VERSION, self.name, self.node, self.node, "127.0.0.1", self.process.pid, self.world.expected,
            self.process, self.machine.incarnation, self.machine.states(), self._pending, self._saves,
        )  # fmt: skip
        self._send(0, encode_body(hello))
        self.clock.after(HELLO_AGAIN_S, lambda: self._say_hello(session))

    def push(self, message: Report | StopRequest | SaveReports | InventoryPart) -> None:
        self._queue.push(encode_body(message), self.clock.now)
        self._poke()

    def _poke(self) -> None:
        if self.welcomed and self.alive:
            for seq, body in self._queue.due(self.clock.now):
                self._send(seq, body)
            self._link_alarm.set(self._queue.deadline())

    def _send(self, seq: int, body: bytes) -> None:
        if self.connection is not None:
            frame = pack("job", self.machine.incarnation, self.session, seq, self._orders.acked, body)
            connection = self.connection
            connection.carry("up", frame, lambda got: self.world.controller.received(self, connection, got))

    def _beat(self) -> None:
        if self.alive:
            if self.welcomed:
                self._send(0, encode_body(Heartbeat()))
            self.clock.after(self.world.settings.heartbeat_interval, self._beat)

    def received(self, frame: bytes) -> None:
        envelope = unpack(frame)
        message = decode_from_controller(envelope.body)
        if not self.alive or envelope.session != self.session:
            return
        if isinstance(message, Refused):
            self._do(self.machine.refused(message.reason, self.clock.now))
            return
        if isinstance(message, Welcome) and not self.welcomed:
            self.welcomed = True
            self._pending, self._saves = (), ()
            others, self._other = self._other, []
            for body in others:
                self._queue.push(body, self.clock.now)
            self._do(self.machine.welcomed(message.incarnation, message.settings))
            self.world.welcomed(self)
        elif not self.welcomed:
            return
        self._queue.acknowledge(envelope.ack)
        if envelope.seq and self._orders.accept(envelope.seq):
            assert isinstance(message, Directive)
            self._obey(envelope.incarnation, message)
        if envelope.seq:
            self._send(0, encode_body(Acknowledge()))
        self._poke()

    def _obey(self, incarnation: int, directive: Directive) -> None:
        before = self.machine.directive, self.machine.incarnation
        self.clock.say(self, f"is told {directive.phase.value} {directive.round}")
        if directive.from_script and incarnation == self.machine.incarnation:  # as `Agent._directed` does
            settings = replace(self.machine.job.settings, **directive.from_script)
            if settings != self.machine.job.settings:
                self._do(self.machine.welcomed(incarnation, settings))
        self._do(self.machine.directed(incarnation, directive, self.clock.now))
        if incarnation < before[1]:
            assert self.machine.directive is before[0], f"{self} obeyed incarnation {incarnation} after {before[1]}"


def port_holder(agent: SimAgent, action: HoldPort) -> Callable[[], None]:
    def hold() -> None:
        if agent.alive:
            agent._do(agent.machine.port_held(action.slot, action.generation, 9000, agent.clock.now))  # pyright: ignore[reportPrivateUsage]

    return hold


def rank_killer(rank: SimRank) -> Callable[[], None]:
    return lambda: rank.die(-9)
