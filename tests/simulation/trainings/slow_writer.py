"""A rank's writer on a slow durable tier: one shard at a time, progress reports, and replacement of waiting shards."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from perdure.protocol.checkpoints import REPLACED, SaveEvent, SaveId, SaveReport, SaveReports, Tier
from perdure.protocol.progress import FIRST_S

if TYPE_CHECKING:
    from .trainer import Trainer

NBYTES = 1000
SLOW_S = 1.0
"""Waiting shards are replaced only behind a write that has taken this long, as in the real writer."""


@dataclass
class Shard:
    save: SaveId
    rank: int
    called_at: float
    needs_s: float
    is_periodic: bool
    number: int
    """See `Trainer.is_current`."""
    done_s: float = 0.0


class SlowWriter:
    def __init__(self, trainer: Trainer) -> None:
        self._trainer, self._clock = trainer, trainer.clock
        self._queue: list[Shard] = []

    def add(self, shard: Shard) -> None:
        self._queue.append(shard)
        if len(self._queue) == 1:
            self._clock.after(0.0, self._advance)

    @property
    def has_replaceable(self) -> bool:
        return any(each.is_periodic for each in self._queue[1:]) and self._queue[0].done_s >= SLOW_S

    def _advance(self) -> None:
        trainer = self._trainer
        self._queue = [each for each in self._queue if trainer.is_current(each.save, each.rank, each.number)]
        if not self._queue:
            return
        active = self._queue[0]
        for each in self._queue[1:-1] if active.done_s >= SLOW_S else ():
            if each.is_periodic:
                self._queue.remove(each)
                trainer.attempt.covers("replaced checkpoint")
                trainer.end_write(each.save, each.rank, Tier.DURABLE, error=REPLACED)
        if active.done_s >= active.needs_s:
            seconds = self._clock.now - active.called_at
            trainer.end_write(active.save, active.rank, Tier.DURABLE, seconds=seconds, write_s=active.needs_s)
        elif active.done_s:
            trainer.say(SaveReports(tuple(map(self._progress, self._queue))))
        pause_s = max(min(FIRST_S, active.needs_s - active.done_s), 0.001)
        active.done_s += pause_s
        self._clock.after(pause_s, self._advance)

    def _progress(self, shard: Shard) -> SaveReport:
        return SaveReport(
            *(shard.save, SaveEvent.PROGRESS, Tier.DURABLE, shard.rank),
            nbytes=int(NBYTES * shard.done_s / shard.needs_s),
            seconds=self._clock.now - shard.called_at,
            total_bytes=NBYTES,
            write_s=shard.done_s,
            periodic=shard.is_periodic,
        )
