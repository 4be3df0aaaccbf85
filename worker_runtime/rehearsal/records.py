"""What `perdure rehearse` and its ranks exchange: a plan for each launch, and one file of records for each process.

Both exist only during one rehearsal, so they have no version. All processes share one machine's monotonic clock.
"""

import enum
import os
from pathlib import Path
from typing import Literal

import msgspec

Digests = dict[str, str]
"""A short text for each entry of a state: the value of a number, or else a hash."""
OF_FUNCTION = "():"
"""Joins a function and its variable in the name of an entry, if another function calls perdure's loop."""
OF_MODULE = ":"
"""Joins a module and its variable in the name of an entry, if another module calls perdure's loop."""


def is_array(digest: str) -> bool:
    """Whether `digest` is that of a tensor or an array, which ends with the dtype in parentheses."""
    return digest.endswith(")")


class SourceLine(msgspec.Struct, frozen=True, order=True, array_like=True):
    file: str
    number: int


class PlannedFault(msgspec.Struct, frozen=True):
    """A fault that is injected once, after `rank` has reported `step` and before it reports the next.

    line, visit: The fault precedes that execution of the line. Without a line, it follows the report directly.
    """

    kind: Literal["exception", "kill", "stop"]
    step: int
    rank: int = 0
    line: SourceLine | None = None
    visit: int = 1


class RehearsalPlan(msgspec.Struct, frozen=True):
    """The instructions for the ranks of one launch.

    records: The directory for the records of this run.
    redirected: The directory that replaces the checkpoint directories of the frameworks.
    steps: How many steps an undisturbed run takes.
    last_step: The last step of the undisturbed run, once that is known.
    """

    records: str
    redirected: str
    steps: int
    last_step: int | None = None
    faults: tuple[PlannedFault, ...] = ()


class Fingerprint(msgspec.Struct):
    """A rank's state after one step.

    state: What was given to perdure, the global generators and the batch.
    outside: Models, optimizers, generators and tensors that the script holds, but has not given to perdure.
    values: The script's other variables, such as timers and sums for the log.
    trained: The names of the entries above that are weights, or tensors in an optimizer's state.
    """

    state: Digests = {}
    outside: Digests = {}
    values: Digests = {}
    trained: set[str] = set()


class RankRecord(msgspec.Struct, tag=True):
    time: float
    rank: int


class StepRecord(RankRecord):
    """A reported step.

    seconds: The time since the previous step, without saves and fingerprints. None for a round's first step.
    visits: The lines that have run since the previous step, each with its count and whether the loop's own function
        contains it.
    """

    step: int
    fingerprint: Fingerprint
    round_began: float
    seconds: float | None = None
    visits: list[tuple[SourceLine, int, bool]] = []


class FaultRecord(RankRecord):
    fault: PlannedFault


class SaveRecord(RankRecord):
    seconds: float


class LoopRecord(RankRecord):
    """The lines of the loop, including those that never run."""

    lines: list[SourceLine]


class Way(enum.Enum):
    """How a script trains."""

    LOOP = "perdure's loop"
    FRAMEWORK = "framework"
    HAND_WRITTEN = "hand-written loop"


class WayRecord(RankRecord):
    """How the script trains, which decides the advice that it can follow.

    call: The script's call of perdure's loop, such as `perdure.steps`.
    variables: The variables that have a value at that call.
    entries: The names in the state that the script has passed, and those that perdure's loop has added.
    has_loader, has_generators: Whether that state includes a loader, and the global random number generators.
    """

    way: Way
    call: str = ""
    variables: set[str] = set()
    entries: set[str] = set()
    has_loader: bool = False
    has_generators: bool = False


class RestoreRecord(RankRecord):
    """The values that their objects report differently after a restore."""

    differing: list[str]


class LeakRecord(RankRecord):
    """A model of which `copies` from earlier rounds are still in memory."""

    name: str
    copies: int


class MissingCall(enum.Enum):
    """A call without which a hand-written loop cannot be rehearsed."""

    RESTORE = "restore"
    PING = "ping"


class Problem(msgspec.Struct, frozen=True):
    """Why a script cannot be rehearsed."""

    text: str
    missing: MissingCall


class EndRecord(RankRecord):
    """The rehearsal has ended the script."""

    problem: Problem | None = None
    note: str = ""


AnyRecord = StepRecord | FaultRecord | SaveRecord | LoopRecord | WayRecord | RestoreRecord | LeakRecord | EndRecord


def append_record(plan: RehearsalPlan, record: AnyRecord) -> None:
    """Add a record to the file of this process."""
    with open(Path(plan.records, f"{os.getpid()}.jsonl"), "ab", buffering=0) as file:
        file.write(msgspec.json.encode(record) + b"\n")
