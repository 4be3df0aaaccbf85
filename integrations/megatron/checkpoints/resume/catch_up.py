"""Reads an external loader's batches ahead of the training, and drops those that the training has consumed.

All ranks read the same number of batches from all their loaders, because a loader may have collectives of its own.
perdure cannot know which ranks the step function reads on. So the error of a loader waits until that loader is read.
"""

import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from inspect import isgenerator
from typing import Any, NamedTuple

from .....checkpoint_io.random_state import Streams, digest_of, get_random, preserved_random, set_streams, streams_of
from .....protocol.host.notes import described
from .....worker_runtime import Round
from .....worker_runtime.resume_check.check import current_check
from .....worker_runtime.training.data.resizing import DataMismatch
from .....worker_runtime.training.runtime_notes import is_device_failure, is_peer_error
from ..collectives import lowest
from .first_batches import identity_of

FIRST_STRETCH = 8
"""The number of batches after which the ranks first meet, and estimate the remaining time."""
STRETCH_S = 10
"""The time between two meetings. A fast rank must not wait for the others for as long as a collective's timeout."""
LINE_INTERVAL_S = 300
LONGEST_BATCH_S = 86400
"""The limit for one batch if the timeout of `setup` is off."""


class _Waiting(NamedTuple):
    """A batch that was read ahead, with the effects of that read, which belong to the step that takes it.

    loaded: what the check of the resume has noted of a `DataLoader`.
    drawn: the generators from which the read has drawn, as a `DataLoader` does for each epoch.
    """

    batch: object
    loaded: object
    drawn: Streams


class ReadAhead:
    """Takes the place of a loader in Megatron's iterators, until the training has taken what was read ahead.

    Attributes:
        seen: The identity of each batch that `peek` has read.
        error: The error that follows the waiting batches, if the loader has ended or failed.
        is_generator: Whether the loader is a generator, which no read revives after an error.
    """

    def __init__(self, iterators: Sequence[Any]) -> None:
        """iterators: the instances of `RerunDataIterator` that share one loader."""
        self._loader = iterators[0].iterable
        self._iterators = iterators
        self._waiting: deque[_Waiting] = deque()
        self.seen: list[int | None] = []
        self.error: Exception | None = None
        self.is_generator = isgenerator(self._loader)
        self._put_in(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def __iter__(self) -> Iterator[object]:
        return self

    def __next__(self) -> object:
        if self._waiting:
            waiting = self._waiting.popleft()
            set_streams(waiting.drawn)
            if waiting.loaded is not None:
                current_check().note_loaded(waiting.loaded)
            return waiting.batch
        if self.error is not None:
            raise self.error
        return next(self._loader)

    def peek(self, count: int) -> None:
        """Read until `count` batches wait, or the loader ends or fails."""
        while len(self._waiting) < count and self.error is None:
            before = streams_of(get_random())
            with preserved_random():
                batch = self._read()
                after = streams_of(get_random())
            if self.error is None:
                drawn = {name: after[name] for name in before if digest_of(before[name]) != digest_of(after[name])}
                self._waiting.append(_Waiting(batch, current_check().take_loaded(), drawn))
                self.seen.append(identity_of(batch))

    def forget_draws(self) -> None:
        """Make the waiting batches leave the random generators alone."""
        self._waiting = deque(waiting._replace(drawn={}) for waiting in self._waiting)

    def drop(self) -> bool:
        """Drop the next batch. Return False if there is none."""
        if self._waiting:
            self._waiting.popleft()
            return True
        if self.error is None:
            self._read()
        return self.error is None

    def withdraw(self) -> bool:
        """Give the iterators their own loader again if nothing is left to pass on, and return whether that is so.

        Call this only between steps. During a step that can be rerun, the iterators read through another object.
        """
        if self._waiting or self.error is not None:
            return False
        self._put_in(self._loader)
        return True

    def _read(self) -> object:
        try:
            return next(self._loader)
        except Exception as error:
            if is_peer_error(error) or is_device_failure(error):
                raise
            self.error = error
            return None

    def _put_in(self, loader: object) -> None:
        for iterator in self._iterators:
            iterator.iterable = loader


def read_ahead(iterators: Sequence[Any]) -> list[ReadAhead]:
    """Return a `ReadAhead` for each distinct loader. Virtual stages may share one."""
    by_loader: dict[int, list[Any]] = {}
    for iterator in iterators:
        if iterator.iterable is not None:
            by_loader.setdefault(id(iterator.iterable), []).append(iterator)
    return [ReadAhead(sharing) for sharing in by_loader.values()]


def catch_up(
    round: Round,
    loaders: Sequence[ReadAhead],
    count: int,
    advice: str,
    clock: Callable[[], float] = time.monotonic,
    *,
    is_validation: bool = False,
) -> None:
    """Drop `count` batches of each loader. This is a collective call. Raises DataMismatch.

    advice: a sentence on how later resumes get faster.
    is_validation: raise nothing. A loader that ends or fails on the way keeps its own `error`.
    """
    name = "external validation loader" if is_validation else "external loader"
    is_needed = not is_validation
    began = clock()
    logged_at: float | None = None
    remaining = list(loaders)
    done = 0
    stretch = FIRST_STRETCH
    with preserved_random():  # the checkpoint's generators already have the draws of these batches
        while done < count:
            end = min(done + stretch, count)
            for index in range(done, end):
                round.report_activity()
                with round.pause(max=batch_limit_s(round)):  # each pause restarts the hang timeouts
                    remaining = [loader for loader in remaining if _drop(loader, index, count, explains=is_needed)]
                if is_needed and round.rank == 0 and loaders[0] not in remaining:  # every step function reads that one
                    assert loaders[0].error is not None
                    raise loaders[0].error
            done = end
            # The rate of the first batches says little, because workers prefetch them.
            stretch = lowest(min(int(STRETCH_S * done / max(clock() - began, 1e-3)) + 1, done))
            now = clock()
            if round.rank == 0 and _is_line_due(logged_at, now, began):
                logged_at = now
                remaining_s = (now - began) * (count - done) / done
                round.log(
                    f"the {name} has started over, so perdure reads and drops the {count} batches that it had "
                    f"delivered before: {done} are done, and about {remaining_s:.0f} s remain. {advice}",
                    "warning",
                )
    current_check().take_loaded()


def batch_limit_s(round: Round) -> float:
    return min(round.settings.section_timeouts["setup"], LONGEST_BATCH_S)


def outcome_of(error: Exception) -> str:
    """Return what a loader with this error has done, as the words after "has"."""
    return "ended" if isinstance(error, StopIteration) else f"failed with {described(error)}"


def _is_line_due(logged_at: float | None, now: float, began: float) -> bool:
    """The early lines come more often, because their estimates are rough."""
    if logged_at is None:
        return True
    return now - logged_at >= min(max(logged_at - began, STRETCH_S), LINE_INTERVAL_S)


def _drop(loader: ReadAhead, index: int, count: int, *, explains: bool) -> bool:
    """Drop the batch with this index, or return False. explains: then make a DataMismatch the loader's error."""
    if loader.drop():
        return True
    if not explains:
        return False
    cause = loader.error
    assert cause is not None
    outcome = outcome_of(cause)
    loader.error = DataMismatch(
        f"the external loader has started over, and has {outcome} after {index} of the {count} batches that the "
        "training has consumed. The training would repeat samples: check the loader's data, and start the job again. "
        "If the loader has only begun a new epoch, let it repeat its epochs without an end"
    )
    if not isinstance(cause, StopIteration):
        loader.error.__cause__ = cause
    return False
