"""Counts the batches of perdure's loop, so that the diagnosis of a hang can show that the ranks' data is uneven."""

from dataclasses import dataclass
from typing import ClassVar

from ...protocol.reports.position import BatchCount, DataPhase


@dataclass
class BatchCounter:
    """The mutable form of `BatchCount`. The main thread writes it, and the thread that locates a hang reads it."""

    current: ClassVar["BatchCounter | None"] = None
    """That of the running loop."""

    read: int = 0
    skipped: int = 0
    phase: DataPhase = DataPhase.READING

    def note_batches(self, count: int) -> None:
        self.read += count
        self.phase = DataPhase.READING

    def __enter__(self) -> None:
        BatchCounter.current = self

    def __exit__(self, *exception: object) -> None:
        BatchCounter.current = None


def count_batches() -> BatchCount | None:
    """Return the count of the running loop, or None if there is none."""
    counter = BatchCounter.current
    if counter is None:
        return None
    return BatchCount(counter.read, counter.skipped, counter.phase)
