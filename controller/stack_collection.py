"""Collects and groups the agents' stacks for one `perdure stacks`. Pure: it only reads the roster.

See `protocol/reports/stacks.py` for the two requests that it makes. The report must fit into one message, whatever the
size of the job, so it has at most GROUPS_SHOWN groups and counts the rest.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ..protocol.host.host_lists import compress
from ..protocol.host.text import excerpt, spans
from ..protocol.names import AgentName
from ..protocol.reports.stacks import (
    SAMPLE_TIMEOUT_S,
    AgentStacks,
    Members,
    RequestStacks,
    Stack,
    StackGroup,
    StackReport,
)
from .core.state.roster import AgentRecord, Roster, SlotRecord, has_process

DIGESTS_S = SAMPLE_TIMEOUT_S + 2.0
"""How long to wait for the agents' digests. After a failover, this includes the time that they need to reconnect."""
STACKS_S = 4.0
"""How long to wait for the stacks that are shown."""
RESEND_S = 1.0
GROUPS_SHOWN, LARGEST_SHOWN = 16, 3
"""How many groups a report has, and how many of them are the largest instead of the smallest."""
RANGES_SHOWN, SLOTS_SHOWN, NODES_BYTES = 256, 16, 2000
"""The limits of the lists in `Members`."""

AGENT_LOST = "its agent was declared lost"
AGENT_DISCONNECTED = "its agent is disconnected"
AGENT_SILENT = f"its agent did not reply within {DIGESTS_S:g} s"
NO_PROCESS = "has no process"
NOT_FETCHED = "its agent did not send the stack in time"


class _Process(NamedTuple):
    """What the roster had on a slot when its agent replied. The next round may change the rank."""

    rank: int | None
    slot: str
    node: str
    agent: AgentName


class _Key(NamedTuple):
    """What the processes of a group have in common."""

    digest: bytes
    trouble: str
    has_rank: bool


class StackCollection:
    """Call `requests` at `due` and after `receive`, until `is_done`. Then call `report`."""

    def __init__(self, name: str, roster: Roster, now: float, *, all_threads: bool) -> None:
        self._request = RequestStacks(name, all_threads)
        self._roster = roster
        self._awaited = {agent.name for agent in roster.agents.values() if not agent.lost}
        self._replied: set[AgentName] = set()
        self._groups: dict[_Key, list[_Process]] = {}
        self._shown: list[_Key] | None = None
        """The groups of the report; None until the digests are complete."""
        self._stacks: dict[bytes, Stack] = {}
        self._attempt = 0
        self._deadline = now + DIGESTS_S
        self.due = now
        self.is_done = False

    def receive(self, name: AgentName, reply: AgentStacks, now: float) -> None:
        if self._shown is not None:
            self._stacks.update(reply.stacks)
            if not self._missing():
                self.due = now
        elif name not in self._replied and (agent := self._roster.agents.get(name)) is not None:
            self._replied.add(name)
            self._awaited.discard(name)
            found = {slot: group for group in reply.groups for slot in group.slots}
            for record in agent.slots.values():
                if (group := found.get(record.slot)) is not None:
                    self._add(record, group.digest, group.trouble)
                elif record.rank is not None:
                    self._add(record, b"", NO_PROCESS)
            if not self._awaited:
                self.due = now

    def _add(self, record: SlotRecord, digest: bytes, trouble: str) -> None:
        process = _Process(record.rank, record.slot, record.node, record.agent.name)
        self._groups.setdefault(_Key(digest, trouble, record.rank is not None), []).append(process)

    def requests(self, now: float) -> list[tuple[AgentName, RequestStacks]]:
        """Return the requests to send to agents at `now`."""
        if now < self.due:
            return []
        self.due = now + RESEND_S
        if self._shown is None:
            if self._awaited and now < self._deadline:
                return [(agent, self._request) for agent in self._awaited]
            self._add_silent_agents()
            self._shown = self._choose()
            self._deadline = now + STACKS_S
        wanted: dict[AgentName, list[bytes]] = {}
        for key in self._missing() if now < self._deadline else ():
            agents = list(dict.fromkeys(process.agent for process in self._groups[key]))
            wanted.setdefault(agents[self._attempt % len(agents)], []).append(key.digest)  # the last one may have died
        self._attempt += 1
        self.is_done = not wanted
        return [(agent, replace(self._request, wanted=tuple(each))) for agent, each in wanted.items()]

    def _missing(self) -> list[_Key]:
        return [key for key in self._shown or () if key.digest and key.digest not in self._stacks]

    def _add_silent_agents(self) -> None:
        for agent in self._roster.agents.values():
            if agent.name in self._replied or not (agent.lost or agent.name in self._awaited):
                continue  # the second kind has joined since the request
            for record in agent.slots.values():
                if record.rank is not None or has_process(record):
                    self._add(record, b"", _why_silent(agent))

    def _choose(self) -> list[_Key]:
        """Return the groups to show: the largest, those in trouble, and the smallest."""
        first = {key: min(process.rank or 0 for process in group) for key, group in self._groups.items()}
        ordered = sorted(self._groups, key=lambda key: (not key.has_rank, len(self._groups[key]), first[key]))
        largest = [key for key in ordered if key.has_rank][-LARGEST_SHOWN:]
        troubled = sorted((key for key in ordered if key.trouble), key=lambda key: bool(key.digest))
        chosen = set(list(dict.fromkeys((*largest, *troubled, *ordered)))[:GROUPS_SHOWN])
        return [key for key in ordered if key in chosen]

    def report(self) -> StackReport:
        shown = self._shown or []
        missing = self._missing()
        return StackReport(
            count=sum(map(len, self._groups.values())),
            group_count=len(self._groups),
            groups=tuple(self._group(key) for key in shown),
            left_out=self._members(self._groups.keys() - shown),
            without_stack=self._members([*missing, *(key for key in self._groups if not key.digest)]),
        )

    def _group(self, key: _Key) -> StackGroup:
        members = msgspec.structs.astuple(self._members([key]))
        if (stack := self._stacks.get(key.digest)) is not None:
            return StackGroup(*members, trouble=key.trouble, place=stack.place, threads=stack.threads)
        trouble = "; ".join(filter(None, (key.trouble, NOT_FETCHED if key.digest else "")))
        return StackGroup(*members, trouble=trouble, place=None, threads=())

    def _members(self, keys: Iterable[_Key]) -> Members:
        processes = [process for key in keys for process in self._groups[key]]
        ranks = sorted(process.rank for process in processes if process.rank is not None)
        slots = sorted(process.slot for process in processes if process.rank is None)
        nodes = sorted({process.node for process in processes})
        named = tuple(excerpt(slot) for slot in slots[:SLOTS_SHOWN])
        return Members(len(processes), (*spans(ranks)[:RANGES_SHOWN],), len(ranks), named, _hosts(nodes), len(nodes))


def _why_silent(agent: AgentRecord) -> str:
    return AGENT_LOST if agent.lost else AGENT_SILENT if agent.attached else AGENT_DISCONNECTED


def _hosts(nodes: Sequence[str]) -> str:
    """Return a host list of `nodes`. If that is too long, return one of the first nodes that ends in `,...`."""
    count = len(nodes)
    while len((text := compress(nodes[:count])).encode()) > NODES_BYTES:
        count = min(count // 2, NODES_BYTES)
    return text if count == len(nodes) else f"{text},..."
