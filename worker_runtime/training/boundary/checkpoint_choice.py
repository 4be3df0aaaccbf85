"""Chooses the checkpoint that a round resumes from, among those that a framework writes itself.

A `NativeCheckpointFormat` knows the files of a framework, and describes each checkpoint as a `Candidate`. `choose`
sees only those descriptions, and applies the same rules to all frameworks:

1. A damaged checkpoint is never chosen. An unfinished one is not even listed.
2. The training continues from one of its own checkpoints. Those with the whole state come first.
3. Among them, the latest attempt wins, because a higher step may be one that the user has rolled back from. Within an
   attempt, or if the attempt of any save is unknown, the highest step wins. In a tie, the first in the list wins.
4. Without such a checkpoint, the one that the user has named for a rollback is chosen.
5. A training whose checkpoints are all damaged is lost. It must not start over.
6. Otherwise the round does the *first load*: the framework starts as the script has configured it.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any


class Relation(Enum):
    """How a checkpoint relates to the training that is about to begin or continue."""

    OWN = auto()
    """This training has written it."""
    NAMED = auto()
    """The user has named it as the start of this training, and the framework's first load might not find it."""
    OTHER = auto()
    """It belongs to another training."""


@dataclass(frozen=True)
class Candidate[T]:
    """A committed checkpoint, with the facts that decide whether a round resumes from it.

    checkpoint: the format's own description of it, which has what the framework needs to load it.
    is_whole: it has all of the training's state at its step.
    attempt: orders the attempts that have saved the checkpoints. Empty if it is unknown.
    is_damaged: a part of it is missing or corrupt.
    """

    checkpoint: T
    step: int
    relation: Relation = Relation.OWN
    is_whole: bool = True
    attempt: tuple[float, ...] = ()
    is_damaged: bool = False


@dataclass(frozen=True)
class Choice[T]:
    """The result of `choose`.

    checkpoint: the checkpoint to resume from. None means the first load, unless `is_lost`.
    is_lost: the training has only damaged checkpoints, so the job must end.
    """

    checkpoint: T | None
    is_lost: bool = False


class NativeCheckpointFormat[T](ABC):
    """The way in which a framework's checkpoints are stored and committed."""

    @abstractmethod
    def list_candidates(self) -> list[Candidate[T]]:
        """On rank 0, return the committed checkpoints, including the damaged ones. This reads no large file."""

    def validate(self, checkpoint: T) -> bool:
        """Return whether the chosen checkpoint is intact. All ranks of the search call this, so they can share reads.

        If it is not, `list_candidates` must report it as damaged from then on. A format without checksums needs no
        check beyond those of `list_candidates`.
        """
        return True

    @abstractmethod
    def commit(self, checkpoint: T) -> None:
        """On rank 0, make a checkpoint that all ranks have written one that `list_candidates` returns.

        This deletes no older checkpoint.
        """


def choose[T](candidates: Sequence[Candidate[T]]) -> Choice[T]:
    """Apply this module's rules."""
    intact = [candidate for candidate in candidates if not candidate.is_damaged]
    own = [candidate for candidate in intact if candidate.relation is Relation.OWN]
    if own:
        return Choice(_best(own).checkpoint)
    for candidate in intact:
        if candidate.relation is Relation.NAMED:
            return Choice(candidate.checkpoint)
    return Choice(None, is_lost=any(candidate.relation is Relation.OWN for candidate in candidates))


def _best[T](own: list[Candidate[T]]) -> Candidate[T]:
    whole = [candidate for candidate in own if candidate.is_whole]
    preferred = whole or own
    if all(candidate.attempt for candidate in preferred):
        return max(preferred, key=lambda candidate: (candidate.attempt, candidate.step))
    return max(preferred, key=lambda candidate: candidate.step)


def _call(function: Callable[[], Any]) -> Any:
    return function()


def find_checkpoint[T](
    checkpoints: NativeCheckpointFormat[T],
    others: Sequence[Candidate[T]] = (),
    *,
    from_rank_zero: Callable[[Callable[[], Choice[T]]], Choice[T]] = _call,
) -> Choice[T]:
    """Choose among a format's checkpoints, and choose again for as long as the chosen one fails its validation.

    others: candidates that the format does not list, such as perdure's own checkpoint. They win a tie.
    from_rank_zero: calls a function on rank 0, and returns its result on all ranks. By default, a rank searches alone.
    """
    while True:
        choice = from_rank_zero(lambda: choose([*others, *checkpoints.list_candidates()]))
        if choice.checkpoint is None or checkpoints.validate(choice.checkpoint):
            return choice
