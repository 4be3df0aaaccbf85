"""Who is there: every agent and slot that the job knows, what each last said, and how it stands.

A `SlotRecord` belongs to one agent *process*. When another process takes over an agent's name, the old records are
dead for good and new ones are made, so that nothing said of an old process can touch a new one.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import cached_property

from ....protocol.faults import FaultKind
from ....protocol.host.process_id import ProcessId
from ....protocol.messages.controller_agent import Hello, SlotState, Stage
from ....protocol.names import NO_ROUND, AgentName, Slot


class Standing(str, Enum):
    """What the job can expect of a slot. A slot has exactly one standing at any time: see `standing_of`."""

    LOST = "lost"
    """Its agent was given up, so nothing is known of its process any more."""
    AWAITED = "awaited"
    """Its process is dead or given up, and the agent was told to start another one."""
    CONDEMNED = "condemned"
    """The job has given its process up and has it killed; nobody has seen it die yet."""
    STARTING = "starting"
    READY = "ready"
    """Its process waits at the gate of the training function and can be seated."""
    UNFIT = "unfit"
    """Its process has failed the health check at the gate: it must not be seated, and leaves."""
    INSIDE = "inside"
    """Its process is in the training function, or has returned and was not let go yet."""
    OUTSIDE = "outside"
    """Its process has left the training function and runs code of its own."""
    DYING = "dying"
    """Its process dies; how is not known yet."""
    DEAD = "dead"


_STANDING = {
    Stage.STARTING: Standing.STARTING,
    Stage.GATE: Standing.READY,
    Stage.RUNNING: Standing.INSIDE,
    Stage.RETURNED: Standing.INSIDE,
    Stage.OUTSIDE: Standing.OUTSIDE,
    Stage.DYING: Standing.DYING,
    Stage.GONE: Standing.DEAD,
}
"""How a slot stands of which there is nothing to know but the stage of its process."""

_ENDS = frozenset({Stage.DYING, Stage.GONE})

# For what is done for every rank in every round: Python 3.11 is slow to find a member in its enum.
_GATE, _GONE, _READY = Stage.GATE, Stage.GONE, Standing.READY

EVERY_ROUND = sys.maxsize


def standing_of(stage: Stage, *, lost: bool, awaited: bool, condemned: bool, unfit: bool) -> Standing:
    """The standing of a slot whose process has reached `stage`.

    lost: its agent was given up.
    awaited: another process than this one is to be there.
    condemned: the job has given the process up.
    unfit: the process has failed its health check.
    """
    if lost:
        return Standing.LOST
    if awaited:
        return Standing.AWAITED
    if condemned and stage not in _ENDS:
        return Standing.CONDEMNED
    if unfit and stage is Stage.GATE:
        return Standing.UNFIT
    return _STANDING[stage]


ALIVE = frozenset({Standing.STARTING, Standing.READY, Standing.UNFIT, Standing.INSIDE, Standing.OUTSIDE})
"""Its process may take part in something again."""
LEAVING = frozenset({Standing.DYING, Standing.UNFIT})
"""Its process is as good as dead, and how it ends is not known yet."""
COMING = frozenset({Standing.STARTING, Standing.AWAITED})
"""A process is on its way to the gate for the first time, or about to be started."""
_INTACT = ALIVE - {Standing.STARTING}
"""How every slot of a node stands whose ranks may be seated with `granularity=node`."""


class LeftOut(str, Enum):
    """Why nobody is seated in a slot any more."""

    FAILS = "fails"
    DOUBTED = "doubted"
    """A result of its process was rejected, and nobody knows yet why."""
    SLOW = "slow"


_NO_REASON = frozenset[LeftOut]()
"""One for all: an empty set of its own would take more memory than the rest of a slot's record."""


class Census:
    """How the slots of a job stand, kept up with each change: rules ask after every event, and there are thousands."""

    def __init__(self) -> None:
        self.ready = 0
        """How many are READY."""
        usual = (Standing.READY, Standing.INSIDE)
        self.of = {standing: set["SlotRecord"]() for standing in Standing if standing not in usual}
        """Who has each standing, but for the two between which all ranks change in every round. In no order."""

    def has_any(self, standings: Iterable[Standing]) -> bool:
        return any(self.of[standing] for standing in standings)

    def move(self, record: "SlotRecord", was: Standing, now: Standing) -> None:
        self.ready += (now is _READY) - (was is _READY)
        if was in self.of:
            self.of[was].discard(record)
        if now in self.of:
            self.of[now].add(record)


class AgentRecord:
    """One agent process."""

    def __init__(self, hello: Hello) -> None:
        self.name: AgentName = hello.agent
        self.node = hello.node
        self.host = hello.host
        self.group = hello.group
        self.program = hello.program
        self.address = hello.address
        self.port = hello.port
        """See `Hello.port`."""
        self.order = (hello.order, hello.agent)
        """By this agents are sorted for the initial rank order."""
        self.process: ProcessId = hello.process
        self.attached = True
        """It has a connection to this controller."""
        self.lost = False
        """It was given up, with all its ranks."""
        self.depot = ""
        """Where the shards of its node can be read; empty if nowhere, or not told yet."""
        self.has_told = False
        """It has told of all checkpoints that it found."""
        self.bad_folder = ""
        """Why its node cannot write its folder of the local tier; empty if it can."""
        self.slots: dict[Slot, SlotRecord] = {}
        self.singled_out = False
        """One of its slots was condemned, awaited or dismissed at some time. If not, nobody need look for such."""

    @property
    def busy(self) -> bool:
        """Has processes that are not known to be dead."""
        return any(has_process(record) for record in self.slots.values())

    @property
    def drained(self) -> bool:
        """The job goes on without all of its slots, as somebody wants it."""
        return self.singled_out and all(record.dismissed for record in self.slots.values())


class SlotRecord:
    """One slot of an agent."""

    def __init__(self, agent: AgentRecord, state: SlotState, census: Census) -> None:
        self._census = census
        self.agent = agent
        self.slot: Slot = state.slot
        self.node, self.group, self.index = agent.node, agent.group, state.index
        self.order: tuple[int, str] = agent.order
        self.state = state
        """What the agent said of it last."""
        self.wanted = state.generation
        """The generation, that is, the process by number, which should be there."""
        self.rank: int | None = None
        """The number of its process in the present round; None: it has no part in it."""
        self.condemned = ""
        """Why its process was given up."""
        self.makes_room = False
        """It was given up for a planned round, and nothing is wrong with it."""
        self.ready_since: float | None = None
        """When its process was first at the gate."""
        self.failed_starts = 0
        """Processes in a row that died before they were of use."""
        self.left_out: frozenset[LeftOut] = _NO_REASON
        """Why it is left out of all further rounds, but for `dismissed`; empty if it is not."""
        self.dismissed = ""
        """Why its process is ended as soon as another round runs, and not replaced; empty if it stays."""
        self.served = 0
        """The generation of the last of its processes that has had a rank; 0 if none has."""
        self.outside = False
        """Its process was outside of the training function when it was last seen alive."""
        self.left_round = NO_ROUND
        """The last round that its process is known to be out of, alive or not; EVERY_ROUND if it is in none."""
        self.standing = Standing.INSIDE  # of which the census keeps nothing
        self.update_standing()

    def __repr__(self) -> str:
        return f"<{self.state.slot} generation {self.state.generation} {self.standing.value}>"

    def take(self, state: SlotState) -> bool:
        """Note what its agent says of it; False if that is old news.

        Within one generation death is final, and of two states the one with more changes behind it is the newer: a
        Hello says the newest state of a slot, and what was reported before it was answered may arrive after it.
        """
        known = self.state
        if state.generation == known.generation:
            if known.stage is _GONE or state.change < known.change:
                return False
        elif state.generation < known.generation:
            return False
        else:
            self.condemned = ""
            self.rank = self.ready_since = None
            self.wanted = max(self.wanted, state.generation)
        self.state = state
        self.update_standing()
        return True

    def update_standing(self) -> None:
        """To be called after each change of what a standing depends on."""
        state, agent, was = self.state, self.agent, self.standing
        stage = state.stage
        if stage not in _ENDS:
            self.outside = stage is Stage.OUTSIDE
        self.standing = standing_of(
            stage,
            lost=agent.lost,
            awaited=self.wanted > state.generation,
            condemned=bool(self.condemned),
            unfit=state.fault is not None and state.fault.kind is FaultKind.HEALTH_CHECK,
        )
        if self.standing is not was:
            self._census.move(self, was, self.standing)
        if self.outside or self.standing not in ALIVE:
            self.left_round = EVERY_ROUND
        else:
            self.left_round = state.round if stage is _GATE else NO_ROUND

    @property
    def suspect(self) -> bool:
        """It is left out of all further rounds."""
        return bool(self.left_out or self.dismissed)

    @property
    def would_do(self) -> bool:
        """It is left out, and could be seated all the same: it is only slow, or about to leave the job."""
        return self.suspect and self.left_out <= {LeftOut.SLOW}

    def condemn(self, why: str, *, makes_room: bool = False) -> None:
        """Give its process up."""
        self.condemned, self.makes_room = why, makes_room
        self.agent.singled_out = True
        self.update_standing()

    def await_generation(self, generation: int) -> None:
        """This process, or a later one, is to be there."""
        self.wanted = max(self.wanted, generation)
        self.agent.singled_out = True
        self.update_standing()

    def waits_for(self, function: int) -> bool:
        """At the gate of the job's present function (0, 1, ...), and not of one that the job has completed."""
        return self.standing is _READY and self.state.functions >= function

    def lags(self, function: int) -> bool:
        """On its way to the present function's gate: out of an older round, or through functions that are completed."""
        standing = self.standing
        behind = standing in (Standing.READY, Standing.UNFIT) and self.state.functions < function
        return behind or standing in (Standing.INSIDE, Standing.OUTSIDE)


def has_process(record: SlotRecord) -> bool:
    """Whether there is a process that is not known to be dead."""
    return record.state.stage is not Stage.GONE and not record.agent.lost


def is_to_come(record: SlotRecord, function: int, respawn: bool) -> bool:
    """Whether a process is on its way to the gate of the present function, or will be once the dead are replaced."""
    if record.standing is _READY:  # as nearly all are
        return record.state.functions < function
    return record.standing in (COMING | LEAVING if respawn else COMING) or record.lags(function)


class Roster:
    """All agents of a job, by name."""

    def __init__(self) -> None:
        self.agents: dict[AgentName, AgentRecord] = {}
        self.size = 0
        """How many slots they have."""
        self.version = 0
        """Grows whenever an agent comes, goes, is drained, or has its checkpoints at another address."""
        self.wants_preview = False
        """An agent waits for a preview of the first round before it starts its processes."""
        self.census = Census()
        self.attached: set[AgentRecord] = set()
        self.away: set[AgentRecord] = set()
        """Agents without a connection that were not given up."""
        self.without_stock: set[AgentRecord] = set()
        """Agents that have still to tell of their checkpoints."""
        self._have_looked: set[AgentRecord] = set()
        self._by_node: dict[str, list[AgentRecord]] = {}
        self._witnesses: dict[Callable[..., bool], list[SlotRecord]] = {}

    def slots(self) -> Iterator[SlotRecord]:
        return iter(self._slots)

    @cached_property
    def _slots(self) -> list[SlotRecord]:
        return [record for agent in self.agents.values() for record in agent.slots.values()]

    def _resize(self, change: int) -> None:
        self.size += change
        vars(self).pop("_slots", None)

    @property
    def has_looked(self) -> bool:
        """Whether an agent has told what is on the durable tier."""
        return bool(self._have_looked)

    def on_node(self, node: str) -> list[AgentRecord]:
        return self._by_node.get(node, [])

    def agents_not_lost(self) -> int:
        return len(self.attached) + len(self.away)

    def not_lost(self) -> int:
        """How many slots are of agents that were not given up."""
        return self.size - len(self.census.of[Standing.LOST])

    def waiting(self, function: int) -> list[SlotRecord]:
        """Who waits at the gate of the job's present function (0, 1, ...)."""
        return [record for record in self.slots() if record.waits_for(function)]

    def candidates(self, function: int, granularity: str) -> list[SlotRecord]:
        """Those of them that may be seated: no suspects, and under granularity `node` none of a broken node."""
        fit = [
            record
            for record in self.slots()
            if record.standing is _READY
            and record.state.functions >= function
            and not (record.left_out or record.dismissed)
        ]
        if granularity != "node" or len(fit) == self.size or self._only_whole_nodes_are_lost(len(fit)):
            return fit
        broken = self.broken_nodes()
        return [record for record in fit if record.node not in broken]

    def _only_whole_nodes_are_lost(self, fit: int) -> bool:
        """Whether that is why only so many slots are fit. So it mostly is, and this costs no look at every slot."""
        lost = {record.node for record in self.census.of[Standing.LOST]}
        there = [agent for node in lost for agent in self.on_node(node)]
        return all(agent.lost for agent in there) and fit + sum(len(agent.slots) for agent in there) == self.size

    def broken_nodes(self) -> set[str]:
        """Nodes that have lost a rank, or were never whole. A dead reserve costs those beside it nothing."""
        dead = [record for standing, all_ in self.census.of.items() if standing not in _INTACT for record in all_]
        broken = {record.node for record in dead if record.served}
        if doubtful := {record.node for record in dead} - broken:
            broken |= doubtful - {record.node for record in self.slots() if record.served}
        return broken

    def has_any(self, is_of_kind: Callable[..., bool], *details: object) -> bool:
        """Whether `is_of_kind(record, *details)` holds for any slot, without a look at all of them after every event.

        The slots of which it held are remembered; the whole roster is searched only when it holds for none of those.
        `is_of_kind` must be the same function object each time, and false for slots of lost agents.
        """
        known = self._witnesses.setdefault(is_of_kind, [])
        while known and not is_of_kind(known[-1], *details):
            known.pop()
        if not known:
            known += [record for record in self.slots() if is_of_kind(record, *details)]
        return bool(known)

    # ---- agents -----------------------------------------------------------------------------------------------

    def admit(self, hello: Hello) -> tuple[AgentRecord, list[SlotRecord]]:
        """Take in a Hello. Returns the agent's record and the records of a former process that this one replaces."""
        known = self.agents.get(hello.agent)
        replaced: list[SlotRecord] = []
        if known is None or known.process != hello.process:
            if known is not None:
                replaced = self._remove(known)
            known = self.agents[hello.agent] = AgentRecord(hello)
            self._by_node.setdefault(known.node, []).append(known)
        known.attached = True
        known.address = hello.address
        self.wants_preview = self.wants_preview or bool(hello.port)
        self.set_lost(known, lost=False)
        return known, replaced

    def _remove(self, agent: AgentRecord) -> list[SlotRecord]:
        self.set_lost(agent, lost=True)
        self._by_node[agent.node].remove(agent)
        self._have_looked.discard(agent)
        self.census.of[Standing.LOST].difference_update(agent.slots.values())
        self._resize(-len(agent.slots))
        return list(agent.slots.values())

    def _sort_in(self, agent: AgentRecord) -> None:
        kinds = (
            (self.attached, agent.attached),
            (self.away, not agent.attached),
            (self.without_stock, not agent.has_told),
        )
        for agents, is_one in kinds:
            if is_one and not agent.lost:
                agents.add(agent)
            else:
                agents.discard(agent)

    def detach(self, agent: AgentRecord) -> None:
        """The agent has no connection, and may come back."""
        agent.attached = False
        self._sort_in(agent)
        self.version += 1

    def set_lost(self, agent: AgentRecord, *, lost: bool) -> None:
        """The agent is given up, or was given up too early."""
        agent.lost = lost
        self._sort_in(agent)
        for record in agent.slots.values():
            record.update_standing()
        self.version += 1

    def found(self, agent: AgentRecord, depot: str, *, durable: bool, last: bool) -> None:
        """The agent's depot has looked for checkpoints.

        depot: where it can be read; empty if nowhere.
        durable: it has looked on that tier, too.
        last: there is no more to be told of what it found.
        """
        self.version += depot != agent.depot
        agent.depot = depot
        agent.has_told = agent.has_told or last
        self._sort_in(agent)
        if durable and last:
            self._have_looked.add(agent)

    # ---- slots ------------------------------------------------------------------------------------------------

    def dismiss(self, record: SlotRecord, why: str) -> None:
        """It is to leave the job; without a reason, it stays after all."""
        record.dismissed = why
        record.agent.singled_out = True
        self.version += 1

    def add(self, agent: AgentRecord, state: SlotState) -> SlotRecord:
        """An agent tells of a slot for the first time."""
        record = agent.slots[state.slot] = SlotRecord(agent, state, self.census)
        self._resize(1)
        return record
