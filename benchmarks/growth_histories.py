"""Writes the run directories of made-up jobs, for `growth.py`."""

from collections.abc import Iterator
from enum import Enum, auto
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from perdure.controller.history import records
from perdure.controller.history.records import HistoryRecord, LoggedLine, RankFailure
from perdure.protocol.reports.checked_step import REJECTED

PER_NODE = 8
BEGAN = 1.7e9
STEP_S = 60.0


class Setback(Enum):
    """What ends each round but the last."""

    EXCEPTION = auto()
    REJECTED_RESULT = auto()
    """The step passes in the next round."""
    SKIPPED_RESULT = auto()
    """The next round skips the step."""
    ROLLBACK = auto()
    """An exception, after which an operator goes back to the job's first checkpoint."""
    SILENT_EXCEPTION = auto()
    """An exception in a script that reports no steps."""


class History(NamedTuple):
    """A job with a checkpoint after each step.

    faults: In each attempt. Every second one has all other ranks as its victims.
    steps: In each round.
    """

    ranks: int = 64
    attempts: int = 1
    faults: int = 4
    steps: int = 5
    setback: Setback = Setback.EXCEPTION

    def write(self, run_dir: Path) -> Path:
        for attempt in range(1, self.attempts + 1):
            directory = run_dir if attempt == self.attempts else run_dir / f"attempt-{attempt}"
            (directory / "history").mkdir(parents=True)
            lines = msgspec.json.Encoder().encode_lines(self._attempt(attempt))
            (directory / "history" / "1.jsonl").write_bytes(lines)
        return run_dir

    def _attempt(self, attempt: int) -> Iterator[HistoryRecord]:
        step = (attempt - 1) * (self.faults + 1) * self.steps
        yield records.HistoryHeader(_time_of(step), records.VERSION, "growth", attempt, 1, {}, has_typed_fields=True)
        for round in range(self.faults + 1):
            yield from self._start(round, step)
            if self.setback is not Setback.SILENT_EXCEPTION:
                yield from self._training(round, step)
            step += self.steps
            if round < self.faults:
                yield from self._fault(round, step)
        is_last = attempt == self.attempts
        yield records.AttemptEnded(_time_of(step), 0 if is_last else 75, "ended", completes_training=is_last)

    def _start(self, round: int, step: int) -> Iterator[HistoryRecord]:
        at = _time_of(step) + 2
        resume = records.ResumedFrom(step, 1, round, self.ranks, local=True, durable=False, digest="")
        yield records.RoundBegan(at, round, self.ranks, resume=resume if step else None)
        changed = [self._culprit(round - 1)] if round else range(self.ranks)
        places = (records.AssignmentRecord(rank, _slot(rank), 1, 1000 + round, _node(rank)) for rank in changed)
        yield records.RanksAssigned(at, round, round - 1 if round else None, tuple(places))
        yield records.RoundEntered(at + 1, round, spares=0)

    def _training(self, round: int, done: int) -> Iterator[HistoryRecord]:
        for step in range(done + 1, done + self.steps + 1):
            at = _time_of(step)
            yield records.ProgressSample(at, round, step, _time_of(done + 1), done + 1, stride=1)
            fields = {"step": step, "save_round": round, "nbytes": 1 << 30}
            yield LoggedLine(
                at, "local_save" if step % 60 else "checkpoint", f"step {step}", round=round, fields=fields
            )
            if step % 10 == 0:
                yield records.RankTimes(at, round, self.ranks // PER_NODE, (STEP_S,) * PER_NODE)

    def _culprit(self, round: int) -> int:
        return 13 * round % self.ranks

    def _fault(self, round: int, step: int) -> Iterator[HistoryRecord]:
        at = _time_of(step) + 1
        culprit = self._culprit(round)
        known_step = -1 if self.setback is Setback.SILENT_EXCEPTION else step

        def failure(rank: int, error: str, message: str) -> RankFailure:
            process = _node(rank), _node(rank), 1000 + round, _slot(rank), 1
            details: dict[str, Any] = {"error": error, "place": "train.py:27", "step": known_step}
            return RankFailure(rank, at, *process, round, "exception", message, **details)

        cause = failure(culprit, "ValueError", "ValueError: a bad batch")
        if self.setback in (Setback.REJECTED_RESULT, Setback.SKIPPED_RESULT):
            cause = failure(culprit, REJECTED, f"step {step + 1} failed a check")
            fields = {"step": step + 1, "verdict": "inconclusive"}
            yield LoggedLine(at, "result", "loss is nan", round=round, rank=culprit, slot=cause.slot, fields=fields)
        if self.setback is Setback.SKIPPED_RESULT:
            yield LoggedLine(at, "skip", "skipping a step", round=round, fields={"steps": [step + 1]})
        if self.setback is Setback.ROLLBACK:
            yield LoggedLine(at, "rollback", "rolling back", round=round, fields={"step": 1})
        others = [rank for rank in range(self.ranks) if rank != culprit] if round % 2 else []
        victims = tuple(failure(rank, "DistNetworkError", "connection closed by peer") for rank in others)
        yield records.RoundFailed(at, round, cause, victims=victims)


def _time_of(step: int) -> float:
    return BEGAN + step * STEP_S


def _node(rank: int) -> str:
    return f"n{rank // PER_NODE:04}"


def _slot(rank: int) -> str:
    return f"{_node(rank)}/{rank % PER_NODE}"
