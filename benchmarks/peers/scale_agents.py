"""Many agents in one process, for `scale.py`: real sockets, encryption, sequence numbers and messages, but no ranks.

Each agent says what a real one says for ranks that obey at once (`worker_runtime/agent/machine/gathering.py`). Its
ranks are at the gate when it joins. Real agents have a machine each, and these take the cores from the controller: so
they share one libzmq context and one bare loop.
Commands come by standard input: `join` connects the agents, `fault` makes a rank of the first agent raise, `calm` slows
the heartbeats down to their default interval. The process ends with its input.
"""

import argparse
import gc
import os
import secrets
import select
import sys
import time
from collections import Counter
from collections.abc import Callable
from itertools import cycle
from pathlib import Path

import zmq
from events import Events
from msgspec.structs import replace

from perdure.protocol.endpoint import Endpoint
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.keys import JobKeys, load_keys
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
    SlotState,
    Stage,
)
from perdure.protocol.names import AgentName, slot_name
from perdure.protocol.step_times import StepTimes
from perdure.protocol.transport.delivery import ReceiveWindow, ReliableQueue
from perdure.protocol.transport.wire import new_context, set_common_options

PORT = 29_500
"""Any number will do: nobody opens a store there."""

RESEND_AFTER_S = 1.0
CALM_S = 30.0
HEARTBEAT_TIMEOUT_S = 60.0
STEP_US = 1_000_000
READABLE = int(zmq.POLLIN)


class Agent:
    """One agent as the controller sees it."""

    def __init__(self, number: int, ranks: int, job: str, wire: Callable[[bytes], object], apart: bool = False) -> None:
        """
        wire: sends a frame
        apart: its ranks obey at such different times that each is told of in a report of its own
        """
        self.name = AgentName(f"node{number:05d}")
        self.number, self.job, self.wire, self.apart = number, job, wire, apart
        self.session = secrets.randbits(63)
        self.incarnation = 0
        self.reports = ReliableQueue(RESEND_AFTER_S)
        self.orders = ReceiveWindow(ordered=False)
        self.slots = [
            SlotState(slot_name(self.name, index), index, 1, Stage.GATE, port=PORT, pid=100_000 + index, change=2)
            for index in range(ranks)
        ]
        self.directive = Directive(-1, Phase.HOLD)
        self.step = 1000

    def greet(self, expected: int) -> None:
        who = (self.name, self.name, self.name, "127.0.0.1", self.number)
        process = ProcessId("benchmark", self.number, 0)
        self.send(0, Hello(PROTOCOL_VERSION, *who, expected, process, self.incarnation, tuple(self.slots)))

    def take(self, frame: bytes) -> bool:
        """Read a frame of the controller; whether it has brought a new directive."""
        envelope = unpack(frame)
        self.incarnation = envelope.incarnation
        self.reports.acknowledge(envelope.ack)
        message = decode_from_controller(envelope.body)
        if not isinstance(message, Directive) or not self.orders.accept(envelope.seq):
            return False
        self.directive = message
        return True

    def answer(self) -> None:
        """Obey the newest directive, and say so."""
        self.obey(self.directive)
        if not self.flush():
            self.send(0, Acknowledge())

    def obey(self, directive: Directive) -> None:
        gate, running, round = Stage.GATE, Stage.RUNNING, directive.round
        if directive.phase is Phase.RUN:
            seated = {seat.slot for seat in directive.seats}
            waiting = [s for s in self.slots if s.stage is gate and s.slot in seated]
            self.report(
                [
                    replace(s, stage=running, round=round, port=0, step=-1, fault=None, change=s.change + 1)
                    for s in waiting
                ]
            )
        elif directive.phase is Phase.ABORT:
            self.step += 1  # equal failures without progress would end the job
            inside = [s for s in self.slots if s.stage is running]
            self.report([replace(s, stage=gate, port=PORT, step=self.step, change=s.change + 1) for s in inside])

    def fail(self) -> None:
        """Rank 0 of this agent raises."""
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
        """Send what is due; whether anything was."""
        due = self.reports.due(time.monotonic())
        for seq, body in due:
            self.send_body(seq, body)
        return bool(due)

    def beat(self) -> None:
        """The heartbeat of ranks that have made a further step, have often saved, and are searched for stragglers."""
        self.step += 1
        step, at = self.step, self.step * STEP_US
        saves = tuple((100 * number, 100 * number) for number in range(SAVES_REMEMBERED))
        inside = [slot for slot in self.slots if slot.stage is Stage.RUNNING]
        ranks = tuple(RankBeat(slot.index, slot.round, step, saves) for slot in inside)
        times = tuple(StepTimes(slot.index, slot.round, step, at, at // 10, at // 100, at // 1000) for slot in inside)
        self.send(0, Heartbeat(ranks, 0.0, times))

    def send(self, seq: int, message: FromAgent) -> None:
        self.send_body(seq, encode_body(message))

    def send_body(self, seq: int, body: bytes) -> None:
        self.wire(pack(self.job, self.incarnation, self.session, seq, self.orders.acked, body))


def new_socket(context: zmq.Context, keys: JobKeys) -> zmq.Socket:
    """On the wire it is an `AgentSocket`."""
    socket = context.socket(zmq.DEALER)
    set_common_options(socket, HEARTBEAT_TIMEOUT_S)
    socket.routing_id = secrets.token_hex(8).encode()
    socket.curve_serverkey = keys.server_public.encode()
    socket.curve_publickey = keys.client_public.encode()
    socket.curve_secretkey = keys.client_secret.encode()
    return socket


class Crowd:
    """All agents of this process, and what they have in common."""

    agent_type = Agent

    def __init__(self, options: argparse.Namespace, events: Events) -> None:
        self.options, self.events = options, events
        self.told: Counter[tuple[Phase, int]] = Counter()
        self.beat_interval_s: float = options.beat_interval
        endpoint = Endpoint.read(options.run_dir / "endpoint.json")
        assert endpoint is not None, "the controller listens before the agents start"
        self.address = endpoint.address
        context, keys = new_context(), load_keys(options.run_dir / "keys.json")
        self.sockets: dict[Agent, zmq.Socket] = {}
        for number in range(options.first, options.first + options.agents):
            socket = new_socket(context, keys)
            agent = self.agent_type(number, options.ranks_per_agent, endpoint.job, socket.send, options.apart)
            self.sockets[agent] = socket
        self.agents = list(self.sockets)

    def run(self) -> None:
        by_descriptor = {socket.fileno(): agent for agent, socket in self.sockets.items()}
        poller, commands = select.epoll(), sys.stdin.fileno()
        for descriptor in (commands, *by_descriptor):
            poller.register(descriptor, select.EPOLLIN)
        self.events.emit("ready")
        beating, beat_at = cycle(self.agents), time.monotonic()
        while True:
            ready = dict(poller.poll(max(beat_at - time.monotonic(), 0.0)))
            if ready.pop(commands, None):
                if not (words := os.read(commands, 4096).decode().split()):
                    return
                for word in words:
                    self.obey(word)
                self.serve(self.agents)
            self.serve([by_descriptor[descriptor] for descriptor in ready])
            if time.monotonic() >= beat_at:  # heartbeats are evenly spread
                beat_at += self.beat_interval_s / len(self.agents)
                if (agent := next(beating)).incarnation:
                    agent.beat()
                    agent.flush()
                    self.serve([agent])

    def serve(self, agents: list[Agent]) -> None:
        """Read and answer. A socket that has sent is read again, since its descriptor may not tell of what has come."""
        while agents := [agent for agent in agents if self.read(agent)]:
            for agent in agents:
                agent.answer()

    def read(self, agent: Agent) -> bool:
        """Whether there is a new directive."""
        socket, fresh = self.sockets[agent], False
        while socket.get(zmq.EVENTS) & READABLE:
            if agent.take(socket.recv()):
                self.count(agent.directive)
                fresh = True
        return fresh

    def count(self, directive: Directive) -> None:
        """Tell the benchmark when the last agent of this process has got an order."""
        order = (directive.phase, directive.round)
        self.told[order] += 1
        if self.told[order] == len(self.agents):
            self.events.emit("told", phase=directive.phase.value, round=directive.round, agents=len(self.agents))

    def obey(self, command: str) -> None:
        if command == "join":
            for agent, socket in self.sockets.items():
                socket.connect(self.address)
                agent.greet(self.options.expected)
        elif command == "calm":
            self.beat_interval_s = CALM_S
        else:
            self.events.emit("fault", round=self.agents[0].directive.round)
            self.agents[0].fail()


def main(crowd: type[Crowd] = Crowd) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=Path, required=True)
    parser.add_argument("--run-dir", type=Path, required=True)
    parser.add_argument("--first", type=int, required=True, help="number of this process's first agent")
    parser.add_argument("--agents", type=int, required=True, help="in this process")
    parser.add_argument("--expected", type=int, required=True, help="agents in all")
    parser.add_argument("--ranks-per-agent", type=int, required=True)
    parser.add_argument("--beat-interval", type=float, required=True)
    parser.add_argument("--apart", action="store_true", help="a report for each rank")
    options = parser.parse_args()
    gc.disable()  # a collection would stop hundreds of agents at once
    crowd(options, Events(options.events)).run()


if __name__ == "__main__":
    main()
