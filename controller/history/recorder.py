"""Turns the core's decisions into history records, without I/O.

The recorder compares the job's state with what it has recorded so far. A new controller therefore repeats the records
of the current round by itself, and so does a recorder after `start_over`. Work that grows with the number of ranks is
done only once a restart is over, so that it does not delay the restart.

The history stays small in three ways: a rank assignment is stored as its changes, only DETAILED failures of a round
keep their tracebacks, and each log event has a rate limit.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import zip_longest

import msgspec
from msgspec.structs import replace

from ...protocol.config.knobs import show
from ...protocol.host.text import USER_TEXT_LIMIT, shortened
from ...protocol.log_events.faults import FaultEvent
from ...protocol.messages.controller_agent import ExitRecord, SlotPhase, SlotState
from ...protocol.names import AgentName
from ...protocol.settings import KNOBS, LOCAL, Settings
from ...protocol.training import training_id_of
from ..core.job import Job
from ..core.policies.placement import spares
from ..core.state.blame import FaultReport, find_root_cause, is_bare_death
from ..core.state.commands import Command, Finished, Log
from ..core.state.doubts import Avoid, Effect
from ..core.state.events import Attached, Event, Opened, Reported
from ..core.state.job_state import JobState
from ..core.state.phase import JobPhase
from ..core.state.roster import SlotRecord
from ..core.state.round import RoundState
from ..core.state.script import IMPLIED
from .records import (
    ALIVE_INTERVAL_S,
    VERSION,
    AssignmentRecord,
    AttemptEnded,
    HistoryHeader,
    HistoryRecord,
    JobCounters,
    LinesOmitted,
    LoggedLine,
    NodeStanding,
    ProcessEnd,
    ProcessExited,
    RankFailure,
    RanksAssigned,
    ResumedFrom,
    RoundBegan,
    RoundEntered,
    RoundFailed,
    TrainingMark,
)

DETAILED = 32
"""How many failures of a round keep their traceback and stderr, starting with the root cause."""
NO_DETAIL = "(not recorded, because too many ranks failed; see the event `fault` in perdure.jsonl)"

PRELIMINARY_LIMIT = 1024
"""With more failures than this, a round's root cause is not recomputed until its restart is over."""

LINES_PER_ROUND, FAULT_LINES_PER_ROUND, LINE_INTERVAL_S = 2000, 64, 20.0
"""Each event may have this many lines in a round, and then one per interval. Failures have records of their own."""

NODES_LIMIT = 64
"""How many doubted nodes are recorded, the worst first. The log and `bad-nodes` have all that a requeue avoids."""

_FAULT = FaultEvent.event_name()
_RETURNED = SlotPhase.RETURNED

Process = tuple[SlotRecord, int]
"""A slot and a generation. A restarted agent has new slot records with the same names."""


class _OpenRound(msgspec.Struct):
    """A round that may still change, and what has been recorded about it."""

    state: RoundState
    inherited: frozenset[tuple[str, int]]
    """The reports whose times are on an earlier controller's clock."""
    is_entered: bool = False
    has_assignments: bool = False
    fault_at: float | None = None
    evidence: tuple[int, int, str] = (0, 0, "")
    exits: dict[Process, SlotState] = {}


class HistoryRecorder:
    """Produces the history records of one controller. Each method takes the Unix time `at` of the call."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._survivors: dict[SlotRecord, int] = {}
        """The generation of each process that outlived its recorded failure."""
        self._returned = (-1, -1)
        """The last round from which a rank returned, and the highest step at which one did."""
        self._lines = Counter[str]()
        self._line_at: dict[str, float] = {}
        self._omitted = Counter[tuple[int | None, str]]()
        self._clock = (0.0, 0.0)
        """The same moment on the core's clock and as Unix time."""
        self._inherited = {
            round.index: frozenset(round.faults.reports) for round in (job.state.closed, job.state.round) if round
        }
        self._has_rounds = bool(job.state.round.assignments)
        self.start_over()

    def start_over(self) -> None:
        """Forget what has been recorded about the current round, because those records were lost."""
        state = self._job.state
        self._job.new_rounds.clear()
        self._job.new_rounds.extend(round for round in (state.closed, state.round) if round and round.assignments)
        self._open: list[_OpenRound] = []
        self._recorded_round = -1
        self._assignments: tuple[int, dict[SlotRecord, int], list[AssignmentRecord]] | None = None
        """The index, `rank_of` and assignments of the last round whose rank assignment was recorded."""
        self._counters: JobCounters | None = None
        self._nodes: tuple[int, tuple[NodeStanding, ...] | None] = (-1, None if state.incarnation else ())
        """The version of the record of the nodes, and what has been recorded about them."""

    def decided(self, events: Iterable[Event], commands: Iterable[Command], at: float) -> list[HistoryRecord]:
        """Return the records for `events`, which the core has answered with `commands`."""
        self._clock = self._job.state.now, at
        began = list(self._begin_rounds(at))
        records: list[HistoryRecord] = []
        for event in events:
            if type(event) is Reported:
                records += self._note_states(event.agent, event.slots, at)
            elif type(event) is Attached:
                records += self._note_states(event.hello.agent, (*event.hello.pending, *event.hello.slots), at)
            elif type(event) is Opened:
                records.append(self._header(event, at))
        records += began
        end = None
        for command in commands:
            if type(command) is Log and self._admits(command, at):
                records.append(line_record(command, at))
            elif type(command) is Finished:
                end = AttemptEnded(
                    at,
                    command.code,
                    command.reason,
                    command.completes_training,
                    command.remarks,
                    command.root_cause,
                    command.timeout,
                )
        records += self._update_rounds(at, is_last=end is not None)
        records += self._changed_counters(at)
        return records if end is None else [*records, *self._report_omitted(at), end]

    def tick(self, at: float) -> list[HistoryRecord]:
        """Return the records that are due by time: new evidence during a long restart, and a sign of life."""
        records: list[HistoryRecord] = []
        for each in self._open:
            if each.fault_at is not None and len(each.state.faults.reports) <= PRELIMINARY_LIMIT:
                records += self._failure(each, is_final=False)
        if self._counters is not None and at - self._counters.at >= ALIVE_INTERVAL_S:
            self._counters = None
            records += (*self._changed_counters(at), *self._report_omitted(at))
        return records

    def _header(self, opened: Opened, at: float) -> HistoryHeader:
        settings = self._job.state.settings
        defaults = Settings()
        changed = {name: show(value) for name in KNOBS if (value := getattr(settings, name)) != getattr(defaults, name)}
        limits = settings.max_iterations, settings.max_rank_faults, settings.num_in_job_restarts
        return HistoryHeader(
            at,
            VERSION,
            opened.job,
            opened.attempt,
            opened.incarnation,
            changed,
            *limits,
            self._has_rounds,
            has_typed_fields=True,
        )

    def _changed_counters(self, at: float) -> Iterator[JobCounters]:
        state = self._job.state
        last = self._counters
        round, step = self._returned if self._returned[0] >= 0 else (state.round.index, -1)
        now = state.phase.value, round, step, state.budget.rank_faults
        nodes = self._changed_nodes()
        if last is None or nodes is not None or now != (last.phase, last.round, last.step, last.rank_faults):
            self._counters = JobCounters(at, *now, nodes)
            yield self._counters

    def _changed_nodes(self) -> tuple[NodeStanding, ...] | None:
        state = self._job.state
        version, recorded = self._nodes
        # In an outage, thousands of nodes report one by one while the round is aborted.
        if version == state.nodes.version or state.phase is JobPhase.ABORTING:
            return None
        nodes = _standings(state)
        self._nodes = state.nodes.version, nodes
        return None if nodes == recorded else nodes

    # ---- log lines --------------------------------------------------------------------------------------------

    def _admits(self, log: Log, at: float) -> bool:
        self._lines[log.event] += 1
        is_over = self._lines[log.event] > (FAULT_LINES_PER_ROUND if log.event == _FAULT else LINES_PER_ROUND)
        if is_over and at - self._line_at[log.event] < LINE_INTERVAL_S:
            self._omitted[log.round, log.event] += 1
            return False
        self._line_at[log.event] = at
        return True

    def _report_omitted(self, at: float) -> list[LinesOmitted]:
        records = [LinesOmitted(at, round, event, count) for (round, event), count in self._omitted.items()]
        self._omitted.clear()
        return records

    # ---- rounds -----------------------------------------------------------------------------------------------

    def _begin_rounds(self, at: float) -> Iterator[HistoryRecord]:
        while self._job.new_rounds:
            round = self._job.new_rounds.popleft()
            if round.index > self._recorded_round:
                self._recorded_round = round.index
                self._open.append(_OpenRound(round, self._inherited.pop(round.index, frozenset())))
                self._lines.clear()
                function = sum(first <= round.index for first in self._job.state.budget.first_rounds[1:])
                yield from self._report_omitted(at)
                mark = _training_mark(self._job.state, round)
                yield RoundBegan(at, round.index, round.size, function, _resumed_from(round), mark)

    def _note_states(self, name: AgentName, states: Iterable[SlotState], at: float) -> Iterator[ProcessExited]:
        for state in states:
            if state.phase is _RETURNED:
                self._returned = max(self._returned, (state.round, state.step))
            elif state.exit is not None:
                agent = self._job.state.roster.agents.get(name)
                record = agent.slots.get(state.slot) if agent is not None else None
                if record is None:
                    continue
                for each in self._open:
                    if record in each.state.rank_of:
                        each.exits.setdefault((record, state.generation), state)
                if self._survivors.get(record) == state.generation:
                    del self._survivors[record]
                    yield ProcessExited(at, state.slot, state.generation, state.pid, _end(state.exit))

    def _update_rounds(self, at: float, *, is_last: bool) -> Iterator[HistoryRecord]:
        state = self._job.state
        for each in tuple(self._open):
            round = each.state
            if each.fault_at is None and round.times.fault is not None:
                each.fault_at = at
                if len(round.faults.reports) <= PRELIMINARY_LIMIT:
                    yield from self._failure(each, is_final=False)
            if not each.is_entered and round.times.entered is not None:
                each.is_entered = True
                yield RoundEntered(at, round.index, spares.count(state))
            is_over = is_last or (round is not state.round and round is not state.closed)
            if not each.has_assignments and (each.is_entered or is_over):
                each.has_assignments = True
                yield self._assignments_of(each, at)
            if is_over:
                self._open.remove(each)
                yield from self._failure(each, is_final=True)

    def _assignments_of(self, each: _OpenRound, at: float) -> RanksAssigned:
        round = each.state
        base, rank_of, before = self._assignments or (None, None, list[AssignmentRecord]())
        # A round shares `rank_of` with its predecessor if no process has changed.
        if rank_of is round.rank_of:
            assignments = before
            changed = ()
        else:
            assignments = [_assignment(each, rank) for rank in range(round.size)]
            changed = tuple(new for new, old in zip_longest(assignments, before) if new and new != old)
        self._assignments = round.index, round.rank_of, assignments
        return RanksAssigned(at, round.index, base, changed)

    def _failure(self, each: _OpenRound, *, is_final: bool) -> Iterator[RoundFailed]:
        """Yield the record of a failed round. A preliminary one has only DETAILED failures, and only if it has news."""
        round = each.state
        evidence = len(round.faults.reports), len(each.exits), round.hang.diagnosis
        if each.fault_at is None or not round.faults.reports or (evidence == each.evidence and not is_final):
            return
        each.evidence = evidence
        # `attribute` would change the core's state, because the rules check whether its result is cached.
        blame = round.faults.blame or find_root_cause(list(round.faults.reports.values()), round.faults.notes)
        reports = (blame.cause, *blame.companions, *blame.victims)[: None if is_final else DETAILED]
        failures = tuple(self._rank_failure(each, found, place < DETAILED) for place, found in enumerate(reports))
        agents = self._job.state.roster.agents  # a replaced agent reports no more exits
        self._survivors = {r: number for r, number in self._survivors.items() if agents.get(r.agent.name) is r.agent}
        for failure in failures[:DETAILED] if is_final else ():
            if failure.exit is None:
                self._survivors[round.assignments[failure.rank]] = failure.generation
        split = 1 + len(blame.companions)
        stacks = {rank: at.stacks for rank, at in sorted(round.hang.positions.items()) if at.stacks}
        killed = dict(sorted(round.faults.killed.items())) if is_final or len(round.faults.killed) <= DETAILED else {}
        others = failures[1:split], failures[split:]
        yield RoundFailed(
            each.fault_at,
            round.index,
            failures[0],
            *others,
            killed,
            round.hang.diagnosis,
            stacks,
            was_stopped=round.hang.was_stopped,
            awaits_exit=is_bare_death(blame.cause.fault) and blame.cause.rank not in round.faults.notes,
            kill_timeouts={rank: round.faults.kill_timeouts[rank] for rank in killed},
            is_deadlock=blame.cause.is_deadlock,
        )

    def _rank_failure(self, each: _OpenRound, report: FaultReport, is_detailed: bool) -> RankFailure:
        fault = report.fault
        record = each.state.assignments[report.rank]
        now, wall = self._clock
        at = None if (fault.slot, fault.generation) in each.inherited else wall - (now - report.at)
        state = _state_of(each, record, fault.generation)
        end = _end(state.exit) if state is not None and state.exit is not None else None
        detail = fault.detail
        if not is_detailed:
            detail = detail and NO_DETAIL
            end = end and replace(end, stderr="")
        return RankFailure(
            rank=report.rank,
            at=at,
            node=record.node,
            host=record.agent.host,
            pid=state.pid if state else 0,
            slot=fault.slot,
            generation=fault.generation,
            round=fault.round,
            kind=fault.kind.value,
            message=fault.message,
            detail=detail,
            code=fault.code,
            error=fault.error,
            place=fault.place,
            step=fault.step,
            entered=fault.entered,
            peer_error=fault.peer_error,
            in_collective=fault.in_collective,
            stale_s=fault.stale_s,
            interpreter_runs=fault.interpreter_runs,
            reused=fault.reused,
            of_job=fault.of_job,
            origin=fault.origin,
            is_gpu_occupied=fault.is_gpu_occupied,
            timeout=fault.timeout,
            exit=end,
        )


def _state_of(each: _OpenRound, record: SlotRecord, generation: int) -> SlotState | None:
    """Return the last state of a process of the round, which its slot forgets when the next process starts."""
    return each.exits.get((record, generation)) or (record.state if record.state.generation == generation else None)


def _assignment(each: _OpenRound, rank: int) -> AssignmentRecord:
    record = each.state.assignments[rank]
    generation = each.state.generations[rank]
    state = _state_of(each, record, generation)
    return AssignmentRecord(rank, record.slot, generation, state.pid if state else 0, record.agent.host)


def _end(exit: ExitRecord) -> ProcessEnd:
    return ProcessEnd(exit.code, exit.oom, exit.killed_by, exit.stderr, exit.error)


def line_record(log: Log, at: float) -> LoggedLine:
    """Return the history's record of a log line."""
    fields = {name: value for name, value in log.fields.items() if (log.event, name) != (_FAULT, "detail")}
    return LoggedLine(at, log.event, log.text, log.level, log.round, log.rank, log.slot, log.host, fields)


def _resumed_from(round: RoundState) -> ResumedFrom | None:
    if round.resumes_from is None:
        return None
    resume = round.resumes_from.resume
    save = resume.save
    return ResumedFrom(
        save.step, save.attempt_id, save.round, resume.world_size, resume.local, resume.durable, resume.digest.hex()
    )


def _training_mark(state: JobState, round: RoundState) -> TrainingMark:
    training = state.training
    first = round.assignments.get(0)
    script = "" if first is None else first.agent.program.rpartition(" ")[0]
    save = training.home or training.first_directory or state.save_directory or ""
    is_implied = state.sources.get(LOCAL) == IMPLIED
    local = "" if is_implied else state.settings.non_persistent_local_ckpt_dir or ""
    if training.record is None:
        return TrainingMark(script, save, local=local)
    former_ids = set(map(training_id_of, training.record.attempt_ids)) - {training.record.id}
    return TrainingMark(script, save, state.attempt_id, tuple(sorted(former_ids)), local)


def _standings(state: JobState) -> tuple[NodeStanding, ...]:
    """Return the nodes whose doubts affect a round or a requeue."""
    reasons = [each for each in state.nodes.reasons() if each.effect is not Effect.NONE or each.avoid is not Avoid.NO]
    excluded = state.nodes.nodes_with(*(reason for reason in reasons if reason.effect.excludes))
    avoided = state.nodes_to_avoid()
    # A node that is avoided shows the reason for that.
    worst = list((avoided | state.nodes.worst(reasons) | avoided).items())[:NODES_LIMIT]
    return tuple(
        NodeStanding(
            node,
            standing="excluded" if node in excluded else "doubted",
            reason=doubt.reason.name.lower(),
            text=f"{doubt.reason.text} ({shortened(doubt.text, USER_TEXT_LIMIT)})",
            is_avoided=node in avoided,
        )
        for node, doubt in worst
    )
