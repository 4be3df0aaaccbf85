"""The other agents of large_world.py, which imitate the real one before a real controller.

They receive each message that the real agent is about to send (`sitecustomize.py`), and send it for their own ranks
first. They also claim `save`, and connect each of their ranks to the round's store.
"""

import socket
import time
from contextlib import ExitStack
from pathlib import Path

import zmq
from msgspec.structs import replace
from other_shards import link_side_files, write_shards
from scale_agents import Agent, Send, new_socket

from perdure.checkpoint_io.directory.claim import DirectoryClaim
from perdure.checkpoint_io.storage.commits.stores import checkpoint_store
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, SaveReports, Tier
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.messages.codec import decode_from_agent, decode_from_controller, encode_body, unpack
from perdure.protocol.messages.controller_agent import (
    Acknowledge,
    FromAgent,
    Heartbeat,
    Hello,
    InventoryPart,
    Phase,
    Report,
    SlotState,
    Welcome,
)
from perdure.protocol.reports.node_health import NodeHealth
from perdure.protocol.reports.restore import RestoreReport
from perdure.protocol.run_files.endpoint import Endpoint
from perdure.protocol.run_files.keys import load_keys

RANKS_PER_NODE = 8
ANSWER_S = 600.0


def agents_for(world_size: int) -> int:
    """The real agent has only rank 0, so one more agent has the other ranks of the first node."""
    return world_size // RANKS_PER_NODE + 1


class OtherAgents(ExitStack):
    """Call `serve` until the benchmark ends."""

    def __init__(self, folder: Path, world_size: int) -> None:
        super().__init__()
        self._save = folder / "save"
        self._world_size = world_size
        endpoint = Endpoint.read(folder / "run" / "endpoint.json")
        assert endpoint is not None
        self._address = endpoint.address
        self._keys = load_keys(folder / "run" / "keys.json")
        self._context = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, 2 * world_size)
        self.callback(self._context.destroy, linger=0)
        self._real_agent = self._context.socket(zmq.REP)
        self._real_agent.bind(f"ipc://{folder}/reports")
        self._poller = zmq.Poller()
        self._owners: dict[zmq.Socket, Agent] = {}
        self._agents = [
            Agent(number, RANKS_PER_NODE - (number == 1), endpoint.job, self)
            for number in range(1, agents_for(world_size))
        ]
        self._ranks: dict[Agent, list[int]] = {}
        self._digests: dict[SaveId, dict[int, bytes]] = {}
        self._connections = self.enter_context(ExitStack())
        self._connected_round = -1

    def to_controller(self, agent: Agent) -> Send:
        wire = new_socket(self._context, self._keys)
        wire.connect(self._address)
        self._poller.register(wire, zmq.POLLIN)
        self._owners[wire] = agent
        return wire.send

    def fail(self) -> None:
        """Report an exception in one rank."""
        self._agents[-1].fail()

    def serve(self) -> None:
        """Handle the messages that have arrived from the controller and the real agent."""
        self._receive(0)
        while self._real_agent.poll(0):
            self._imitate(decode_from_agent(self._real_agent.recv()))
            self._real_agent.send(b"")
        directive = self._agents[0].directive
        if directive.phase is Phase.RUN and directive.round > self._connected_round:
            self._connected_round = directive.round
            self._connections.close()
            for _ in range(self._world_size - 1):
                store = socket.create_connection((directive.master_addr, directive.master_port), ANSWER_S)
                self._connections.enter_context(store)

    def _receive(self, timeout_ms: int) -> None:
        for wire, _ in self._poller.poll(timeout_ms):
            agent = self._owners[wire]
            while wire.poll(0):
                frame = wire.recv()
                is_first = not agent.incarnation
                if agent.take(frame):
                    agent.send(0, Acknowledge())
                if agent.directive.phase is Phase.RUN:
                    self._ranks[agent] = [assignment.rank for assignment in agent.directive.assignments]
                if is_first and isinstance(welcome := decode_from_controller(unpack(frame).body), Welcome):
                    self._claim(agent, welcome)

    def _claim(self, agent: Agent, welcome: Welcome) -> None:
        assert welcome.job is not None
        self._save.mkdir(exist_ok=True)
        claim = DirectoryClaim(self._save, welcome.job, _process_of(agent))
        claim.hold()
        self.callback(claim.release)

    def _imitate(self, message: FromAgent) -> None:
        for agent in self._agents:
            if isinstance(message, Hello):
                if not agent.incarnation:
                    agent.send(0, _hello_of(agent, message))
            elif isinstance(message, Heartbeat):
                agent.send(0, Heartbeat())
            else:
                for own in self._messages_of(agent, message):
                    agent.reports.push(encode_body(own), time.monotonic())
                agent.flush()
        if isinstance(message, Hello | SaveReports):
            self._await_controller()

    def _await_controller(self) -> None:
        deadline = time.monotonic() + ANSWER_S
        while waiting := [agent.name for agent in self._agents if len(agent.reports) or not agent.incarnation]:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the controller has not answered {waiting[:5]}")
            self._receive(100)

    def _messages_of(self, agent: Agent, message: FromAgent) -> list[FromAgent]:
        """Return what `agent` sends in place of the real agent's `message`."""
        ranks = self._ranks.get(agent, [])
        match message:
            case Report():
                return [Report(_slots_of(agent, state)) for state in message.slots]
            case SaveReports():
                reports = [own for report in message.reports for own in self._reports_of(agent, ranks, report)]
                return [SaveReports(tuple(reports))]
            case InventoryPart():
                return [InventoryPart(message.address, (), durable=False)]
            case NodeHealth():
                return [replace(message, agent=agent.name)]
            case RestoreReport():
                return [replace(message, rank=rank) for rank in ranks]
            case _:
                return []

    def _reports_of(self, agent: Agent, ranks: list[int], report: SaveReport) -> list[SaveReport]:
        if report.tier is Tier.LOCAL:
            report = replace(report, node=agent.name)
        if report.rank != 0:
            return [report] if (report.tier, report.event) == (Tier.LOCAL, SaveEvent.PRUNED) else []
        if (report.tier, report.event) != (Tier.DURABLE, SaveEvent.WRITTEN):
            return [replace(report, rank=rank) for rank in ranks]
        if report.save not in self._digests:
            link_side_files(self._save, self._world_size)
            self._digests[report.save] = write_shards(checkpoint_store(self._save).saving_directory(report.save))
        return [replace(report, rank=rank, digest=self._digests[report.save][rank]) for rank in ranks]


def _process_of(agent: Agent) -> ProcessId:
    return ProcessId(agent.name, agent.number, 0)


def _hello_of(agent: Agent, real: Hello) -> Hello:
    names = {"agent": agent.name, "node": agent.name, "host": agent.name}
    slots = _slots_of(agent, real.slots[0])
    return replace(real, **names, order=agent.number, process=_process_of(agent), slots=slots, pending=())


def _slots_of(agent: Agent, real: SlotState) -> tuple[SlotState, ...]:
    """Give the agent's slots the state of the real one. Every second number is left free for a change by `fail`."""
    agent.slots = [replace(real, slot=own.slot, index=own.index, change=2 * real.change) for own in agent.slots]
    if real.fault is not None:
        agent.slots = [replace(own, fault=replace(real.fault, slot=own.slot)) for own in agent.slots]
    return tuple(agent.slots)
