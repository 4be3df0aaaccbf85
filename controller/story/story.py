"""Reconstructs a job's history by replaying its journal through the core and collecting the results per round.

The journal is read without the lease, so this also works for a running job. If part of the journal is unreadable, the
history ends there and `trouble` gives the reason.

Journal times come from the controller's monotonic clock. Each controller also records the wall time of its start, which
converts them to wall times.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from ...protocol.messages.controller_agent import ExitRecord, SlotState, Stage
from ...protocol.names import AgentName
from ..core.job import Job
from ..core.state.blame import Blame, Finding, find_root_cause
from ..core.state.commands import Finished, Log
from ..core.state.events import Attached, JournalEntry, Opened, Reported
from ..core.state.roster import SlotRecord
from ..core.state.round import RoundState
from ..journal.journal import JournalError, JournalHeader, read_header, read_records
from ..journal.replay import decode_entry

Process = tuple[SlotRecord, int]
"""One process of the job, as (slot, generation). A restarted agent has new slot records with the same names."""


@dataclass(slots=True)
class LoggedLine:
    """A line that the controller logged."""

    at: float
    """Wall time."""
    log: Log


@dataclass(slots=True)
class RoundHistory:
    """The summary of one round, or of the time before the first round. All times are wall times."""

    round: RoundState | None
    """None before the first round."""
    began: float
    entered: float | None = None
    """When all ranks had entered the training function."""
    fault: float | None = None
    completed: float | None = None
    reserves: int = 0
    """The number of hot spares when all ranks had entered."""
    step: int = -1
    """The furthest known step."""
    story: str = ""
    """The log line that describes the recovery into the next round."""
    phases: dict[str, float | None] = field(default_factory=dict[str, float | None])
    """The duration of each phase of that recovery, in milliseconds."""
    notes: list[LoggedLine] = field(default_factory=list[LoggedLine])
    evidence: dict[tuple[str, int], float] = field(default_factory=dict[tuple[str, int], float])
    """When each process's fault was first detected, by (slot, generation)."""
    deaths: set[Process] = field(default_factory=set[Process])
    """Processes that died during the round."""

    def process_of(self, finding: Finding) -> Process:
        assert self.round is not None, "there are no findings before the first round"
        return self.round.seats[finding.rank], finding.fault.generation

    @property
    def outcome(self) -> str:
        """How the round ended: `fault`, `completed`, or `open` if the journal ends before either."""
        if self.fault is not None:
            return "fault"
        return "open" if self.completed is None else "completed"

    @property
    def verdict(self) -> Blame | None:
        """The root cause of the fault that ended the round, or None if no fault did."""
        findings = list(self.round.faults.findings.values()) if self.round is not None else []
        return find_root_cause(findings) if findings and self.fault is not None else None


class JobHistory:
    """A job's history, replayed from the journal at `path`. `job` is its state machine after the last event."""

    def __init__(self, path: Path, header: JournalHeader) -> None:
        self.path = path
        self.header = header
        self.job = Job()
        self.events = 0
        self.last = header.created
        """The wall time of the last event."""
        self.ended: Finished | None = None
        self.trouble = ""
        self.chapters = [RoundHistory(None, header.created)]
        self.exits: dict[Process, ExitRecord] = {}
        self.pids: dict[Process, int] = {}
        self._base: float | None = None

    @property
    def rounds(self) -> list[RoundHistory]:
        return [chapter for chapter in self.chapters if chapter.round is not None]

    def chapter(self, index: int) -> RoundHistory | None:
        return next((c for c in self.chapters if c.round is not None and c.round.index == index), None)

    # ---- replay -----------------------------------------------------------------------------------------------

    def take(self, entry: JournalEntry) -> None:
        """Replay one journal event into the job history."""
        event = entry.event
        self._set_clock(entry)
        self.last = at = (self._base or 0.0) + entry.now
        if not self.events:
            self.chapters[0].began = at
        commands = self.job.on(event, entry.now)
        self.events += 1
        if self.job.state.round.seats and self.chapters[-1].round is not self.job.state.round:
            self.chapters.append(RoundHistory(self.job.state.round, at))
        if isinstance(event, Attached):
            self._note_states(event.hello.agent, (*event.hello.pending, *event.hello.slots))
        elif isinstance(event, Reported):
            self._note_states(event.agent, event.slots)
        for command in commands:
            if isinstance(command, Log):
                self._note_log_line(command, at)
            elif isinstance(command, Finished):
                self.ended = command
        for chapter in self.chapters[-2:]:  # one event may end a round and start the next
            self._note_times(chapter, at)

    def _set_clock(self, entry: JournalEntry) -> None:
        if not isinstance(entry.event, Opened):
            return
        if entry.event.wall:
            self._base = entry.event.wall - entry.now
        elif self._base is None:
            self._base = self.header.created - entry.now

    def _note_times(self, chapter: RoundHistory, at: float) -> None:
        round = chapter.round
        if round is None:
            return
        if chapter.entered is None and round.times.entered is not None:
            chapter.entered = at
        if chapter.fault is None and round.times.fault is not None:
            chapter.fault = at
        for process in reversed(round.faults.findings):
            if process in chapter.evidence:
                break
            chapter.evidence[process] = at
            chapter.step = max(chapter.step, round.faults.findings[process].fault.step)

    def _note_states(self, name: AgentName, states: Iterable[SlotState]) -> None:
        agent = self.job.state.roster.agents.get(name)
        slots = {} if agent is None else agent.slots
        for state in (state for state in states if state.slot in slots):
            process = (slots[state.slot], state.generation)
            if state.pid:
                self.pids[process] = state.pid
            last = self.chapters[-1]
            if state.exit is not None and process not in self.exits:
                self.exits[process] = state.exit
                last.deaths.add(process)
            if state.stage is Stage.RETURNED and last.round is not None and state.round == last.round.index:
                last.step = max(last.step, state.step)

    def _note_log_line(self, line: Log, at: float) -> None:
        chapter = self.chapters[0] if line.round is None else self.chapter(line.round)
        assert chapter is not None, "a log line refers to a round that never started"
        chapter.notes.append(LoggedLine(at, line))
        if line.event in ("running", "recovered"):
            chapter.reserves = len(self.job.state.reserves)
        if line.event == "complete":
            chapter.completed = at
        before = self.chapter(line.round - 1) if line.event == "recovered" and line.round else None
        if before is not None:
            before.story = line.text
            before.phases = dict(line.fields.get("phases", {}))


def read_history(path: Path) -> JobHistory:
    """Replay the journal at `path` as far as it is readable. Raise JournalError if no event can be read."""
    story = JobHistory(path, read_header(path))
    offset = 0
    try:
        for offset, payload in read_records(path):
            entry = _decode(path, offset, payload)
            if not story.events and not isinstance(entry.event, Opened):
                raise JournalError(
                    f"{path} is not a valid journal: its first event, at offset {offset}, does not start a job"
                )
            _replay(story, path, offset, entry)
    except JournalError as error:
        if not story.events:
            raise
        story.trouble = str(error)
    if not story.events:
        raise JournalError(
            f"{path} contains no events: the controller has only just started, or died before it started job "
            f"{story.header.job}"
        )
    return story


def _decode(path: Path, offset: int, payload: bytes) -> JournalEntry:
    try:
        return decode_entry(payload)
    except msgspec.MsgspecError as error:
        raise JournalError(
            f"{path}: the record at offset {offset} is not an event that this version of perdure knows: {error}; "
            "read it with the version that wrote it"
        ) from None


def _replay(story: JobHistory, path: Path, offset: int, entry: JournalEntry) -> None:
    try:
        story.take(entry)
    except Exception as error:
        # The core may raise anything for an impossible event. The history up to here is still shown.
        raise JournalError(
            f"{path}: the {type(entry.event).__name__} at offset {offset} cannot be replayed "
            f"({type(error).__name__}: {error}); another version of perdure wrote it, or this version has a bug"
        ) from error


def find_journal(given: Path) -> Path:
    """Return `given` if it is a file, or else the newest journal in that directory. Raise JournalError if none."""
    try:
        return _find(given)
    except PermissionError as error:
        raise JournalError(f"you may not read {error.filename}: only the owner of the job has permission") from None


def _find(given: Path) -> Path:
    if not given.is_dir():
        if not given.exists():
            raise JournalError(f"{given} does not exist; give the path of a journal or of a run directory")
        return given
    if (given / "journal").exists():
        return given / "journal"
    if newest := max(attempts(given), default=0):
        return given / f"attempt-{newest}" / "journal"
    raise JournalError(
        f"{given} contains no journal and no attempt-N/journal; give the run directory of the job (--run-dir, "
        "PERDURE_RUN_DIR, or perdure-runs/JOB where it was started)"
    )


def attempts(run_dir: Path) -> list[int]:
    """Return the numbers of the archived attempts in a run directory."""
    found = [path.parent.name.removeprefix("attempt-") for path in run_dir.glob("attempt-*/journal")]
    return sorted(int(number) for number in found if number.isdecimal())
