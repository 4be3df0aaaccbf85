"""A training as its user knows it: a script with its faults, its settings, and its history over all attempts."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from enum import Enum
from math import inf

from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.checkpoints import SaveId
from perdure.protocol.settings import Settings

from .disks import Checkpoint, Directory, Disks


class Where(Enum):
    """The place in the training function at which a fault occurs."""

    SETUP = "before the restore"
    RESTORED = "right after the restore"
    STEP = "in a step"


@dataclass(eq=False)
class ScriptFault:
    """A fault that recurs whenever a rank reaches its place.

    error: the exception's name; empty for a SIGSEGV.
    rank: the rank that fails, modulo the world size; None for all ranks.
    lasts_s: how long the fault lasts after it has first occurred.
    needs_reuse: only a process that has run an earlier round fails.
    """

    where: Where
    error: str
    rank: int | None
    step: int = -1
    lasts_s: float = inf
    needs_reuse: bool = False
    began_at: float = inf

    @property
    def is_repeatable(self) -> bool:
        return self.lasts_s == inf and not self.needs_reuse


@dataclass(eq=False)
class Training:
    """One training, which runs to step `steps`.

    marks_updates: the script uses `round.update`, so survivors of a fault can save a rescue.
    saves_after_loop: the script calls `save(last=True)` after its loop, which may have saved that step already.
    inherited: the checkpoints that the user has copied from another training.
    quarantined: the checkpoints that a job has quarantined.
    branch: the number of rollbacks that the user has asked for.
    base_step: the step of the latest one.
    rolled_back_to: the step of an operator's rollback since the last `ckpt_step`; infinite if later jobs may ignore it.
    has_ended: the latest attempt has ended without asking for a requeue.
    furthest_step, furthest_save: the highest step that was reached, and saved, since the user last submitted the job.
    furthest_commit: the highest step of a periodic checkpoint that was committed since then.
    idle_attempts: the consecutive failed attempts that raised neither `furthest_step` nor `furthest_commit`.
    """

    name: str
    disks: Disks
    settings: Settings
    steps: int
    marks_updates: bool
    saves_after_loop: bool
    faults: list[ScriptFault] = field(default_factory=list)
    has_syntax_error: bool = False
    inherited: set[SaveId] = field(default_factory=set)
    quarantined: set[SaveId] = field(default_factory=set)
    branch: int = 0
    base_step: int = 0
    rolled_back_to: float | None = None
    past: AttemptCarryover = field(default_factory=AttemptCarryover)
    has_ended: bool = False
    furthest_step: int = -1
    furthest_save: int = -1
    furthest_commit: int = -1
    idle_attempts: int = 0
    attempts: list = field(default_factory=list, repr=False)

    @property
    def directory(self) -> Directory | None:
        path = self.settings.save
        return None if path is None else self.disks.durable.setdefault(path, Directory(path))

    def owns(self, checkpoint: Checkpoint) -> bool:
        return checkpoint.training == self.name or checkpoint.save in self.inherited

    def continues(self, checkpoint: Checkpoint) -> bool:
        """Whether no rollback has abandoned the checkpoint."""
        return checkpoint.branch == self.branch or checkpoint.step <= self.base_step

    def stored(self) -> list[Checkpoint]:
        """Return the committed checkpoints, or the complete local ones of a training without `save`."""
        disks, directory = self.disks, self.directory
        if directory is not None:
            return [disks.checkpoints[save] for save in directory.committed.values()]
        own = (
            checkpoint for checkpoint in disks.checkpoints.values() if self.owns(checkpoint) and not checkpoint.is_trial
        )
        return [checkpoint for checkpoint in own if disks.is_complete_locally(checkpoint.save)]

    def best(self, *, without: Collection[Checkpoint] = ()) -> Checkpoint | None:
        """Return the highest intact checkpoint that was stored after the latest rollback."""
        stored = (each for each in self.stored() if each not in without)
        current = (each for each in stored if each.branch == self.branch and each.is_intact)
        return max(current, default=None, key=lambda each: each.save)
