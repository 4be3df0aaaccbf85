"""What happened in the run of one seed: all that the oracle knows. Times are Unix times of one machine."""

import enum
import time
from functools import cached_property
from math import inf
from pathlib import Path
from typing import NamedTuple

import msgspec

from .schedule import Kind, Setup


class Point(enum.Enum):
    """Where the trainer writes a note to its trace."""

    ENTER = "enter"
    """The round's first statement. The step is the one that the round resumes from, or 0."""
    UNWRITTEN = "unwritten"
    """Follows ENTER if that checkpoint is still being written, and is restored from memory."""
    BEGIN = "begin"
    """The top of the loop's body. The bits are those of the parameters after the previous step."""
    STANDBY = "standby"
    """Early in a step. The note has the newest step that the rank's writer keeps as a standby checkpoint, if any."""
    UPDATE = "update"
    """Before the optimizer's step. No rank changes its parameters until all ranks are here."""
    FINISH = "finish"
    """After the step boundary, at which the rank has sent its state to its replicas."""
    LEAVE = "leave"
    """An exception or an interrupt ends the round."""
    END = "end"
    """After the loop. The step is one beyond the last, so that the bits mean the same as for BEGIN."""

    EVALUATE = "evaluate"
    """In Bridge's evaluation after the step."""
    RETURN = "return"
    """After Bridge's `pretrain()`. The rank is the one that the script believes to have."""
    EXPORT = "export"
    """The script has exported the model."""


class Note(msgspec.Struct, frozen=True, array_like=True):
    """One line of the trainer's trace."""

    at: float
    round: str
    rank: int
    node: str
    pid: int
    point: Point
    step: int
    bits: str = ""


class Action(msgspec.Struct, kw_only=True, omit_defaults=True):
    """An action that was carried out. It has had no effect before `start`."""

    number: int
    """See `Planned`. The parts of one action share it, and it is 0 for those that begin and end each run."""
    kind: Kind
    start: float
    end: float = inf
    """When the fault was repaired or the command returned."""
    settled: float = inf
    """When the job had recovered from the whole episode."""
    nodes: tuple[str, ...] = ()
    """The nodes that were hit. For a partition, those that it separated from the controller."""
    pid: int = 0
    hits_controller: bool = False
    step: int = 0
    """The step that was damaged, that a rollback asked for, or that `perdure checkpoint --keep` acknowledged."""
    code: int | None = None
    """A command's exit code, or None if it has not returned."""
    text: str = ""
    """The details of a fault, or a command with its output."""

    def describe(self, origin: float) -> str:
        words = [f"{self.start - origin:8.2f} to {self.end - origin:8.2f} s", f"#{self.number}", self.kind.value]
        words += self.nodes
        if self.pid:
            words.append(f"pid {self.pid}")
        if self.hits_controller:
            words.append("with the controller")
        if self.code is not None:
            words.append(f"(exit code {self.code})")
        return " ".join([*words, *self.text.split()])[:400]


class Exit(msgspec.Struct, frozen=True, array_like=True):
    """An agent has exited, at the latest at `at`."""

    at: float
    node: str
    code: int


class Logged(msgspec.Struct, frozen=True, array_like=True):
    """A line of the job's log about the checkpoint of a step."""

    at: float
    step: int


class Resumed(msgspec.Struct, frozen=True, array_like=True):
    """The line of the job's log with the result of a resume."""

    at: float
    result: str
    text: str
    step: int = 0


class LostWork(msgspec.Struct, frozen=True, array_like=True):
    """The job's warning that it has lost more steps than its stated risk."""

    at: float
    reason: str
    text: str
    resume_step: int = 0


class StatedRisk(msgspec.Struct, frozen=True, array_like=True):
    """The figures of `perdure status` before an episode, when all ranks had passed `step`. None is no limit."""

    at: float
    step: int
    process_steps: int | None
    node_steps: int | None


class Incident(msgspec.Struct, frozen=True, array_like=True):
    """A line of the job's log about a failure."""

    at: float
    event: str
    text: str
    node: str = ""


class Topic(enum.Enum):
    """What a blame is for."""

    FAULT = "fault"
    RESULT = "result"
    STRAGGLER = "straggler"


class Blame(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A statement of the console or of `perdure inspect` about a culprit. If it names none, the job cannot tell."""

    at: float
    source: str
    text: str
    topic: Topic = Topic.FAULT
    rank: int | None = None
    nodes: tuple[str, ...] = ()
    """The suspects, of which one must be right."""
    of_program: bool = False
    """It clears the hardware, or advises to fix the program."""

    @property
    def names_culprit(self) -> bool:
        return self.rank is not None or bool(self.nodes)


class End(msgspec.Struct, frozen=True):
    """The job has ended, and all its nodes have been replaced by empty ones."""

    at: float
    on_nodes: list[Logged] = []
    """The local checkpoints of which the surviving nodes held all shards, each with the time of its first shard."""


class Training(msgspec.Struct, kw_only=True):
    """One of the short trainings of a Bridge seed. Bits are those of the model, or the error of reading them."""

    start: float
    end: float
    saved_bits: dict[int, str] = {}
    """Step -> the bits of each `iter_N` in `save`, after the job has completed."""
    exported_bits: dict[int, str] = {}
    """Process ID -> the bits of its export."""
    plotted_steps: list[int] = []
    """The steps whose loss TensorBoard can read."""


class Violation(NamedTuple):
    """A broken promise. `at` is when it became visible."""

    at: float
    rule: str
    detail: str


class Round:
    """The notes of one round."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.notes: list[Note] = []

    @property
    def entered(self) -> float:
        """When the first rank entered. The controller had chosen the checkpoint by then."""
        return self.notes[0].at

    @property
    def resumed_step(self) -> int:
        return self.notes[0].step

    @cached_property
    def last_notes(self) -> dict[int, Note]:
        """Rank -> its last note of progress."""
        return {note.rank: note for note in self.notes if note.point is not Point.LEAVE}

    @property
    def whole_until(self) -> float:
        """A time at which no rank had stopped yet."""
        return min(note.at for note in self.last_notes.values())

    def at_point(self, point: Point) -> list[Note]:
        return [note for note in self.notes if note.point is point]

    def highest_step(self, point: Point) -> int:
        return max((note.step for note in self.at_point(point)), default=0)


class History(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The record of one run."""

    seed: int = 0
    setup: Setup
    notes: list[Note] = []
    actions: list[Action] = []
    exits: list[Exit] = []
    ends: list[End] = []

    commits: list[Logged] = []
    local_saves: list[Logged] = []
    slow_writes: list[Logged] = []
    """The steps whose write would have held up a restart, or has outlasted its round. The job may give these up."""
    costly_writes: list[Logged] = []
    """The steps whose write the job has given up, because computing them again was faster."""
    costly_rescues: list[Logged] = []
    """When `rescue = auto` has ended a round's rescues, because recording the steps took too long."""
    standbys: list[Logged] = []
    moves: list[Logged] = []
    """The preventive moves. The step is 0 if a fault has come first."""
    final_copies: list[Logged] = []
    resumes: list[Resumed] = []
    lost_work: list[LostWork] = []
    stated_risks: list[StatedRisk] = []
    """Only a Bridge seed records these."""
    incidents: list[Incident] = []
    blames: list[Blame] = []
    """Only a parallel seed records these."""

    stuck: str = ""
    """What the run was waiting for when a deadline passed."""
    last_step: int = 0
    """The number of steps of the training, once the run has asked the job to finish."""
    reference: list[Note] = []
    """The trace of a job without faults or checkpoints."""
    stored_bits: dict[int, str] = {}
    """Step -> rank 0's bits in its durable checkpoint at the end, or the error that prevented reading them."""
    trainings: list[Training] = []
    reference_saves: dict[int, str] = {}
    """Step -> the model's bits in the checkpoint of plain Bridge."""
    leftovers: list[str] = []
    cpu_s: float = 0.0

    @property
    def action_count(self) -> int:
        return len({action.number for action in self.actions} - {0})

    def rounds(self) -> list[Round]:
        """Return the rounds in the order in which they were entered."""
        rounds: dict[str, Round] = {}
        for note in self.notes:
            if note.round not in rounds:
                rounds[note.round] = Round(note.round)
            rounds[note.round].notes.append(note)
        return list(rounds.values())

    def during(self, start: float, end: float) -> list[Action]:
        """Return the actions that overlap that time."""
        return [action for action in self.actions if action.start < end and action.end > start]

    def unsettled(self, start: float, end: float) -> list[Action]:
        """Return the actions that overlap that time, or whose consequences may."""
        return [action for action in self.actions if action.start < end and action.settled > start]

    def save(self, path: Path) -> None:
        """Write the history. JSON has no infinity, so whatever has not ended ends now."""
        for action in self.actions:
            action.end = min(action.end, time.time())
            action.settled = min(action.settled, time.time())
        path.write_bytes(msgspec.json.encode(self))

    @staticmethod
    def load(path: Path) -> "History":
        return msgspec.json.decode(path.read_bytes(), type=History)
