"""What the ranks of a self-test report, and how the job's JSON-lines files are read while they grow."""

from pathlib import Path
from typing import Literal

import msgspec

RECORDS_NAME = "selftest.jsonl"
LOG_NAME = "perdure.jsonl"


TrialPhase = Literal["ready", "armed", "trained"]
"""When the ranks report.

ready: A collective has worked, and the previous case is verified.
armed: The fault is about to happen.
trained: The default job has reached the compared step of its round.
"""


class RankObservation(msgspec.Struct):
    """The problems and measurements that one rank of a self-test has collected since its last report."""

    process: str
    """Identifies the process across rounds."""
    node: str
    problems: list[str] = []
    numbers: dict[str, float] = {}
    facts: dict[str, str] = {}
    resumed_step: int | None = None
    """The step after which the default job's loop has begun."""
    digest: str | None = None
    """The hash of the default job's state before the compared step of this round."""
    reference_digests: list[str] = []
    """In round 0, the `digest` that each round must reach."""


class RoundRecord(msgspec.Struct, frozen=True):
    """One self-test report of all ranks, in rank order. Rank 0 appends it to `RECORDS_NAME` in the run directory."""

    round: int
    phase: TrialPhase = msgspec.field(name="stage")
    ranks: list[RankObservation]


class LoggedEvent(msgspec.Struct, frozen=True):
    """The fields of a line of the controller's log that the self-test uses."""

    event: str
    text: str = ""
    round: int | None = None
    rank: int | None = None
    kind: str = ""
    ranks: list[int] | int = 0
    step: int | None = None
    phases: dict[str, float | None] = {}
    level: str = "info"
    result: str | None = None
    cause: str | None = None


class JsonLines[T]:
    """Follows a file that has one JSON object on each line."""

    def __init__(self, path: Path, kind: type[T]) -> None:
        self._path = path
        self._decoder = msgspec.json.Decoder(kind)
        self._offset = 0
        self._items: list[T] = []

    def read(self) -> list[T]:
        """Return all complete lines so far that are of the expected type."""
        try:
            with open(self._path, "rb") as file:
                file.seek(self._offset)
                data = file.read()
        except FileNotFoundError:
            return self._items
        complete = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete)
        for line in complete.splitlines():
            try:
                self._items.append(self._decoder.decode(line))
            except msgspec.DecodeError:
                continue  # another kind of event uses one of the field names for something else
        return self._items
