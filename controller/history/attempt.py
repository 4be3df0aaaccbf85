"""The history of one attempt of a job, assembled from its records. No rule of the core is involved."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ...protocol.faults import FaultKind
from .migrations.earlier_wording import save_of_script, with_typed_fields
from .records import (
    AssignmentRecord,
    AttemptEnded,
    ControllerReplaced,
    HistoryHeader,
    HistoryRecord,
    JobCounters,
    LinesOmitted,
    LiveStatus,
    LoggedLine,
    NodeStanding,
    ProcessEnd,
    ProcessExited,
    ProgressSample,
    RankFailure,
    RanksAssigned,
    RankTimes,
    RecordsLost,
    ResumedFrom,
    RoundBegan,
    RoundEntered,
    RoundFailed,
    TrainingMark,
)

END_IS_MISSING = "the attempt's last records are missing"

_LEAVING_EVENTS = frozenset({"complete", "left", "terminated", "rollback", "ending"})


class FailedRanks(NamedTuple):
    """The totals over a round's root cause, companions and victims. stale_s: the longest of them."""

    ranks: int = 0
    stale_s: float = 0.0
    lost_with_agent: int = 0


class RoundHistory(msgspec.Struct, eq=False):
    """One round, or the time before the first round. All times are Unix times."""

    index: int | None
    """None before the first round."""
    began: float
    world_size: int = 0
    function: int = 0
    resume: ResumedFrom | None = None
    entered: float | None = None
    """When all ranks had entered the training function."""
    completed: float | None = None
    left: float | None = None
    """When the round completed, stopped for a planned restart or a rollback, or was cut short by the end of the job."""
    failure: RoundFailed | None = None
    failed: FailedRanks = FailedRanks()
    """Complete even if the history does not keep the victims of `failure`."""
    spares: int = 0
    """The number of hot spares when all ranks had entered."""
    step: int = -1
    """The highest step that a rank reported with its fault or its return."""
    recovery: str = ""
    """The log line that describes the recovery into the next round."""
    phases: dict[str, float | None] = {}
    """The duration of each phase of that recovery, in milliseconds."""
    lines: list[LoggedLine] = []
    omitted: dict[str, int] = {}
    """The number of lines of each event that the rate limit left out."""
    progress: list[ProgressSample] = []
    assignment: RanksAssigned | None = None
    """Read this through `AttemptHistory.assignments`."""

    def logged(self, *events: str) -> list[LoggedLine]:
        """Return the round's lines of these events, in order."""
        return [line for line in self.lines if line.event in events]

    @property
    def sources(self) -> dict[str, int] | None:
        """The bytes that the ranks have restored, by the value of `RestoreSource`. None unless all have reported."""
        return next((line.fields["sources"] for line in self.logged("restored")), None)

    @property
    def fault(self) -> float | None:
        """When the round's first fault was detected."""
        return None if self.failure is None else self.failure.at

    @property
    def outcome(self) -> str:
        """How the round ended: `fault`, `completed`, or else `open`."""
        if self.failure is not None:
            return "fault"
        return "open" if self.completed is None else "completed"

    @property
    def reached(self) -> int:
        """The highest step that is known from any source, or -1."""
        return max(self.step, self.progress[-1].step if self.progress else -1)


class AttemptHistory:
    """One attempt's rounds and end. `path` is the run directory, or its `attempt-N` directory.

    keeps_victims: if False, only the last failed round of an attempt that has not ended lists its victims. Any fault
        can have all ranks as victims, and only the full details of a round name them.
    """

    def __init__(self, path: Path, header: HistoryHeader, *, keeps_victims: bool = True) -> None:
        self.path = path
        self.header = header
        """The header of the latest controller."""
        self.began = self.last = header.at
        self.forming = RoundHistory(None, header.at)
        self.rounds: list[RoundHistory] = []
        self.latest = self.forming
        """The last round, or `forming` before the first."""
        self.rank_times: list[RankTimes] = []
        self.gaps: list[RecordsLost] = []
        """The periods for which records are missing, or may be."""
        self.end: AttemptEnded | None = None
        self.phase = "forming"
        self.rank_faults = 0
        self.nodes: tuple[NodeStanding, ...] = ()
        """The doubted and the excluded nodes, worst first."""
        self.doubted_at: dict[tuple[str, str], float] = {}
        """When each of `nodes` got its doubt, by node and reason."""
        self.ending_code: int | None = None
        self.ending_reason: str | None = None
        self.ending = ""
        """The log line that announced the end."""
        self.live: LiveStatus | None = None
        self.is_controller_missing = False
        """Whether the controller ran on the reader's own machine, and the reader does not see its process."""
        self.is_controller_gone = False
        """Whether it is missing, and its status is overdue too."""
        self.failovers: list[float] = []
        self.damage = ""
        """Why a part of the stored history is unreadable; empty if all is readable."""
        self.has_progress = False
        """Whether any round has a recorded ping."""
        self._training: TrainingMark | None = None
        self._keeps_victims = keeps_victims
        self._last_failed: RoundHistory | None = None
        self._by_index: dict[int, RoundHistory] = {}
        self._places: dict[RoundHistory, int] = {}
        self._lines_on_steps: dict[tuple[str, int | None], list[tuple[RoundHistory, LoggedLine]]] = {}
        self._previous: dict[RoundHistory, RoundHistory | None] = {}
        self._exits: dict[tuple[str, int, int], ProcessEnd] = {}
        self._assignments: tuple[RoundHistory | None, dict[int, AssignmentRecord]] = None, {}
        if header.incarnation > 1:
            self.gaps.append(RecordsLost(header.at, header.at, "the records of earlier controllers are missing"))

    @property
    def periods(self) -> list[RoundHistory]:
        """The time before the first round, and then each round."""
        return [self.forming, *self.rounds]

    @property
    def run_dir(self) -> Path:
        """The absolute run directory of the attempt's job."""
        directory = self.path.absolute()
        return directory.parent if re.fullmatch(r"attempt-\d+", directory.name) else directory

    @property
    def training(self) -> TrainingMark:
        """What the latest round has trained. Before the first, and in earlier releases, at most `save` is known."""
        if self._training is not None:
            return self._training
        settings = self.header.settings
        lines = (line for period in self.periods[:3] for line in period.logged("settings"))
        return TrainingMark(save=settings.get("save") or settings.get("trainer_save_dir") or save_of_script(lines))

    @property
    def avoided_nodes(self) -> set[str]:
        """The nodes that a requeue avoids. Once the attempt ends, its log names all of them."""
        avoided = {each.node for each in self.nodes if each.is_avoided}
        for line in self.latest.logged("bad_node", "node_cleared"):
            if line.event == "bad_node":
                avoided.add(line.fields["node"])
            else:
                avoided.discard(line.fields["node"])
        return avoided

    @property
    def alive_at(self) -> float:
        """The time of the attempt's end, or of its last sign of life."""
        has_ended = self.phase == "ended"
        return self.last if self.live is None or has_ended else max(self.last, self.live.at)

    def pings(self, round: RoundHistory) -> list[ProgressSample]:
        """Return the round's recorded pings, and the one in the live status if that is newer."""
        latest = self.live and self.live.progress
        if latest is None or round is not self._by_index.get(latest.round):
            return round.progress
        is_newer = not round.progress or latest.at > round.progress[-1].at
        return [*round.progress, latest] if is_newer else round.progress

    def round(self, index: int) -> RoundHistory | None:
        return self._by_index.get(index)

    def previous(self, round: RoundHistory) -> RoundHistory | None:
        """Return the round directly before `round`, if it is recorded."""
        return self._previous.get(round)

    def place_of(self, round: RoundHistory) -> int:
        """Return the position of `round` in `rounds`."""
        return self._places[round]

    def rounds_from(self, round: RoundHistory) -> Iterator[RoundHistory]:
        """Yield `round`, which is one of `rounds`, and all later ones."""
        for place in range(self._places[round], len(self.rounds)):
            yield self.rounds[place]

    def logged_on(self, event: str, function: int, step: int | None) -> list[tuple[RoundHistory, LoggedLine]]:
        """Return the lines of `result` or `skip` that name this step of a function, each with its round, in order."""
        found = self._lines_on_steps.get((event, step), ())
        return [(round, line) for round, line in found if round.function == function]

    def exit_of(self, failure: RankFailure) -> ProcessEnd | None:
        """Return how the failed process ended, in its round or later."""
        return failure.exit or self._exits.get((failure.slot, failure.generation, failure.pid))

    def assignments(self, round: RoundHistory) -> dict[int, AssignmentRecord]:
        """Return the known rank assignments of `round`. Asking for rounds in ascending order is fastest."""
        cached, assignments = self._assignments
        chain: list[RanksAssigned] = []
        link: RoundHistory | None = round
        while (
            link is not None and link is not cached and link.assignment is not None and len(chain) <= len(self.rounds)
        ):
            chain.append(link.assignment)
            link = None if link.assignment.base is None else self._by_index.get(link.assignment.base)
        assignments = dict(assignments) if link is cached else {}
        for changes in reversed(chain):
            assignments.update((assignment.rank, assignment) for assignment in changes.assignments)
        assignments = {rank: assignments[rank] for rank in range(round.world_size) if rank in assignments}
        self._assignments = round, assignments
        return assignments

    def agents(self, round: RoundHistory) -> set[str]:
        """Return the agents with a rank in `round`. A node with several Slurm tasks has NODE.0, NODE.1 and so on."""
        return {assignment.slot.rpartition("/")[0] for assignment in self.assignments(round).values()}

    def add(self, record: HistoryRecord) -> None:
        """Apply the next record."""
        if not self.header.has_typed_fields:
            record = with_typed_fields(record)
        match record:
            case LoggedLine():
                self._add_line(record)
            case JobCounters():
                self._add_counters(record)
            case RoundFailed():
                self._add_failure(self._round(record.round, record.at), record)
            case RoundBegan() | RoundEntered() | RanksAssigned() | LinesOmitted() | ProgressSample():
                self._add_to_round(self._round(record.round, record.at), record)
                self.has_progress |= isinstance(record, ProgressSample)
                if isinstance(record, RoundBegan):
                    self._training = record.training
            case RankTimes():
                self.rank_times.append(record)
            case ProcessExited():
                self._exits[record.slot, record.generation, record.pid] = record.exit
            case RecordsLost():
                self.gaps.append(record)
            case HistoryHeader():
                self._add_controller(record)
            case AttemptEnded():
                self.end, self.gaps = record, [gap for gap in self.gaps if gap.why != END_IS_MISSING]
                self._forget_victims(self._last_failed)
            case ControllerReplaced():
                return
        self.last = max(self.last, record.at)

    def add_last_status(self, live: LiveStatus) -> None:
        """Keep what a lost controller's last live status knew, which can be a minute newer than its last record."""
        self.last = max(self.last, live.at)
        round = self._by_index.get(live.progress.round) if live.progress else None
        if round and live.progress and (not round.progress or live.progress.at > round.progress[-1].at):
            round.progress.append(live.progress)
            self.has_progress = True

    def _add_failure(self, round: RoundHistory, record: RoundFailed) -> None:
        round.failure = record if round.failure is None else _merged(round.failure, record)
        failures = failures_of(record)
        round.step = max(round.step, *(each.step for each in failures))
        kinds = [each.kind for each in failures]
        stale_s = max(each.stale_s for each in failures)
        round.failed = FailedRanks(len(failures), stale_s, kinds.count(FaultKind.AGENT_LOST.value))
        # After a failover, another record of the last round may make one of its victims the root cause.
        last = self._last_failed
        if last is not None and self._places[round] < self._places[last]:
            self._forget_victims(round)
        elif round is not last:
            self._forget_victims(last)
            self._last_failed = round

    def _forget_victims(self, round: RoundHistory | None) -> None:
        if not self._keeps_victims and round is not None and round.failure is not None:
            round.failure = replace(round.failure, victims=())

    def _add_counters(self, record: JobCounters) -> None:
        self.phase = record.phase
        self.rank_faults = record.rank_faults
        if record.nodes is not None:
            self.nodes = record.nodes
            doubts = ((each.node, each.reason) for each in record.nodes)
            self.doubted_at = {doubt: self.doubted_at.get(doubt, record.at) for doubt in doubts}
        if record.step >= 0:
            round = self._round(record.round, record.at)
            round.step = max(round.step, record.step)

    def _add_controller(self, header: HistoryHeader) -> None:
        if header.incarnation == self.header.incarnation and header.at == self.header.at:
            return  # the controller's file was removed, and it has started another
        if self.end is None:
            why = f"controller incarnation {self.header.incarnation} was lost, perhaps with its last records"
            self.gaps.append(RecordsLost(self.last, max(header.at, self.last), why))
        self.failovers.append(header.at)
        if not header.has_rounds:
            self._by_index.clear()  # the journal was lost too, so the rounds count from 0 again
        self.header = header

    def _round(self, index: int | None, at: float) -> RoundHistory:
        if index is None:
            return self.forming
        round = self._by_index.get(index)
        if round is None:
            round = self._by_index[index] = RoundHistory(index, at)
            self._previous[round] = self._by_index.get(index - 1)
            self._places[round] = len(self.rounds)
            self.rounds.append(round)
            self.latest = round
        return round

    def _add_line(self, line: LoggedLine) -> None:
        round = self._round(line.round, line.at)
        round.lines.append(line)
        if round is not self.forming:
            for step in _named_steps(line):
                self._lines_on_steps.setdefault((line.event, step), []).append((round, line))
        if line.event in _LEAVING_EVENTS:
            round.left = round.left or line.at
            if line.event == "complete":
                round.completed = line.at
            elif line.event == "ending":
                self.ending = line.text
                self.ending_code = line.fields.get("code")
                self.ending_reason = line.fields.get("reason")
        elif line.event == "recovered" and line.round and (before := self._by_index.get(line.round - 1)):
            before.recovery, before.phases = line.text, line.fields.get("phases", {})

    @staticmethod
    def _add_to_round(
        round: RoundHistory,
        record: RoundBegan | RoundEntered | RanksAssigned | LinesOmitted | ProgressSample,
    ) -> None:
        match record:
            case ProgressSample():
                round.progress.append(record)
            case RoundBegan():
                round.world_size = record.world_size
                round.function = record.function
                round.resume = record.resume
            case RoundEntered():
                if round.entered is None:
                    round.entered = record.at
                    round.spares = record.spares
            case RanksAssigned():
                round.assignment = round.assignment or record
            case LinesOmitted():
                round.omitted[record.event] = round.omitted.get(record.event, 0) + record.count


def _named_steps(line: LoggedLine) -> list[int | None]:
    if line.event == "result":
        return [line.fields.get("step")]
    return line.fields.get("steps", []) if line.event == "skip" else []


def failures_of(record: RoundFailed) -> tuple[RankFailure, ...]:
    """Return all failures of a round, starting with the root cause."""
    return record.cause, *record.companions, *record.victims


def _merged(old: RoundFailed, new: RoundFailed) -> RoundFailed:
    """Return the newer record of a failed round, with the times and exits that only an earlier controller knew."""
    known = {(each.slot, each.generation): each for each in failures_of(old)}

    def completed(each: RankFailure) -> RankFailure:
        was = known.get((each.slot, each.generation))
        if was is None:
            return each
        return replace(each, at=was.at or each.at, pid=each.pid or was.pid, exit=each.exit or was.exit)

    companions = tuple(map(completed, new.companions))
    victims = tuple(map(completed, new.victims))
    return replace(new, at=old.at, cause=completed(new.cause), companions=companions, victims=victims)
