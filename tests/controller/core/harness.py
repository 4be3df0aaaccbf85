"""Simulates all agents of a job: each call sends one event to the core, and the resulting commands are kept."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from perdure.controller.core.job import Job
from perdure.controller.core.state import wording
from perdure.controller.core.state.blame import HANGS
from perdure.controller.core.state.commands import Command, Finished, Log, Refuse, SendDirective
from perdure.controller.core.state.events import (
    Attached,
    Event,
    LinkLost,
    Opened,
    Reported,
    Silent,
    StopAsked,
    Tick,
)
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.core.state.roster import SlotStatus
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.host.signals import REPEAT_WINDOW_S
from perdure.protocol.messages.controller_agent import (
    PROTOCOL_VERSION,
    Directive,
    ExitRecord,
    Hello,
    SlotPhase,
    SlotState,
)
from perdure.protocol.names import AgentName, Slot, slot_name
from perdure.protocol.reports.node_health import HealthFinding, NodeHealth
from perdure.protocol.reports.position import Position
from perdure.protocol.reports.reuse import Reuse
from perdure.protocol.settings import Settings

RANK = Settings(granularity="rank", respawn=False, min_world_size=1, num_job_retries_on_failure=0)
"""The simplest settings: a dead rank excludes only itself and stays dead; the job shrinks, and is not requeued."""

LATER_S = REPEAT_WINDOW_S + 0.1
"""After this long, a repeated stop request counts as a second one."""


class CoreHarness:
    """layout: slots of each agent n0, n1, ...; `per_node` agents share a node, `per_group` nodes a group."""

    is_single_use = False
    """Whether each process runs only one round, as in a script without a decorator."""

    def __init__(
        self,
        layout: Sequence[int] = (2, 2),
        settings: Settings = RANK,
        *,
        expected: int | None = None,
        per_node: int = 1,
        per_group: int = 0,
        past: AttemptCarryover | None = None,
        wall: float = 0.0,
    ) -> None:
        self.job = Job()
        self.state = self.job.state
        self.settings = settings
        self.now = 0.0
        self.pause_s = 0.001
        """Time between two events."""
        self.commands: list[Command] = []
        self.journal: list[tuple[float, Event]] = []
        self.answers: list[bytes] = []
        self.states: dict[str, SlotState] = {}
        self.nodes: dict[str, str] = {}
        self.groups: dict[str, str] = {}
        self.processes: dict[str, int] = {}
        for number, slots in enumerate(layout):
            name = AgentName(f"n{number}")
            self.nodes[name] = f"host{number // per_node}"
            self.groups[name] = f"rack{number // per_node // per_group}" if per_group else ""
            self.processes[name] = number + 1
            for index in range(slots):
                slot = slot_name(name, index)
                self.states[slot] = SlotState(slot, index, 1, SlotPhase.STARTING)
        agents = len(layout) if expected is None else expected
        self.do(Opened("job", 1, 1, agents, settings, wall=wall, past=past or AttemptCarryover()))

    # ---- events -----------------------------------------------------------------------------------------------

    def do(self, event: Event, after_s: float | None = None) -> list[Command]:
        """Process one event, and a Tick if one is due, as the controller would."""
        self.now += self.pause_s if after_s is None else after_s
        commands = self._take(event)
        deadline = self.job.deadline()
        if deadline is not None and deadline <= self.now:
            commands = commands + self._take(Tick())
            deadline = self.job.deadline()
            assert deadline is None or deadline > self.now, f"a timer fires for ever: {self.state.timers}"
        self.commands += commands
        return commands

    def _take(self, event: Event) -> list[Command]:
        self.journal.append((self.now, event))
        commands = self.job.on(event, self.now)
        self.answers.append(msgspec.msgpack.encode(commands))
        return commands

    def wait(self) -> list[Command]:
        """Advance to the next deadline."""
        deadline = self.job.deadline()
        assert deadline is not None, f"{self.state.phase} waits for ever"
        self.now = max(self.now, deadline)
        return self.do(Tick(), 0.0)

    def hello(self, agent: str, /, **changes: object) -> Hello:
        own = tuple(state for slot, state in self.states.items() if slot.startswith(f"{agent}/"))
        hello = Hello(
            PROTOCOL_VERSION, AgentName(agent), self.nodes[agent], self.nodes[agent],
            f"10.0.0.{self.processes[agent]}", 0, len(self.nodes),
            ProcessId("boot", self.processes[agent], 1), 0, own, group=self.groups[agent],
        )  # fmt: skip
        return msgspec.structs.replace(hello, **changes)

    def attach(self, *agents: str) -> None:
        for agent in agents or self.nodes:
            self.do(Attached(self.hello(agent)))

    def report(self, slot: str, **changes: object) -> list[Command]:
        """Report a change of a slot's state."""
        state = self.states[slot]
        state = self.states[slot] = msgspec.structs.replace(state, change=state.change + 1, **changes)
        return self.do(Reported(AgentName(slot.split("/")[0]), (state,)))

    def reach_barrier(self, *slots: str) -> None:
        """Report that the slots have reached the restart barrier, after the current round if it is over."""
        for slot in slots:
            state = self.states[slot]
            index = (
                self.state.round.index if self.state.round and self.state.phase is not JobPhase.RUNNING else state.round
            )
            self._reach_barrier(slot, round=index)

    def _reach_barrier(self, slot: str, **changes: object) -> None:
        state = self.states[slot]
        reuse = state.reuse
        if self.is_single_use and state.phase is not SlotPhase.AT_BARRIER:
            reuse = Reuse.SINGLE_USE if state.phase is SlotPhase.STARTING else Reuse.SPENT
        self.report(slot, phase=SlotPhase.AT_BARRIER, port=9000, functions=self.state.completed, reuse=reuse, **changes)

    def enter(self, *slots: str) -> None:
        for slot in slots:
            self.report(
                slot,
                phase=SlotPhase.RUNNING,
                round=self.state.round.index,
                fault=None,
                port=0,
                passed=None,
                position=None,
            )

    def returns(self, *slots: str, left: bool = False, exit_step: int = 0) -> None:
        """Report that the ranks have returned. `left` means that they stopped after the agreed step."""
        for slot in slots:
            self.report(slot, phase=SlotPhase.RETURNED, left=left, exit_step=exit_step)

    def fault(self, slot: str, kind: FaultKind = FaultKind.EXCEPTION, **changes: object) -> Fault:
        """Report a fault of the slot's process."""
        state = self.states[slot]
        text = f"{kind.value} in {slot}"
        fault = Fault(Slot(slot), state.generation, state.round, kind, text, error="ValueError", step=state.step)
        fault = msgspec.structs.replace(fault, **changes)
        self.report(slot, fault=fault)
        if fault.kind in HANGS:
            self.locate()
        return fault

    def locate(self, positions: Mapping[int, Position] | None = None) -> None:
        """Report the requested positions of the ranks in `positions`, or of all ranks if it is None."""
        for rank in sorted(self.state.round.hang.to_locate or ()):
            if positions is None or rank in positions:
                self.report(self.assigned[rank], position=(positions or {}).get(rank, Position("train.py:1")))

    def gone(self, slot: str, code: int = -9, **record: object) -> list[Command]:
        exit = msgspec.structs.replace(ExitRecord(code), **record)
        return self.report(slot, phase=SlotPhase.GONE, exit=exit)

    def respawn(self, slot: str) -> None:
        """Start the slot's next process and bring it to the restart barrier."""
        state = self.states[slot]
        self.states[slot] = SlotState(Slot(slot), state.index, state.generation + 1, SlotPhase.STARTING)
        self.report(slot)
        self._reach_barrier(slot)

    def renew(self) -> list[str]:
        """Replace the healthy processes that the controller has ordered to be replaced. Return their slots."""
        awaited = (record for record in self.state.roster.slots() if record.standing is SlotStatus.AWAITED)
        slots = [record.slot for record in awaited if record.wanted == record.renewed_by]
        for slot in slots:
            self.gone(slot, killed_by="replaced")
        for slot in slots:
            self.respawn(slot)
        return slots

    def checked(self, agent: str, *findings: HealthFinding, domain: str = "") -> None:
        """Report the agent's health check for the current round."""
        self.do(NodeHealth(AgentName(agent), self.state.round.index, findings, domain))

    def link_lost(self, agent: str) -> None:
        self.do(LinkLost(AgentName(agent)))

    def silent(self, agent: str) -> None:
        self.do(Silent(AgentName(agent), self.settings.heartbeat_timeout))

    def stop(self, code: int = 143, reason: str = "SIGTERM", after_s: float | None = None) -> None:
        self.do(StopAsked(code, reason), after_s)

    def stop_at_once(self, code: int = 143, reason: str = "SIGTERM") -> None:
        """Send the same stop request twice."""
        self.stop(code, reason)
        self.stop(code, reason, LATER_S)

    def passed(self, slot: str, step: int) -> None:
        """Report the last step that a rank passed before a stop."""
        self.report(slot, passed=step)

    # ---- longer ways ------------------------------------------------------------------------------------------

    def form(self) -> CoreHarness:
        """Connect all agents, and let all ranks reach the restart barrier and enter round 0."""
        self.attach()
        self.reach_barrier(*self.states)
        self.enter(*self.assigned)
        assert self.state.phase is JobPhase.RUNNING
        return self

    def settle(self) -> None:
        """Let all ranks leave the failed round, wait for any renewal and backoff, and let them enter the next one."""
        self.reach_barrier(*[self.state.round.assignments[rank].slot for rank in sorted(self.state.round.to_settle)])
        self.renew()
        while self.state.phase is JobPhase.PLANNING and "backoff" in self.state.timers:
            self.wait()
        if self.state.phase is JobPhase.RUNNING:
            self.enter(*self.assigned)

    # ---- what came of it --------------------------------------------------------------------------------------

    @property
    def phase(self) -> JobPhase:
        return self.state.phase

    @property
    def index(self) -> int:
        return self.state.round.index

    @property
    def assigned(self) -> list[str]:
        """The slot of each rank, from rank 0 on."""
        return [self.state.round.assignments[rank].slot for rank in range(self.state.round.size)]

    def logged(self, event: str) -> list[str]:
        return [said.text for said in self.commands if isinstance(said, Log) and said.event == event]

    def order(self, agent: str) -> Directive:
        """Return the last directive that was sent to an agent."""
        return [c.directive for c in self.commands if isinstance(c, SendDirective) and c.agent == agent][-1]

    @property
    def refused(self) -> list[str]:
        return [said.reason for said in self.commands if isinstance(said, Refuse)]

    @property
    def ending(self) -> tuple[int, str]:
        """The job's exit code and reason."""
        assert self.phase in (JobPhase.STOPPING, JobPhase.ENDED), self.phase
        return self.state.code, self.state.reason

    @property
    def finished(self) -> Finished | None:
        done = [said for said in self.commands if isinstance(said, Finished)]
        assert len(done) <= 1
        return done[0] if done else None


def doomed(core):
    return [kill.slot for agent in core.nodes for kill in core.order(agent).kill if kill.planned]


def last_line(core):
    core.returns(*core.assigned)
    for slot in core.states:
        core.gone(slot, 0)
    return wording.ended(core.finished)
