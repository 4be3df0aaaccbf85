"""Simulates many agents in one process for `scale.py`, with real sockets, encryption and messages, but no ranks.

Each agent sends what a real one would for ranks that respond instantly (`worker_runtime/agent/machine/gathering.py`).
Its ranks are idle when it joins. The agents share one libzmq context and one minimal event loop, because they compete
with the controller for this machine's cores.

Commands arrive on standard input: `join` connects the agents, `fault` reports an exception in a rank of the first
agent, and `calm` slows heartbeats to the default interval. The process exits at the end of its input.
"""

import argparse
import gc
import heapq
import os
import secrets
import select
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Protocol

import zmq
import zmq.backend
from events import Events
from msgspec.structs import replace

from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.messages.codec import decode_from_controller, encode_body, pack, unpack
from perdure.protocol.messages.controller_agent import (
    PROTOCOL_VERSION,
    SAVES_REMEMBERED,
    Acknowledge,
    Directive,
    FromAgent,
    Heartbeat,
    Hello,
    Phase,
    RankBeat,
    Report,
    SlotPhase,
    SlotState,
    abridged,
)
from perdure.protocol.names import AgentName, slot_name
from perdure.protocol.reports.step_times import StepTimes
from perdure.protocol.run_files.endpoint import Endpoint
from perdure.protocol.run_files.keys import JobKeys, load_keys
from perdure.protocol.transport.delivery import ReceiveWindow, ReliableQueue
from perdure.protocol.transport.listener import ensure_descriptors
from perdure.protocol.transport.wire import new_context, ping_peer, set_common_options
from perdure.worker_runtime.agent.heartbeats import until_next_beat_s

PORT = 29_500
"""An arbitrary port; no store is ever opened on it."""

RESEND_AFTER_S = 1.0
CALM_S = 30.0
HEARTBEAT_TIMEOUT_S = 60.0
STEP_US = 1_000_000
READABLE = int(zmq.POLLIN)


Send = Callable[[bytes], object]


class Wires(Protocol):
    """The agents' transport. Received frames go to `Agent.take`."""

    def to_controller(self, agent: "Agent") -> Send: ...


class Agent:
    """One agent as the controller sees it."""

    def __init__(self, number: int, ranks: int, job: str, wires: Wires, apart: bool = False) -> None:
        """With `apart`, send one report per rank, as if the ranks responded at very different times."""
        self.name = AgentName(f"node{number:05d}")
        self.number, self.job, self.apart = number, job, apart
        self.send_frame = wires.to_controller(self)
        self.session = secrets.randbits(63)
        self.incarnation = 0
        self.reports = ReliableQueue(RESEND_AFTER_S)
        self.orders = ReceiveWindow(ordered=False)
        self.slots = [
            SlotState(
                slot_name(self.name, index), index, 1, SlotPhase.AT_BARRIER, port=PORT, pid=100_000 + index, change=2
            )
            for index in range(ranks)
        ]
        self.directive = Directive(-1, Phase.HOLD)
        self.step = 1000

    def greet(self, expected: int) -> None:
        who = (self.name, self.name, self.name, "127.0.0.1", self.number)
        process = ProcessId("benchmark", self.number, 0)
        self.send(0, Hello(PROTOCOL_VERSION, *who, expected, process, self.incarnation, tuple(self.slots)))

    def take(self, frame: bytes) -> bool:
        """Process a frame from the controller, and return whether it contained a new desired state."""
        envelope = unpack(frame)
        self.incarnation = envelope.incarnation
        self.reports.acknowledge(envelope.ack)
        message = decode_from_controller(envelope.body)
        if isinstance(message, Directive) and self.orders.accept(envelope.seq):
            self.directive = message
            return True
        return False

    def answer(self) -> None:
        """Apply the newest desired state, and report the changes or acknowledge it."""
        self.reconcile(self.directive)
        if not self.flush():
            self.send(0, Acknowledge())

    def reconcile(self, directive: Directive) -> None:
        at_barrier, running, round = SlotPhase.AT_BARRIER, SlotPhase.RUNNING, directive.round
        if directive.phase is Phase.RUN:
            placed = {assignment.slot for assignment in directive.assignments}
            waiting = [s for s in self.slots if s.phase is at_barrier and s.slot in placed]
            self.report(
                [
                    replace(s, phase=running, round=round, port=0, step=-1, fault=None, change=s.change + 1)
                    for s in waiting
                ]
            )
        elif directive.phase is Phase.ABORT:
            self.step += 1  # repeated failures without progress would end the job
            inside = [s for s in self.slots if s.phase is running]
            self.report([replace(s, phase=at_barrier, port=PORT, step=self.step, change=s.change + 1) for s in inside])

    def fail(self) -> None:
        """Report an exception in this agent's first rank."""
        slot = self.slots[0]
        fault = Fault(slot.slot, slot.generation, slot.round, FaultKind.EXCEPTION, "injected", error="RuntimeError")
        self.report([replace(slot, fault=fault, step=self.step, change=slot.change + 1)])
        self.flush()

    def report(self, states: list[SlotState]) -> None:
        if not states:
            return
        for state in states:
            self.slots[state.index] = state
        for together in zip(states) if self.apart else [tuple(states)]:
            self.reports.push(encode_body(Report(together)), time.monotonic())

    def flush(self) -> bool:
        """Send the reports that are due, and return whether there were any."""
        due = self.reports.due(time.monotonic())
        for seq, body in due:
            self.send_frame(self.frame(seq, body))
        return bool(due)

    def beat(self) -> None:
        """Advance one step and send a full-size heartbeat, with checkpoint history and step times."""
        self.step += 1
        step, at = self.step, self.step * STEP_US
        saves = tuple((100 * number, 100 * number) for number in range(SAVES_REMEMBERED))
        inside = [slot for slot in self.slots if slot.phase is SlotPhase.RUNNING]
        ranks = abridged(RankBeat(slot.index, slot.round, step, saves) for slot in inside)
        times = tuple(StepTimes(slot.index, slot.round, step, at, at // 10, at // 100, at // 1000) for slot in inside)
        self.send(0, Heartbeat(ranks, 0.0, times))

    def send(self, seq: int, message: FromAgent) -> None:
        self.send_frame(self.frame(seq, encode_body(message)))

    def frame(self, seq: int, body: bytes) -> bytes:
        return pack(self.job, self.incarnation, self.session, seq, self.orders.acked, body)


def new_socket(context: zmq.Context, keys: JobKeys) -> zmq.Socket:
    """Create a socket with the same wire behaviour as an `AgentSocket`."""
    socket = context.socket(zmq.DEALER)
    set_common_options(socket)
    ping_peer(socket, HEARTBEAT_TIMEOUT_S)
    socket.routing_id = secrets.token_hex(8).encode()
    socket.curve_serverkey = keys.server_public.encode()
    socket.curve_publickey = keys.client_public.encode()
    socket.curve_secretkey = keys.client_secret.encode()
    return socket


class Crowd:
    """The agents of this process, with their sockets and event loop."""

    def __init__(self, options: argparse.Namespace, events: Events) -> None:
        self.options, self.events = options, events
        self.received: Counter[tuple[Phase, int]] = Counter()
        endpoint = Endpoint.read(options.run_dir / "endpoint.json")
        assert endpoint is not None, "the controller listens before the agents start"
        self.address = endpoint.address
        self.context, self.keys = new_context(), load_keys(options.run_dir / "keys.json")
        self.poller = select.epoll()
        self.by_descriptor: dict[int, zmq.Socket] = {}
        self.owners: dict[zmq.Socket, Agent] = {}
        self.unread: dict[zmq.Socket, None] = {}
        """Sockets to read: those with a readable descriptor, and those that just sent, which can clear that signal."""
        self.agents = [
            Agent(number, options.ranks_per_agent, endpoint.job, self, options.apart)
            for number in range(options.first, options.first + options.agents)
        ]
        self.beat_every(options.beat_interval)

    def watch(self, agent: Agent, socket: zmq.Socket) -> zmq.Socket:
        self.by_descriptor[socket.fileno()], self.owners[socket] = socket, agent
        self.poller.register(socket.fileno(), select.EPOLLIN)
        return socket

    def send(self, socket: zmq.Socket, frame: bytes) -> None:
        zmq.backend.Socket.send(socket, frame)  # as `trio_socket.py` does
        self.unread[socket] = None

    def to_controller(self, agent: Agent) -> Send:
        return partial(self.send, self.watch(agent, new_socket(self.context, self.keys)))

    def run(self) -> None:
        commands = sys.stdin.fileno()
        self.poller.register(commands, select.EPOLLIN)
        self.events.emit("ready")
        while True:
            until = self.beats[0][0]
            ready = dict(self.poller.poll(max(until - time.monotonic(), 0.0)))
            if ready.pop(commands, None):
                if not (words := os.read(commands, 4096).decode().split()):
                    return
                for word in words:
                    self.run_command(word)
            self.unread |= dict.fromkeys(self.by_descriptor[descriptor] for descriptor in ready)
            self.serve()
            self.beat()
            self.serve()

    def beat_every(self, interval_s: float) -> None:
        """Set the heartbeat interval, and stagger heartbeats as if the agents had joined within one interval."""
        self.beat_interval_s = interval_s
        now, wall, apart_s = time.monotonic(), time.time(), interval_s / len(self.agents)
        self.beats = sorted(
            (now - number * apart_s + until_next_beat_s(interval_s, wall - number * apart_s), number)
            for number in range(len(self.agents))
        )

    def beat(self) -> None:
        while time.monotonic() >= self.beats[0][0]:
            at, number = self.beats[0]
            heapq.heapreplace(self.beats, (at + self.beat_interval_s, number))
            if (agent := self.agents[number]).incarnation:
                agent.beat()
                agent.flush()

    def serve(self) -> None:
        """Read all pending frames and answer new desired states."""
        while self.unread:
            sockets, self.unread = self.unread, {}
            for agent in [self.owners[socket] for socket in sockets if self.read(socket)]:
                agent.answer()

    def read(self, socket: zmq.Socket) -> bool:
        """Read all frames from `socket`, and return whether one contained a new desired state."""
        agent, fresh = self.owners[socket], False
        while socket.get(zmq.EVENTS) & READABLE:
            if agent.take(socket.recv()):
                self.count(agent.directive)
                fresh = True
        return fresh

    def count(self, directive: Directive) -> None:
        """Emit an event once every agent of this process has received this phase and round."""
        order = (directive.phase, directive.round)
        self.received[order] += 1
        if self.received[order] == len(self.agents):
            self.events.emit("told", phase=directive.phase.value, round=directive.round, agents=len(self.agents))

    def run_command(self, command: str) -> None:
        if command == "join":
            for socket, agent in self.owners.items():
                socket.connect(self.address)
                agent.greet(self.options.expected)
        elif command == "calm":
            self.beat_every(CALM_S)
        else:
            self.events.emit("fault", round=self.agents[0].directive.round)
            self.agents[0].fail()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=Path, required=True)
    parser.add_argument("--run-dir", type=Path, required=True)
    parser.add_argument("--first", type=int, required=True, help="index of this process's first agent")
    parser.add_argument("--agents", type=int, required=True, help="number of agents in this process")
    parser.add_argument("--expected", type=int, required=True, help="number of agents in the whole job")
    parser.add_argument("--ranks-per-agent", type=int, required=True)
    parser.add_argument("--beat-interval", type=float, required=True)
    parser.add_argument("--apart", action="store_true", help="send one report per rank")
    options = parser.parse_args()
    ensure_descriptors(8 * options.agents)
    gc.disable()  # a garbage collection would pause hundreds of agents at once
    Crowd(options, Events(options.events)).run()


if __name__ == "__main__":
    main()
