"""Generates the events that the agents of a large job would send to the core, without starting any process."""

from __future__ import annotations

import msgspec

from perdure.controller.core.job import Job
from perdure.controller.core.state.commands import SendDirective
from perdure.controller.core.state.events import Attached, Event, LinkLost, Opened, Reported, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.messages.controller_agent import PROTOCOL_VERSION, Hello, Phase, SlotPhase, SlotState
from perdure.protocol.names import AgentName, slot_name
from perdure.protocol.settings import Settings


class Crowd:
    """A job of `agents` x `per_agent` ranks. Most methods return events, which `take` passes to the core."""

    def __init__(self, agents: int, per_agent: int, settings: Settings | None = None) -> None:
        self.job = Job()
        self.now = 0.0
        self.directed: list[SendDirective] = []
        self.settings = settings or Settings(min_world_size=1)
        self.agents = [AgentName(f"n{number:04}") for number in range(agents)]
        self.states: dict[AgentName, tuple[SlotState, ...]] = {
            name: tuple(SlotState(slot_name(name, index), index, 1, SlotPhase.STARTING) for index in range(per_agent))
            for name in self.agents
        }
        self.lost: set[AgentName] = set()

    def take(self, events: list[Event]) -> None:
        self.now += 0.001
        for event in events:
            for command in self.job.on(event, self.now):
                if isinstance(command, SendDirective):
                    self.directed.append(command)

    def join(self) -> None:
        """Connect all agents while their rank processes are still starting."""
        self.take(self.greet())

    def greet(self) -> list[Event]:
        return [Opened("job", 1, 1, len(self.agents), self.settings), *map(Attached, self.hellos())]

    def hellos(self) -> list[Hello]:
        return [self._hello(number, name) for number, name in enumerate(self.agents)]

    def form(self) -> None:
        """Connect all agents and enter round 0."""
        self.join()
        self.take(self.change(phase=SlotPhase.AT_BARRIER, port=9000))
        self.take(self.enter())

    def _hello(self, number: int, name: AgentName) -> Hello:
        process = ProcessId("boot", number + 1, 1)
        return Hello(
            PROTOCOL_VERSION, name, name, name, "10.0.0.1", number, len(self.agents), process, 0, self.states[name]
        )

    def change(self, **changes: object) -> list[Event]:
        """Apply `changes` to every slot, and return one report per connected agent."""
        events: list[Event] = []
        for name in self.agents:
            if name in self.lost:
                continue
            states = self.states[name] = tuple(
                msgspec.structs.replace(state, change=state.change + 1, **changes) for state in self.states[name]
            )
            events.append(Reported(name, states))
        return events

    def fault(self, number: int) -> list[Event]:
        """Return the report of an exception in one rank."""
        name = self.agents[number % len(self.agents)]
        state = self.states[name][-1]
        index = self.job.state.round.index
        fault = Fault(state.slot, 1, index, FaultKind.EXCEPTION, "ValueError", error=f"Error{number}", step=number)
        state = msgspec.structs.replace(state, fault=fault, step=number, change=state.change + 1)
        self.states[name] = (*self.states[name][:-1], state)
        self.directed.clear()
        return [Reported(name, (state,))]

    def lose_node(self) -> list[Event]:
        """Disconnect the node of rank 0, and return the tick at which the core gives up on that node."""
        name = self.job.state.round.assignments[0].agent.name
        self.lost.add(name)
        self.take([LinkLost(name)])
        self.directed.clear()
        return self.wait(self.settings.last_call_wait)

    def wait(self, seconds: float) -> list[Event]:
        self.now += seconds
        return [Tick()]

    def settle(self) -> list[Event]:
        """Return reports that all ranks have left the training function."""
        return self.change(phase=SlotPhase.AT_BARRIER, round=self.job.state.round.index, port=9000)

    def enter(self, **changes: object) -> list[Event]:
        return self.change(phase=SlotPhase.RUNNING, round=self.job.state.round.index, port=0, fault=None, **changes)

    def decided(self, index: int) -> bool:
        """Whether round `index` is running and every connected agent was sent its rank assignments."""
        round = self.job.state.round
        assigned = {
            each.agent for each in self.directed if each.directive.phase is Phase.RUN and each.directive.assignments
        }
        connected = [name for name in self.agents if name not in self.lost]
        return (
            round.index == index
            and self.job.state.phase is JobPhase.RUNNING
            and sorted(round.assignments) == list(range(sum(len(self.states[name]) for name in connected)))
            and assigned == set(connected)
        )
