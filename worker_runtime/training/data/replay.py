"""Records how an iterator was read, so that a new one can be advanced to the same state and checked.

A sampler or a stream may draw from the same generators as the model. Reading it again without the model's draws would
fill a shuffle buffer with other samples. So whenever a read draws from a generator that other code has used since the
previous read, the generator's state is recorded. After `STATES` such records, the iterator gets a separate stream for
the rest of its epoch, which bounds the size of the position. That happens with and without a fault. Adopted
generators (`loader_parts.py`) are counted apart and keep their stream, so their records simply end there.

A running hash of the items shows whether the second reading has yielded the same ones.
"""

import multiprocessing
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import cache
from typing import Any, NamedTuple

from ....checkpoint_io.random_state import Streams, digest_of, seeded_like
from ...rank.process_hooks import current_round
from ...shared.threads import is_main_thread
from .fingerprints import fingerprint
from .loader_parts import ADOPTED, LoaderParts
from .resizing import log_once

STATES = 128
READ_LIMIT_S = 600.0
"""The time for reading one item again, after which the job's timeouts apply."""
SLOW_REPLAY_S = 60.0
"""A warning is logged once reading again would take this long."""

END: Any = object()
"""Stands for the end of an iterator."""


class Recording(NamedTuple):
    """How an iterator was read.

    reads: the number of calls of `next`.
    digest: the hash of their results; None if it is unknown.
    states: the number of a read, the name of a generator, and the state in which the read found it.
    separate: the generators in whose place the iterator has its own stream.
    head: the hashes of the first items.
    """

    reads: int = 0
    digest: int | None = 0
    states: tuple[tuple[int, str, Any], ...] = ()
    separate: tuple[str, ...] = ()
    head: tuple[int, ...] = ()


_HEAD = 4


class Recorder:
    """An iterator that first repeats the reads of `recording`, and then records further ones.

    Attributes:
        items: The iterator to read. Set it before the first read.
        parts: The owners of the generators to watch.
        skip: How many of the repeated items are dropped. The others had been prefetched, and are yielded again.
        differs: Whether the repeated reads have yielded other items.
    """

    def __init__(self, parts: LoaderParts, recording: Recording) -> None:
        self.items: Iterator[Any] = iter(())
        self.recording = recording
        self.skip = recording.reads
        self.differs = False
        self.parts = parts
        self._must_replay = True
        self._prefetched = deque[Any]()
        self._latest: Streams = {}
        """The state in which a replay would leave each recorded generator."""

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        self.replay()
        item = self._prefetched.popleft() if self._prefetched else self._read()
        if item is END:
            raise StopIteration
        return item

    def state_dict(self) -> Any:
        """Return the state of torchdata's sampler iterator, so that the wrapped loader's own state stays usable."""
        return getattr(self.items, "state_dict", lambda: None)()

    def load_state_dict(self, state: Any) -> None:
        items: Any = self.items
        items.load_state_dict(state)

    def replay(self) -> None:
        """Repeat the recorded reads, unless that has been done. This changes the generators."""
        if not self._must_replay:
            return
        self._must_replay = False
        saved = self.recording
        states: dict[int, Streams] = {}
        for read, name, state in saved.states:
            states.setdefault(read, {})[name] = state
        self.recording = Recording(states=saved.states, separate=saved.separate)
        for read in _with_progress(saved.reads):
            if read in states:
                self.parts.set_streams(states[read])
            item = self._counted(next(self.items, END))
            if read >= self.skip:
                self._prefetched.append(item)
        self.differs = saved.digest not in (None, self.recording.digest)
        now = self.parts.streams() | states.get(saved.reads, {})
        self._latest = {name: now[name] for _, name, _ in saved.states if name in now}

    def _read(self) -> Any:
        parts = self.parts
        separate = self.recording.separate
        before = parts.streams()
        try:
            parts.set_streams({name: self._latest[name] for name in separate})
            item = next(self.items, END)
            after = parts.streams()
        finally:
            parts.set_streams({name: before[name] for name in separate})
        before |= parts.take_first_states()
        for name, state in before.items():
            if name in separate:
                self._latest[name] = after[name]
            elif name in after and not _is_same(state, after[name]):
                self._note_draw(name, state, after[name])
        return self._counted(item)

    def _note_draw(self, name: str, before: Any, after: Any) -> None:
        read, _, states, separate, _ = self.recording
        is_continued = _is_same(before, self._latest.get(name))
        self._latest[name] = after
        if is_continued:
            return
        is_adopted = name.startswith(ADOPTED)
        adopted_states = sum(recorded.startswith(ADOPTED) for _, recorded, _ in states)
        if is_adopted and adopted_states >= STATES:
            return
        states += ((read, name, before),)
        if not is_adopted and len(states) - adopted_states >= STATES:
            self._latest[name] = seeded_like(after, digest_of(after))
            states = (*states, (read + 1, name, self._latest[name]))
            separate = (*separate, name)
            _log_separate_stream(name)
        self.recording = self.recording._replace(states=states, separate=separate)

    def _counted(self, item: Any) -> Any:
        reads, digest, states, separate, head = self.recording
        if reads < _HEAD and item is not END:
            head += (fingerprint(item),)
        self.recording = Recording(reads + 1, fingerprint(item, digest or 0), states, separate, head)
        return item


class TimedBatches(Iterator[Any]):
    """Projects how long a resume would take to read an iterator again."""

    def __init__(self, batches: Iterator[Any], repeated: int, can_skip: Callable[[], object] = bool) -> None:
        """repeated: the number of reads that a resume is about to repeat.
        can_skip: returns whether a resume would now have a shortcut.
        """
        self._can_skip = can_skip
        self.batches = batches
        self._repeated = repeated
        self._reads = 0
        self._waited = 0.0
        self._cpu_at_start = _cpu_seconds_of_workers()
        self._projected_at = time.monotonic()

    def __next__(self) -> Any:
        began = time.monotonic()
        batch = next(self.batches)
        if self._reads:  # every start pays for the first read
            self._waited += time.monotonic() - began
        self._reads += 1
        if began > self._projected_at + SLOW_REPLAY_S / 20:
            self._projected_at = began
            # Workers load during the steps, so the trainer may never wait for them. A resume does.
            worked = [now - self._cpu_at_start.get(pid, 0) for pid, now in _cpu_seconds_of_workers().items()]
            projected = max([self._waited * max(self._repeated / self._reads, 1), *worked])
            if projected > SLOW_REPLAY_S and not self._can_skip():
                _log_slow_replay()
        return batch


def _cpu_seconds_of_workers() -> dict[int, float]:
    seconds: dict[int, float] = {}
    for pid in filter(None, (worker.pid for worker in multiprocessing.active_children())):
        with suppress(OSError):
            seconds[pid] = time.clock_gettime(~pid << 3 | 2)  # Linux's clock_getcpuclockid, which Python lacks
    return seconds


@cache
def _log_slow_replay() -> None:
    log_once(
        f"a resume reads the loader's earlier batches again, which by now takes over {SLOW_REPLAY_S:g} s. To seek "
        "instead, pass a loader whose state_dict() and load_state_dict() cover its whole position, without a wrapper "
        'of your own: see "Loaders that can seek" in docs/state.md#data-loaders',
        "warning",
    )


@cache  # once per process, not in every epoch
def _log_separate_stream(name: str) -> None:
    log_once(
        f"the loader and the trainer both draw from the generator {name!r}. So that it can resume exactly, the loader "
        "continues its epochs with a separate stream, in another order than without perdure. To keep the order, give "
        "the dataset or sampler its own generator",
        "warning",
    )


def _is_same(one: Any, other: Any) -> bool:
    return one is other or (digest_of(one) == digest_of(other) if one.__class__ is dict else one == other)


def _with_progress(count: int) -> Iterator[int]:
    """Count to `count`, and keep a long replay from being taken for a hang while it advances."""
    round = current_round() if is_main_thread() else None
    renewed = time.monotonic()
    with ExitStack() as pause:
        for number in range(count):
            if round is not None and time.monotonic() > renewed + 0.5:
                renewed = time.monotonic()
                pause.close()
                pause.enter_context(round.pause(max=READ_LIMIT_S))
            yield number
