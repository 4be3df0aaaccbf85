"""Reads the run directories of the releases that wrote no history, whose journal has format 1.

Their decisions come from `perdure.jsonl`, which has every line that the controller logged. The journal adds what agents
reported: process IDs, the details of faults, exits and stacks. It is decoded as plain data with the frozen types below,
and no rule is applied to it. These releases stored no step times, so their goodput is unknown.
"""

import re
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from ....protocol.host.grouping import grouped
from ....protocol.host.limited_reads import limited_lines
from ...journal.format import JournalError, RecordReader
from ...journal.journal import read_header, reading
from ...log.logbook import STRUCTURED_NAME
from ..attempt import AttemptHistory, RoundHistory
from ..records import (
    VERSION,
    AssignmentRecord,
    AttemptEnded,
    HistoryError,
    HistoryHeader,
    LoggedLine,
    ProcessEnd,
    ProcessExited,
    RankFailure,
    RanksAssigned,
    RecordsLost,
    ResumedFrom,
    RoundFailed,
)

_COLUMNS = ("time", "seq", "level", "job", "round", "rank", "slot", "host", "event", "text")
_NOT_DECISIONS = frozenset({"setting", "listening", "threads", "environment", "ended", "inspect"})
_MOVE = re.compile(r"(\S+)/(\d+)(?:-\d+)? (?:\([^)]*\) )?takes? ranks? (\d+)(?:-(\d+))?")
"""A change of the rank assignment in a `recovered` line: `n7/0-7 (respawned) take ranks 8-15`."""
_LIMITS = ("max_iterations", "max_rank_faults", "num_in_job_restarts")
_DEATHS = frozenset({"signal", "oom", "exit"})
_ADVICE = re.compile(r"; if (?:the|nodes|threads) .*\b(?:raise|raise the timeout with) --.*")
"""The advice that the log appends to a timeout."""
_HANGS = frozenset({"soft_hang", "hard_hang", "barrier_late"})


class _Position(msgspec.Struct):
    stacks: str = ""


class _ReportedState(msgspec.Struct, array_like=True):
    """The leading fields of a slot's state, which all early releases share."""

    slot: str
    index: int
    generation: int
    stage: str
    round: int = -1
    port: int = 0
    step: int = -1
    pid: int = 0
    fault: dict[str, Any] | None = None
    exit: ProcessEnd | None = None
    functions: int = 0
    change: int = 0
    passed: int | None = None
    left: bool = False
    plain: bool = False
    position: _Position | None = None


_STATE_FIELDS = msgspec.structs.fields(_ReportedState)

StoredState = list[Any] | dict[str, Any]
"""The first release stored a slot's state as a map, and called its generation `life`."""


def _state(stored: StoredState) -> _ReportedState:
    if isinstance(stored, dict):
        named = {**stored, "generation": stored["life"]}
        stored = [named.get(each.name, each.default) for each in _STATE_FIELDS]
    return msgspec.convert(stored, _ReportedState)


class _AgentHello(msgspec.Struct):
    agent: str
    node: str
    host: str
    order: int
    slots: list[StoredState]
    pending: list[StoredState] = []
    group: str = ""


class _JournalEvent(msgspec.Struct):
    type: str
    wall: float = 0.0
    settings: dict[str, Any] = {}
    hello: _AgentHello | None = None
    slots: list[StoredState] = []


_entries = msgspec.msgpack.Decoder(tuple[float, _JournalEvent])


class _Reports(msgspec.Struct):
    """What the agents reported, by round and slot."""

    attempt_id: int = 0
    settings: dict[str, Any] = {}
    agents: dict[str, _AgentHello] = {}
    planned: dict[int, float] = {}
    """The time of the last report before each round, which is when the round was planned."""
    states: dict[int, dict[str, list[_ReportedState]]] = {}
    failed: set[tuple[int | None, int]] = set()
    """The round and process ID of each `fault` line."""
    exits: list[ProcessExited] = []

    def read(self, records: RecordReader) -> None:
        base = before = records.header.created
        for _, payload in records:
            now, event = _entries.decode(payload)
            if event.type == "opened":
                base = (event.wall or before) - now
                self.attempt_id, self.settings = self.attempt_id or int(event.wall), event.settings
            if event.hello is not None:
                self.agents[event.hello.agent] = event.hello
            for state in map(_state, (*event.hello.pending, *event.hello.slots) if event.hello else event.slots):
                self.planned.setdefault(state.round, before)
                self.states.setdefault(state.round, {}).setdefault(state.slot, []).append(state)
                if state.exit is not None:
                    self.exits.append(ProcessExited(base + now, state.slot, state.generation, state.pid, state.exit))
            before = base + now

    def ranks_of(self, round: int) -> dict[str, list[_ReportedState]]:
        """Return the states of the slots that entered `round`. Hot spares report the round too, but stay idle."""
        slots = self.states.get(round, {}).items()
        return {slot: states for slot, states in slots if any(s.stage in ("running", "returned") for s in states)}

    def agent_of(self, slot: str) -> _AgentHello | None:
        return self.agents.get(slot.rpartition("/")[0])


def read_early_release(directory: Path) -> AttemptHistory | None:
    """Return the history of the attempt in `directory`, or None if no early release wrote it. Raises HistoryError."""
    journal = directory / "journal"
    log = directory / STRUCTURED_NAME
    if not journal.exists():
        return None
    try:
        header = read_header(journal)
    except JournalError as error:
        raise HistoryError(str(error)) from None
    if header.format > 1:
        return None
    if not log.exists():
        raise HistoryError(f"{log} is missing; an earlier release wrote this job, and kept its decisions only there")
    reports = _Reports()
    damage = ""
    try:
        with reading(journal) as records:
            reports.read(records)
    except JournalError as error:
        damage = str(error)
    except msgspec.MsgspecError as error:
        damage = f"{journal} has a record that no release wrote: {error}"
    limits: dict[str, Any] = {name: reports.settings.get(name) for name in _LIMITS}
    first = HistoryHeader(header.created, VERSION, header.job, header.attempt, 1, {}, **limits)
    history = AttemptHistory(directory, first)
    for line in _lines(log, history):
        _add_line(history, line)
        if line.event == "fault":
            reports.failed.add((line.round, line.fields["pid"]))
    for exit in reports.exits:
        history.add(exit)
    _complete_rounds(history, reports)
    history.damage = history.damage or damage
    return history


def _lines(log: Path, history: AttemptHistory) -> Iterator[LoggedLine]:
    with open(log, "rb") as file:
        for raw in limited_lines(file):
            try:
                line = msgspec.json.decode(raw, type=dict[str, Any])
                fields = {name: value for name, value in line.items() if name not in _COLUMNS}
                at = datetime.fromisoformat(line["time"]).timestamp()
                yield msgspec.convert(
                    {**line, "text": _ADVICE.sub("", line["text"]), "type": "line", "at": at, "fields": fields},
                    LoggedLine,
                )
            except (msgspec.MsgspecError, KeyError, TypeError, ValueError):  # a killed controller leaves half a line
                history.add(RecordsLost(history.last, history.last, f"a line of {STRUCTURED_NAME} is unreadable"))


def _add_line(history: AttemptHistory, line: LoggedLine) -> None:
    header = history.header
    if line.event == "listening" and (incarnation := line.fields["incarnation"]) > header.incarnation:
        history.add(replace(header, at=line.at, incarnation=incarnation, has_rounds=True))
    elif line.event == "setting" and not line.text.endswith("(default)"):
        name, _, value = line.text.partition(" = ")
        header.settings[name] = value.rpartition(" (")[0] or value
    elif line.event == "log_gap":
        history.add(RecordsLost(history.last, line.at, line.text))
    elif line.event == "ended" and (ending := re.match(r"ending the job with code (\d+): (.*)", history.ending, re.S)):
        history.add(AttemptEnded(line.at, int(ending[1]), ending[2]))
    is_start_up = line.event == "settings" and line.level == "info"
    if line.event not in _NOT_DECISIONS and not is_start_up:
        has_more = line.event == "ending" and "detail" in line.fields
        history.add(replace(line, text=f"{line.text}\n{line.fields['detail']}") if has_more else line)


def _complete_rounds(history: AttemptHistory, reports: _Reports) -> None:
    """Derive each round's times, ranks, checkpoint and failure from its log lines and the agents' reports."""
    before: RoundHistory | None = None
    saves: dict[int, list[LoggedLine]] = {}
    for round in history.rounds:
        assert round.index is not None
        states = reports.ranks_of(round.index)
        round.began, round.world_size = min(round.began, reports.planned.get(round.index, round.began)), len(states)
        round.function = before.function + (before.completed is not None) if before else 0
        round.step = max((s.step for each in states.values() for s in each if s.stage == "returned"), default=-1)
        for line in round.lines:
            if line.event in ("running", "recovered"):
                _enter(round, line, saves, reports.attempt_id)
                history.rank_faults = line.fields.get("faults", history.rank_faults)
            elif line.event in ("checkpoint", "local_save"):
                saves.setdefault(line.fields["step"], []).append(line)
        assignments = _assignments(round, history.assignments(before) if before else None, reports)
        history.add(RanksAssigned(round.began, round.index, None, assignments))
        before = round
    for round in history.rounds:
        failure = _failure(history, round, reports)
        if failure is not None:
            history.add(failure)
            history.rank_faults += 0 if round.recovery else 1 + len(failure.companions)
    if before is not None:
        history.phase = "aborting" if before.failure else "released" if before.completed else "running"


def _enter(round: RoundHistory, line: LoggedLine, saves: dict[int, list[LoggedLine]], attempt_id: int) -> None:
    spares = re.search(r"(\d+) (?:reserve|hot spare)", line.text)
    round.entered, round.world_size, round.spares = line.at, line.fields["world_size"], int(spares[1]) if spares else 0
    step = line.fields.get("resume_step")
    if step is None:
        return
    is_local = "(local tier)" in line.text
    ours = saves.get(step, [])
    durable = next((each.fields for each in reversed(ours) if each.event == "checkpoint"), None)
    ranks = re.search(r": (\d+) rank", ours[-1].text) if ours else None
    # An earlier job's checkpoint has an unknown attempt ID, round and world size.
    origin = (attempt_id, ours[-1].round or 0, int(ranks[1]) if ranks else 0) if ours else (0, 0, 0)
    round.resume = ResumedFrom(
        step, *origin, is_local, bool(durable) or not is_local, durable["digest"] if durable else ""
    )


def _assignments(
    round: RoundHistory, before: dict[int, AssignmentRecord] | None, reports: _Reports
) -> tuple[AssignmentRecord, ...]:
    """Return the rank assignments that follow from the log. Those that it leaves open are missing."""
    assert round.index is not None
    states = {slot: each[0] for slot, each in reports.ranks_of(round.index).items()}
    agents = {slot: agent for slot in states if (agent := reports.agent_of(slot)) is not None}
    slots = {rank: assignment.slot for rank, assignment in (before or {}).items()}
    if before is None and len(agents) == round.world_size and not any(agent.group for agent in agents.values()):
        slots = dict(enumerate(sorted(agents, key=lambda s: (agents[s].order, agents[s].agent, states[s].index))))
    for line in round.lines:
        for agent, index, first, last in _MOVE.findall(line.text) if line.event == "recovered" else ():
            ranks = range(int(first), int(last or first) + 1)
            slots |= {rank: f"{agent}/{int(index) + rank - ranks[0]}" for rank in ranks}
        if line.event == "fault" and line.rank is not None and line.slot and _is_of_round(line, reports):
            slots[line.rank] = line.slot
    return tuple(
        AssignmentRecord(rank, slot, states[slot].generation, max(each.pid for each in reported), agents[slot].host)
        for rank, slot in sorted(slots.items())
        if slot in agents and rank < round.world_size
        for reported in [[s for s in reports.states[round.index][slot] if s.generation == states[slot].generation]]
    )


def _is_of_round(line: LoggedLine, reports: _Reports) -> bool:
    """Return False for a `fault` line about a process that took part in the previous round, and not in this one."""
    if line.event != "fault" or not line.round or line.fields["kind"] not in _DEATHS:
        return True
    before, now = (
        any(state.pid == line.fields["pid"] for state in reports.states.get(index, {}).get(line.slot or "", ()))
        for index in (line.round - 1, line.round)
    )
    return now or not before or (line.round - 1, line.fields["pid"]) not in reports.failed


def _failure(history: AttemptHistory, round: RoundHistory, reports: _Reports) -> RoundFailed | None:
    assert round.index is not None
    following = history.round(round.index + 1)
    recovered = following.logged("recovered") if following else []
    # The signal of a dying process may be logged only in the next round.
    late = [line for line in following.lines if not _is_of_round(line, reports)] if following else []
    own = [line for line in round.lines if _is_of_round(line, reports)]
    logged = grouped((line.rank, line) for line in own + late if line.event == "fault" and line.rank is not None)
    for line in round.logged("node_lost", "agent_lost"):
        for assignment in history.assignments(round).values():
            if line.text.startswith(f"agent {assignment.slot.rpartition('/')[0]} "):
                fields = {"kind": line.event, "pid": assignment.pid}
                logged.setdefault(assignment.rank, [replace(line, slot=assignment.slot, fields=fields)])
    failures = [_rank_failure(round, rank, lines, reports) for rank, lines in logged.items()]
    if not failures:
        return None
    at = min(lines[0].at for lines in logged.values())
    hangs = round.logged("hang")
    blamed = next((line.rank for line in recovered + hangs), None)
    failures.sort(key=lambda each: (each.rank != blamed, each.peer_error, each.kind in _HANGS, each.in_collective))
    cause, *others = failures
    companions = [each for each in others if not (each.peer_error or each.kind in _HANGS or cause.kind in _HANGS)]
    killed = {line.rank: line.text.partition("killed: ")[2] for line in round.logged("killed") if line.rank is not None}
    stacks = {
        rank: state.position.stacks
        for rank, assignment in history.assignments(round).items()
        for state in reports.states[round.index][assignment.slot]
        if state.position is not None and state.position.stacks
    }
    victims = tuple(each for each in others if each not in companions)
    return RoundFailed(
        at, round.index, cause, tuple(companions), victims, killed, hangs[0].text if hangs else "", stacks
    )


def _rank_failure(round: RoundHistory, rank: int, lines: list[LoggedLine], reports: _Reports) -> RankFailure:
    """Combine a rank's `fault` lines with the agent's report. The last line has the most precise kind and message."""
    assert round.index is not None
    line = lines[-1]
    slot = line.slot or ""
    states = reports.states.get(round.index, {}).get(slot, [])
    states = [state for state in states if state.generation == states[0].generation]
    kind = line.fields["kind"]
    agent = reports.agent_of(slot)
    reported = next((s.fault for s in reversed(states) if s.fault and s.fault["kind"] == kind), None) or {}
    exit = next((state.exit for state in states if state.exit is not None), None)
    is_death = kind in _DEATHS
    text = re.fullmatch(r"(?:rank \d+ \(\S+\): )?(.*?)(?:, step (\d+))?", line.text, re.S)
    assert text is not None, "the pattern matches any text"
    known: dict[str, Any] = {
        "rank": rank,
        "at": lines[0].at,
        "node": agent.node if agent else line.host or "",
        "host": line.host or "",
        "pid": line.fields.get("pid", 0),
        "slot": slot,
        "generation": states[0].generation if states else 0,
        "round": round.index,
        "kind": kind,
        "message": line.fields.get("message", text[1]),
        "detail": line.fields.get("detail", ""),
        "code": abs(exit.code) if exit and is_death else 0,
        "step": int(text[2] or -1),
    }
    is_killed = exit is not None and (is_death or bool(exit.killed_by) or exit.code != 0)
    failure = msgspec.convert(
        {**known, "entered": reported.get("entered", True)} if is_death else {**known, **reported}, RankFailure
    )
    return replace(failure, exit=exit if is_killed else None)
