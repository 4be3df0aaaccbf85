"""Recognizes an external loader that has started over, by the batches with which it has begun before.

The evidence must not mistake a loader that finds its own position, whose new epoch may begin with the same batch:

- Rank 0's first batches must all be the same as before, and must not all be equal to each other.
- The other replicas must begin as before too, because their epochs may have other lengths than rank 0's.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from typing import Any, cast

import torch
from msgspec.structs import replace

from .....worker_runtime.resume_check.batch_hashes import hash_batch
from ..collectives import gathered
from ..origin import FirstBatches, Origin

KEPT_BATCHES = 4
KEPT_OTHERS = 64
"""The limit for `FirstBatches.others`, which keeps an origin small in a world of any size."""


def identity_of(batch: object) -> int | None:
    """Return a hash that other samples do not have, or None if the batch cannot be read. This may wait for the GPU."""
    with suppress(Exception):  # a batch may have any class
        hashes = hash_batch(batch)
        if hashes is None or not hashes.is_readable:
            hashes = hash_batch(_on_cpu(batch))
        if hashes is not None and hashes.is_readable:
            return hashes.whole if hashes.data is None else hashes.data
    return None


def _on_cpu(batch: Any) -> object:
    if isinstance(batch, torch.Tensor):
        return batch.cpu()
    if isinstance(batch, Mapping):
        return {key: _on_cpu(value) for key, value in cast("Mapping[object, object]", batch).items()}
    if isinstance(batch, list | tuple):
        return [_on_cpu(value) for value in cast("Sequence[object]", batch)]
    if is_dataclass(batch):
        return {field.name: _on_cpu(getattr(batch, field.name)) for field in fields(batch)}
    return batch


def beginnings_before(step: int, saved: Origin | None) -> list[FirstBatches]:
    """Return the beginnings that the checkpoint of `step` knows, with the earliest one first."""
    if saved is None:
        return []
    return [each for each in (saved.first_batches, saved.resumed_batches) if each is not None and each.step < step]


def can_be_recognized(beginning: FirstBatches) -> bool:
    """Whether a loader in another position would have other batches. Those of a mock loader may all be equal."""
    return len(beginning.hashes) == 1 or len(set(beginning.hashes)) > 1


def find_beginning(
    known: Iterable[FirstBatches], first: int | None, of_all: Collection[int | None]
) -> FirstBatches | None:
    """Return the latest beginning that fits the next batch of rank 0, and the next batches of all loaders."""
    fitting = [each for each in known if each.hashes[0] == first and all(other in of_all for other in each.others)]
    return fitting[-1] if fitting else None


def repeats(beginning: FirstBatches, seen: Sequence[int | None]) -> bool:
    """Whether rank 0's next batches are those of `beginning`. `seen` is too short if the loader has ended or failed."""
    if len(beginning.hashes) == 1 and len(seen) > 1:  # the training has stopped after one batch
        return seen[0] == beginning.hashes[0] != seen[1]
    return all(before == now for before, now in zip(beginning.hashes, seen, strict=False))


class BeginningRecorder:
    """Passes the first batches of a round to `keep`, for a loader whose position perdure has not set."""

    def __init__(self, keep: Callable[[FirstBatches], None], step: int, samples: int) -> None:
        self._pass_on = keep
        self._beginning = FirstBatches(step, (), samples)
        self._is_complete = False
        self._firsts: dict[int, int | None] = {}
        """The first batch of each of this rank's iterators."""
        self._has_shared = False

    def note(self, source: int, batch: object) -> None:
        """Note a batch of the iterator with the number `source`."""
        is_wanted = source == 0 and not self._is_complete
        if source in self._firsts and not is_wanted:
            return
        identity = identity_of(batch)
        self._firsts.setdefault(source, identity)
        if not is_wanted:
            return
        if identity is not None:
            self._keep(hashes=(*self._beginning.hashes, identity))
        self._is_complete = identity is None or len(self._beginning.hashes) == KEPT_BATCHES

    def end_step(self) -> None:
        """After the first step or evaluation, add the other ranks' first batches. This is a collective call."""
        if self._has_shared:
            return
        self._has_shared = True
        firsts = {first for of_rank in gathered(list(self._firsts.values())) for first in of_rank if first is not None}
        if self._beginning.hashes:
            others = sorted(firsts - {self._beginning.hashes[0]})
            self._keep(others=tuple(others[:KEPT_OTHERS]))

    def _keep(self, **changes: tuple[int, ...]) -> None:
        self._beginning = replace(self._beginning, **changes)
        self._pass_on(self._beginning)
