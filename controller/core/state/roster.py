"""The job's membership: every agent and slot, with its last reported state and its standing.

A `SlotRecord` belongs to one agent *process*. When another process takes over an agent's name, the old records are
discarded and new ones are created, so that a report about an old process cannot affect a new one.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import cached_property

from ....protocol.faults import RECOVERY_FAILED, ExpiredTimeout, FaultKind
from ....protocol.host.process_id import ProcessId
from ....protocol.messages.controller_agent import Hello, SlotPhase, SlotState
from ....protocol.names import NO_ROUND, AgentName, Slot
from ....protocol.reports.node_health import NodeHealth
from ....protocol.reports.reuse import Reuse
from .doubts import Doubt, Effect, Reason
from .prologue import Prologue


class SlotStatus(str, Enum):
    """The status of a slot from the controller's point of view; see `standing_of`."""

    LOST = "lost"
    """The slot's agent was declared lost, so the state of the process is unknown."""
    AWAITED = "awaited"
    """The process is dead or being killed, and the agent has been ordered to start another one."""
    CONDEMNED = "condemned"
    """The controller has ordered the process to be killed, and its death has not been reported yet."""
    STARTING = "starting"
    READY = "ready"
    """The process waits at the restart barrier and can be assigned a rank."""
    UNFIT = "unfit"
    """The process failed its health check at the restart barrier. It gets no rank, and exits."""
    INSIDE = "inside"
    """The process is in the training function, or has returned and has not been released yet."""
    OUTSIDE = "outside"
    """The process has left the training function and is running the rest of its script."""
    DYING = "dying"
    """The process is dying; its signal or exit code is not known yet."""
    DEAD = "dead"


_STANDING = {
    SlotPhase.STARTING: SlotStatus.STARTING,
    SlotPhase.AT_BARRIER: SlotStatus.READY,
    SlotPhase.RUNNING: SlotStatus.INSIDE,
    SlotPhase.RETURNED: SlotStatus.INSIDE,
    SlotPhase.OUTSIDE: SlotStatus.OUTSIDE,
    SlotPhase.DYING: SlotStatus.DYING,
    SlotPhase.GONE: SlotStatus.DEAD,
}
"""The standing for each phase, if none of the conditions in `standing_of` overrides it."""

_ENDS = frozenset({SlotPhase.DYING, SlotPhase.GONE})


EVERY_ROUND = sys.maxsize


def standing_of(phase: SlotPhase, *, lost: bool, awaited: bool, condemned: bool, unfit: bool) -> SlotStatus:
    """Return the standing of a slot whose process has reached `phase`.

    lost: the slot's agent was declared lost.
    awaited: a newer process has been requested for the slot.
    condemned: the controller has ordered the process to be killed.
    unfit: the process has failed its health check.
    """
    if lost:
        return SlotStatus.LOST
    if awaited:
        return SlotStatus.AWAITED
    if condemned and phase not in _ENDS:
        return SlotStatus.CONDEMNED
    if unfit and phase is SlotPhase.AT_BARRIER:
        return SlotStatus.UNFIT
    return _STANDING[phase]


ALIVE = frozenset({SlotStatus.STARTING, SlotStatus.READY, SlotStatus.UNFIT, SlotStatus.INSIDE, SlotStatus.OUTSIDE})
"""The process is alive and not being killed."""
LEAVING = frozenset({SlotStatus.DYING, SlotStatus.UNFIT})
"""The process is about to exit, and its signal or exit code is not known yet."""
COMING = frozenset({SlotStatus.STARTING, SlotStatus.AWAITED})
"""A process is starting or about to be started."""
_PRESENT = ALIVE | COMING
_INTACT = ALIVE - {SlotStatus.STARTING}
"""With `granularity=node`, a node is usable if all its slots have one of these standings."""


class Census:
    """An index of slots by standing. It is updated on each change, so that rules need not scan all slots per event."""

    def __init__(self) -> None:
        self.ready = 0
        """The number of READY slots."""
        usual = (SlotStatus.READY, SlotStatus.INSIDE)
        self.of = {standing: set["SlotRecord"]() for standing in SlotStatus if standing not in usual}
        """The slots with each standing, except READY and INSIDE, between which all ranks move in every round."""

    def has_any(self, standings: Iterable[SlotStatus]) -> bool:
        return any(self.of[standing] for standing in standings)

    def move(self, record: "SlotRecord", was: SlotStatus, now: SlotStatus) -> None:
        self.ready += (now is SlotStatus.READY) - (was is SlotStatus.READY)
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
        self.arguments = hello.arguments
        self.framework = hello.framework
        self.is_framework_detected = hello.is_framework_detected
        self.is_evictable = hello.is_evictable
        self.has_nvml = hello.has_nvml
        self.can_probe = hello.can_probe
        self.pair_backend = hello.pair_backend
        self.import_advice = hello.import_advice
        self.address = hello.address
        self.addresses = hello.addresses
        self.port = hello.port
        """See `Hello.port`."""
        self.order = (hello.order, hello.agent)
        """The sort key of agents for the initial rank order."""
        self.process: ProcessId = hello.process
        self.attached = True
        """Whether the agent is connected to this controller."""
        self.lost = False
        """Whether the agent was declared lost, with all its ranks."""
        self.evicted = False
        """Whether the cluster is taking the agent's node away; see `phases/evictions.py`."""
        self.daemon_address = ""
        """The address at which the node's checkpoint daemon serves shards; empty if none is known."""
        self.has_inventory = False
        """Whether the agent has reported its complete checkpoint inventory."""
        self.directory_error = ""
        """Why the node cannot write to its local checkpoint directory; empty if it can."""
        self.storage_outage = ""
        """The latest error that has kept the node from testing the tier that stores the job's work."""
        self.health: NodeHealth | None = None
        """The agent's latest health check; None if it makes none."""
        self.slots: dict[Slot, SlotRecord] = {}
        self.has_slot_orders = False
        """Whether any of its slots was ever condemned, awaited or dismissed. If not, scans can skip the agent."""

    @property
    def domain(self) -> str:
        """See `NodeHealth.domain`."""
        return self.health.domain if self.health is not None else ""

    @property
    def busy(self) -> bool:
        """Whether the agent has processes that are not known to be dead."""
        return any(has_process(record) for record in self.slots.values())

    @property
    def drained(self) -> bool:
        """Whether all of the agent's slots have been drained on request."""
        return self.has_slot_orders and all(record.dismissed for record in self.slots.values())


class SlotRecord:
    """One slot of an agent."""

    def __init__(self, agent: AgentRecord, state: SlotState, census: Census) -> None:
        self._census = census
        self.agent = agent
        self.slot: Slot = state.slot
        self.node = agent.node
        self.group = agent.group
        self.index = state.index
        self.order: tuple[int, str] = agent.order
        self.state = state
        """The last state that the agent reported."""
        self.wanted = state.generation
        """The generation (the serial number of the process) that should be running in the slot."""
        self.rank: int | None = None
        """The rank of the slot's process in the current round; None if it has none."""
        self.condemned = ""
        """Why the process is being killed; empty if it is not."""
        self.kill_timeout: ExpiredTimeout | None = None
        """The timeout that `condemned` reports."""
        self.makes_room = False
        """Whether the process is healthy and is being killed only for a planned restart or a drain."""
        self.renewed_by = 0
        """The generation that was last requested in place of a healthy process; 0 if none was."""
        self.start_rank: int | None = None
        """The RANK with which the slot's next process must start; see `policies/processes/fixed_ranks.py`."""
        self.ready_since: float | None = None
        """When the process first reached the restart barrier."""
        self.failed_starts = 0
        """The number of consecutive processes that died soon after their start; see `policies/processes/deaths.py`."""
        self.exclusion: Doubt | None = None
        """The worst doubt that keeps the slot from later rounds. Only `Nodes` sets this."""
        self.dismissed = ""
        """Why the slot is drained; empty if it is not. Its process is ended for good when the next round starts."""
        self.served = 0
        """The generation of the slot's last process that had a rank; 0 if none had."""
        self.outside = False
        """Whether the process had left the training function when it was last seen alive."""
        self.left_round = NO_ROUND
        """The last round that the process is known to have left; EVERY_ROUND if it cannot be in any round."""
        self.standing = SlotStatus.INSIDE  # a standing that the census does not track
        self.update_standing()

    def __repr__(self) -> str:
        return f"<{self.state.slot} generation {self.state.generation} {self.standing.value}>"

    def take(self, state: SlotState) -> bool:
        """Record a state that the agent reported. Return False if the state is stale.

        Within one generation, death is final and the state with the higher `change` is newer. Stale states occur
        because a Hello carries the newest state, and reports sent before it was answered may arrive after it.
        """
        known = self.state
        if state.generation == known.generation:
            if known.phase is SlotPhase.GONE or state.change < known.change:
                return False
        elif state.generation < known.generation:
            return False
        else:
            # A new process inherits neither the rank of the previous one nor the order to kill it.
            self.condemned = ""
            self.rank = self.ready_since = None
            self.wanted = max(self.wanted, state.generation)
        self.state = state
        self.update_standing()
        return True

    def update_standing(self) -> None:
        """Recompute `standing`. Must be called after every change of its inputs."""
        state = self.state
        agent = self.agent
        was = self.standing
        phase = state.phase
        # The phase of a dead process no longer shows whether it had left the function, so keep the last answer.
        if phase not in _ENDS:
            self.outside = phase is SlotPhase.OUTSIDE
        self.standing = standing_of(
            phase,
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
            self.left_round = state.round if phase is SlotPhase.AT_BARRIER else NO_ROUND

    @property
    def is_excluded(self) -> bool:
        return self.exclusion is not None

    @property
    def defect(self) -> Doubt | None:
        """Why the slot stays empty for the rest of the job; see `policies/nodes/node_health.py`."""
        doubt = self.exclusion
        return doubt if doubt is not None and doubt.reason.effect is Effect.EMPTIED else None

    @property
    def has_broken_gpu(self) -> bool:
        return self.exclusion is not None and self.exclusion.reason is Reason.BROKEN_GPU

    @property
    def has_run_function(self) -> bool:
        """Whether the process has had a rank."""
        return self.served == self.state.generation

    @property
    def is_spent(self) -> bool:
        """Whether the process waits at the restart barrier, but cannot run another round."""
        return self.standing is SlotStatus.READY and self.state.reuse is Reuse.SPENT

    @property
    def has_failed_recovery(self) -> bool:
        """Whether the agent ends the process only because it cannot recover in process."""
        return self.state.fault is not None and self.state.fault.error == RECOVERY_FAILED

    @property
    def usable_if_needed(self) -> bool:
        """Whether the slot is excluded, but works and is better than an end of the job."""
        return self.exclusion is not None and self.exclusion.reason.effect is Effect.SET_ASIDE

    def condemn(self, why: str, *, makes_room: bool = False, timeout: ExpiredTimeout | None = None) -> None:
        """Order the slot's process to be killed."""
        self.condemned = why
        self.kill_timeout = timeout
        self.makes_room = makes_room
        self.agent.has_slot_orders = True
        self.update_standing()

    def await_generation(self, generation: int) -> None:
        """Request a process of this generation or a later one."""
        self.wanted = max(self.wanted, generation)
        self.agent.has_slot_orders = True
        self.update_standing()

    def waits_for(self, function: int) -> bool:
        """Whether the process waits at the restart barrier of resilient function number `function` or later."""
        return self.standing is SlotStatus.READY and self.state.functions >= function

    def lags(self, function: int) -> bool:
        """Whether the process has yet to leave an earlier round or function to reach the barrier of `function`."""
        standing = self.standing
        behind = standing in (SlotStatus.READY, SlotStatus.UNFIT) and self.state.functions < function
        return behind or standing in (SlotStatus.INSIDE, SlotStatus.OUTSIDE)


def has_process(record: SlotRecord) -> bool:
    """Whether the slot has a process that is not known to be dead."""
    return record.state.phase is not SlotPhase.GONE and not record.agent.lost


def is_inside(record: SlotRecord) -> bool:
    return record.standing is SlotStatus.INSIDE


def is_on_its_way(record: SlotRecord, function: int, respawn: bool) -> bool:
    """Whether a process is on its way to the restart barrier of `function`, or will be after a respawn."""
    if record.standing is SlotStatus.READY:  # the common case
        return record.state.functions < function
    if record.defect is not None and record.standing not in ALIVE:
        return False  # the slot gets no further process
    # A process that ends only because it cannot recover in process is replaced even without `respawn`.
    if record.standing in LEAVING and (respawn or record.has_failed_recovery):
        return True
    return record.standing in COMING or record.lags(function)


def is_being_renewed(record: SlotRecord) -> bool:
    """Whether the slot waits for the process that replaces a healthy one, and may then get a rank."""
    return record.standing in COMING and record.wanted == record.renewed_by and not record.is_excluded


class Roster:
    """All agents of a job, by name."""

    def __init__(self) -> None:
        self.agents: dict[AgentName, AgentRecord] = {}
        self.size = 0
        """The total number of slots."""
        self.version = 0
        """Increases whenever an agent joins, leaves, is drained, or changes its checkpoint daemon's address."""
        self.wants_preview = False
        """Whether an agent waits for a preview of the first round before it starts its processes."""
        self.prologue = Prologue()
        self.census = Census()
        self.attached: set[AgentRecord] = set()
        self.away: set[AgentRecord] = set()
        """Agents that are disconnected but not yet declared lost."""
        self.without_inventory: set[AgentRecord] = set()
        """Agents that have not reported their checkpoint inventory yet."""
        self.spent: list[SlotRecord] = []
        """Slots with a spent process that `replace_spent` has yet to look at."""
        self.defective: list[SlotRecord] = []
        """Slots with a `defect` that may still have a process."""
        self.ending: dict[SlotRecord, int] = {}
        """The generations of the processes that a failed round has left behind, until they are gone."""
        self._scanned_durable: set[AgentRecord] = set()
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
    def durable_scanned(self) -> bool:
        """Whether any agent has reported the contents of the durable checkpoint tier."""
        return bool(self._scanned_durable)

    def on_node(self, node: str) -> list[AgentRecord]:
        return self._by_node.get(node, [])

    def slots_on(self, node: str) -> list[SlotRecord]:
        return [record for agent in self.on_node(node) for record in agent.slots.values()]

    def agents_not_lost(self) -> int:
        return len(self.attached) + len(self.away)

    def not_lost(self) -> int:
        """Return the number of slots whose agents are not lost."""
        return self.size - len(self.census.of[SlotStatus.LOST])

    def waiting(self, function: int) -> list[SlotRecord]:
        """Return the slots that wait at the restart barrier of `function`."""
        return [record for record in self.slots() if record.waits_for(function)]

    def candidates(self, function: int, granularity: str) -> list[SlotRecord]:
        """Return the waiting slots that may get a rank: not excluded and, with `granularity=node`, on intact nodes."""
        fit = [
            record
            for record in self.slots()
            if record.standing is SlotStatus.READY and record.state.functions >= function and record.exclusion is None
        ]
        if granularity != "node" or len(fit) == self.size or self._only_whole_nodes_are_lost(len(fit)):
            return fit
        broken = self.broken_nodes()
        return [record for record in fit if record.node not in broken]

    def _only_whole_nodes_are_lost(self, fit: int) -> bool:
        """Whether lost nodes account for all slots that are not `fit`. This common case needs no scan of all slots."""
        lost = {record.node for record in self.census.of[SlotStatus.LOST]}
        there = [agent for node in lost for agent in self.on_node(node)]
        return all(agent.lost for agent in there) and fit + sum(len(agent.slots) for agent in there) == self.size

    def expected(self, function: int, granularity: str, *, respawn: bool) -> list[SlotRecord]:
        """Return the slots that will be `candidates` once the processes that are on their way have arrived."""
        arriving = {
            record for record in self.slots() if record.waits_for(function) or is_on_its_way(record, function, respawn)
        }
        fit = [record for record in self.slots() if record in arriving and not record.is_excluded]
        if granularity != "node":
            return fit
        broken = self._nodes_broken_by([record for record in self.slots() if record not in arriving])
        return [record for record in fit if record.node not in broken]

    def remaining(self, granularity: str) -> list[SlotRecord]:
        """Return the slots that have or await a process, and that no exclusion keeps from later rounds.

        With `granularity=node`, a slot that stays empty excludes the rest of its node, although those processes live.
        """
        slots = [record for record in self.slots() if record.standing in _PRESENT and not record.is_excluded]
        if granularity != "node" or len(slots) == self.size:
            return slots
        empty = [*self.census.of[SlotStatus.DEAD], *self.census.of[SlotStatus.LOST], *self.defective]
        broken = self._nodes_broken_by(empty)
        return [record for record in slots if record.node not in broken]

    def broken_nodes(self) -> set[str]:
        """Return the nodes that have lost a rank or were never complete. A dead hot spare does not break its node."""
        dead = [record for standing, all_ in self.census.of.items() if standing not in _INTACT for record in all_]
        return self._nodes_broken_by(dead)

    def _nodes_broken_by(self, dead: list[SlotRecord]) -> set[str]:
        broken = {record.node for record in dead if record.served}
        if doubtful := {record.node for record in dead} - broken:
            broken |= doubtful - {record.node for record in self.slots() if record.served}
        return broken

    def has_any(self, is_of_kind: Callable[..., bool], *details: object) -> bool:
        """Whether `is_of_kind(record, *details)` is true for any slot, without scanning all slots on every call.

        The matching slots are cached, and the roster is scanned again only when none of them matches any more.
        `is_of_kind` must be the same function object each time, and must be false for slots of lost agents.
        """
        known = self._witnesses.setdefault(is_of_kind, [])
        while known and not is_of_kind(known[-1], *details):
            known.pop()
        if not known:
            known += [record for record in self.slots() if is_of_kind(record, *details)]
        return bool(known)

    # ---- agents -----------------------------------------------------------------------------------------------

    def admit(self, hello: Hello) -> tuple[AgentRecord, list[SlotRecord]]:
        """Register a connecting agent. Return its record, and the slots of any earlier agent process it replaces."""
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
        self._scanned_durable.discard(agent)
        self.census.of[SlotStatus.LOST].difference_update(agent.slots.values())
        self.defective = [record for record in self.defective if record.agent is not agent]
        self._resize(-len(agent.slots))
        return list(agent.slots.values())

    def _sort_in(self, agent: AgentRecord) -> None:
        kinds = (
            (self.attached, agent.attached),
            (self.away, not agent.attached),
            (self.without_inventory, not agent.has_inventory),
        )
        for agents, is_one in kinds:
            if is_one and not agent.lost:
                agents.add(agent)
            else:
                agents.discard(agent)

    def detach(self, agent: AgentRecord) -> None:
        """Mark the agent as disconnected. It may still reconnect."""
        agent.attached = False
        self._sort_in(agent)
        self.version += 1

    def set_lost(self, agent: AgentRecord, *, lost: bool) -> None:
        """Declare the agent lost, or withdraw that declaration."""
        agent.lost = lost
        self._sort_in(agent)
        for record in agent.slots.values():
            record.update_standing()
        self.version += 1

    def found(self, agent: AgentRecord, daemon_address: str, *, durable: bool, last: bool) -> None:
        """Record that the agent's checkpoint daemon has reported its inventory.

        daemon_address: the address at which the daemon serves shards; may be empty.
        durable: whether the daemon also scanned the durable tier.
        last: whether this is the last part of the inventory.
        """
        self.version += daemon_address != agent.daemon_address
        agent.daemon_address = daemon_address
        agent.has_inventory = agent.has_inventory or last
        self._sort_in(agent)
        if durable and last:
            self._scanned_durable.add(agent)

    # ---- slots ------------------------------------------------------------------------------------------------

    def dismiss(self, record: SlotRecord, why: str) -> None:
        """Order the slot's process to end for good, or cancel that with an empty `why`; see `JobState.drain`."""
        record.dismissed = why
        record.agent.has_slot_orders = True
        self.version += 1
        if record.is_spent:
            self.spent.append(record)

    def add(self, agent: AgentRecord, state: SlotState) -> SlotRecord:
        """Create the record of a slot that its agent reports for the first time."""
        record = agent.slots[state.slot] = SlotRecord(agent, state, self.census)
        self._resize(1)
        return record
