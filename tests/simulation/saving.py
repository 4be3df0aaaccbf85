"""Checkpointing of a simulated rank, with writers that can be slow, fail or outlive their round."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

import msgspec

from perdure.protocol.checkpoints import Resume, SaveEvent, SaveId, SaveReport, SaveReports, ShardFailure, Tier
from perdure.protocol.messages.controller_agent import Directive

if TYPE_CHECKING:
    from .ranks import SimRank
    from .storage import Storage

SAVE_EVERY = 20
"""Steps between checkpoints. Every second checkpoint also goes to the durable tier."""
BUFFERS = 2


class Saver:
    """One rank's saver. The writer is a separate process, so a checkpoint may finish long after its round ended."""

    def __init__(self, rank: SimRank, storage: Storage) -> None:
        self._rank = rank
        self._storage = storage
        self._writing: dict[SaveId, list[Tier]] = {}
        """Checkpoints that hold a staging buffer, with the tiers whose result is not reported yet."""
        self._vain: set[SaveId] = set()

    def enter(self, directive: Directive) -> int:
        """Restore at the start of a round, and return the step to resume from."""
        self._vain.clear()
        resume, chance = directive.resume, self._storage.chance
        if resume is None:
            return 0
        index = self._rank.round
        if self._storage.bad_luck(0.02):
            self._rank.clock.after(chance.uniform(0.0, 0.1), lambda: self._cannot_restore(index, resume))
        elif resume.save in self._storage.poisoned and not self._storage.bad_luck(0.3):
            self._rank.clock.after(chance.uniform(0.1, 0.4), lambda: self._if_inside(index, self._fail))
        return resume.step

    def _fail(self) -> None:
        self._rank.raise_error("FloatingPointError")

    def _cannot_restore(self, index: int, resume: Resume) -> None:
        tier = Tier.LOCAL if resume.local else Tier.DURABLE
        shard = self._storage.chance.randrange(resume.world_size)
        report = SaveReport(
            resume.save, SaveEvent.BAD, tier, shard, self._rank.agent.node, resume.world_size, why="a flipped bit"
        )
        self._rank.say(SaveReports((report,)))
        if self._storage.chance.random() < 0.5:
            self._if_inside(index, lambda: self._rank.raise_error("RestoreError"))

    def _if_inside(self, index: int, action: Callable[[], None]) -> None:
        if self._rank.round == index and self._rank.trains:
            action()

    def next_save(self, directive: Directive, first_step: int, steps_per_s: float) -> None:
        """Save at the next step that is due after `first_step`, and so on while the round lasts."""
        index, step = self._rank.round, (first_step // SAVE_EVERY + 1) * SAVE_EVERY

        def due() -> None:
            gets_there = step <= self._rank.agent.world.last_step
            if self._rank.round == index and self._rank.trains and gets_there:
                self._save(directive, step)
                self.next_save(directive, step, steps_per_s)

        self._rank.clock.after((step - first_step) / steps_per_s, due)

    def _save(self, directive: Directive, step: int) -> None:
        save = SaveId(step, directive.attempt_id, directive.round)
        if self._rank.rank == 0 and self._storage.bad_luck(0.1):
            self._storage.poisoned.add(save)
        tiers = [Tier.LOCAL] if _is_local_only(save) else [Tier.LOCAL, Tier.DURABLE]
        if save in self._vain:
            self._fail_all(save, tiers, directive.world_size, ShardFailure.GIVEN_UP)
            return
        if len(self._writing) >= BUFFERS or self._storage.bad_luck(0.03):
            self._fail_all(save, tiers, directive.world_size, ShardFailure.ERROR)
            return
        self._writing[save] = list(tiers)
        for tier in tiers:
            slow = self._storage.bad_luck(0.1)
            seconds = self._storage.chance.uniform(0.5, 4.0) if slow else self._storage.chance.uniform(0.01, 0.3)
            self._rank.clock.after(seconds, self._write(save, tier, self._rank.rank, directive.world_size))

    def drop(self, saves: Iterable[SaveId], world_size: int) -> None:
        """Cancel checkpoints that another rank skipped: abandon unfinished writes and do not start new ones."""
        self._vain.update(saves)
        for save in saves:
            self._storage.drops += 1
            self._fail_all(save, self._writing.pop(save, []), world_size, ShardFailure.GIVEN_UP)

    def _fail_all(self, save: SaveId, tiers: list[Tier], world_size: int, failure: ShardFailure) -> None:
        for tier in tiers:
            node = self._rank.agent.node if tier is Tier.LOCAL else ""
            report = SaveReport(
                save, SaveEvent.FAILED, tier, self._rank.rank, node, world_size, failure=failure, why=failure.value
            )
            self._tell(report)

    def _write(self, save: SaveId, tier: Tier, number: int, world_size: int) -> Callable[[], None]:
        def written() -> None:
            rank, left = self._rank, self._writing.get(save, [])
            if not rank.alive or tier not in left:
                return
            left.remove(tier)
            if not left:
                del self._writing[save]
            if self._storage.bad_luck(0.01):
                report = SaveReport(save, SaveEvent.FAILED, tier, number, world_size=world_size, why="ENOSPC")
            else:
                report = self._storage.write(save, number, tier, rank.agent.node, world_size)
            self._tell(report)

        return written

    def _tell(self, report: SaveReport) -> None:
        self._rank.say(SaveReports((msgspec.structs.replace(report, alone=_is_local_only(report.save)),)))


def _is_local_only(save: SaveId) -> bool:
    return bool(save.step // SAVE_EVERY % 2)
