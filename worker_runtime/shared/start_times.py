"""Times a rank's way from the beginning of a round to its first ping, in the heartbeat page.

The rank marks the creation of process groups, its restore, and the beginning of its steps. The rest is its set-up. A
mark costs a few memory stores, and the agent reads the result, so the rank sends nothing and waits for nothing.

Only the main thread's marks count, and only until the first ping. If marked blocks nest, the outermost has the time.
"""

from collections.abc import Callable
from contextlib import suppress
from time import monotonic_ns
from typing import ClassVar

from ...protocol.optional.switches import RESTART_TIMING
from ...protocol.reports.restart_times import RankStart, RestartPart
from .beat_page import (
    W_COMPILED,
    W_ENTERED,
    W_FIRST_PING,
    W_IN_GROUPS,
    W_IN_RESTORE,
    W_RESTORE_BEGAN,
    W_STARTS_OVER,
    W_STEPS_BEGAN,
    W_STRIDE,
    W_USES_NCCL,
    W_WAITED,
    W_WAITED_BEFORE_STEPS,
    W_WAITED_IN_RESTORE,
    W_WAITED_IN_START,
)
from .threads import is_main_thread


class _Round:
    """The round that this process times. The hooks that set the marks are not given the round."""

    words: ClassVar["memoryview[int] | None"] = None
    open_block: ClassVar["TimedBlock | None"] = None


def begin_round(words: "memoryview[int]") -> None:
    """Write the following marks to the heartbeat page `words`, which has been reset for a new round."""
    _Round.words = words
    _Round.open_block = None


def _words_to_mark() -> "memoryview[int] | None":
    words = _Round.words
    with suppress(ValueError):  # the page has been unmapped
        if words is not None and not words[W_FIRST_PING] and is_main_thread():
            return words
    return None


class TimedBlock:
    """A context manager that calls `record` with the page, the time of its beginning, and its waits for other ranks."""

    def __init__(self, record: Callable[["memoryview[int]", int, int], None]) -> None:
        self._record = record
        self._began = 0
        self._waited = 0

    @RESTART_TIMING.local()
    def __enter__(self) -> None:
        words = _words_to_mark()
        if words is not None and _Round.open_block is None:
            self._began = monotonic_ns()
            self._waited = words[W_WAITED]
            _Round.open_block = self

    @RESTART_TIMING.local()
    def __exit__(self, *error: object) -> None:
        if _Round.open_block is not self:
            return
        _Round.open_block = None
        words = _words_to_mark()
        if words is not None:
            self._record(words, self._began, words[W_WAITED] - self._waited)


def timed_groups() -> TimedBlock:
    """Return a context manager for the creation of a process group."""
    return TimedBlock(_record_groups)


def timed_restore() -> TimedBlock:
    """Return a context manager for the load of a checkpoint, or of a part of one."""
    return TimedBlock(_record_restore)


def _record_groups(words: "memoryview[int]", began: int, waited: int) -> None:
    if not words[W_STEPS_BEGAN]:  # a later group belongs to the first step
        words[W_IN_GROUPS] += monotonic_ns() - began


def _record_restore(words: "memoryview[int]", began: int, waited: int) -> None:
    words[W_RESTORE_BEGAN] = words[W_RESTORE_BEGAN] or began
    words[W_IN_RESTORE] += monotonic_ns() - began
    words[W_WAITED_IN_RESTORE] += waited
    if words[W_STEPS_BEGAN]:  # a framework may announce its steps before it loads the optimizer
        note_steps_begin()


@RESTART_TIMING.local()
def note_steps_begin(*, starts_over: bool = False) -> None:
    """Mark the beginning of the first step. A later mark replaces this one. starts_over: see W_STARTS_OVER."""
    words = _words_to_mark()
    if words is None:
        return
    words[W_STEPS_BEGAN] = monotonic_ns()
    words[W_WAITED_BEFORE_STEPS] = words[W_WAITED]
    if starts_over:
        words[W_STARTS_OVER] = 1


# ---- in the agent ---------------------------------------------------------------------------------------------


def has_final_times(words: "memoryview[int]") -> bool:
    """Whether the rank has finished its first step, and knows how long it has waited in it."""
    if words[W_USES_NCCL]:
        return bool(words[W_STRIDE])
    return bool(words[W_FIRST_PING])


def read_start(words: "memoryview[int]", rank: int, now: int) -> RankStart:
    """Return the start of a rank that has pinged."""

    def age_s(word: int) -> float | None:
        return (now - words[word]) / 1e9 if words[word] else None

    trained_age_s = (now - words[W_FIRST_PING]) / 1e9
    if not words[W_ENTERED]:
        return RankStart(rank, trained_age_s)
    restore_s = None
    if words[W_RESTORE_BEGAN] or words[W_STARTS_OVER]:
        restore_s = words[W_IN_RESTORE] / 1e9
    return RankStart(
        rank,
        trained_age_s,
        entered_age_s=age_s(W_ENTERED),
        steps_age_s=age_s(W_STEPS_BEGAN),
        restore_age_s=age_s(W_RESTORE_BEGAN),
        groups_s=words[W_IN_GROUPS] / 1e9,
        restore_s=restore_s,
        own_s={part: max(spent, 0) / 1e9 for part, spent in _own_times(words).items()},
        has_compiled=bool(words[W_COMPILED]),
    )


def _own_times(words: "memoryview[int]") -> dict[RestartPart, int]:
    """Return the nanoseconds in each part without waits. The creation of a group counts as a wait for its last rank."""
    total = words[W_FIRST_PING] - words[W_ENTERED] - words[W_IN_GROUPS] - words[W_WAITED_IN_START]
    if not words[W_STEPS_BEGAN]:
        return {RestartPart.SETUP: total}
    restore = words[W_IN_RESTORE] - words[W_WAITED_IN_RESTORE]
    waited_in_step = words[W_WAITED_IN_START] - words[W_WAITED_BEFORE_STEPS]
    first_step = words[W_FIRST_PING] - words[W_STEPS_BEGAN] - waited_in_step
    return {
        RestartPart.SETUP: total - restore - first_step,
        RestartPart.RESTORE: restore,
        RestartPart.FIRST_STEP: first_step,
    }
