"""How long sections, the time between them, and the gaps between heartbeats took: kept in the beat page, without cost.

The job learns limits from it (`controller/core/limits.py`). The page has for each name how many sections took how long,
in steps of a factor of 1.4; a section of less than half a second is only counted. Rules:

1. The first sections of a name in a process compile, and have a limit of their own: their longest is kept apart.
2. What was left by an exception teaches nothing: a hang that was interrupted is among it.
3. Of each hundred sections the longest does not count, and from the sixteenth on one does not: it may have been a hang
   that ended by itself. The time between sections may be anything, an evaluation at the very end, say: there the
   longest counts.
4. Time in a pause does not count.
"""

from ...protocol.config.section_limits import BETWEEN_HEARTBEATS, ENOUGH, OUTSIDE, SeenTime
from .beat_page import (
    LIMITS_MOST,
    TIME_STEPS,
    W_DEPTH,
    W_ENTRIES,
    W_FIRST,
    W_FIRST_GAP,
    W_FIRST_OUTSIDE,
    W_GAP,
    W_HEARTBEAT,
    W_HEARTBEATS,
    W_LEFT,
    W_LIMITS,
    W_OUTSIDE,
    W_RESUMED,
    W_TIMES,
    W_USED,
    W_WORLD,
    WARM_UP,
    BeatPage,
)

SHORT_NS = 1 << 29
"""Sections that take less than this, 0.54 s, are only counted."""
_FIRST_STEP = 59
"""Of the square of SHORT_NS; the square grows by one bit where its root grows by a factor of 1.4."""


def note_section(words: "memoryview[int]", number: int, entered_ns: int, now: int) -> None:
    """A section of the name `number` is over, which took longer than SHORT_NS and was left in order."""
    took = now - max(entered_ns, words[W_RESUMED])
    if words[W_ENTRIES + number] <= WARM_UP:
        words[W_FIRST + number] = max(words[W_FIRST + number], took)
    elif took >= SHORT_NS:
        step = min((took * took).bit_length() - _FIRST_STEP, TIME_STEPS - 1)
        words[W_TIMES + number * TIME_STEPS + step] += 1


def note_outside(words: "memoryview[int]", now: int) -> None:
    """The time since the last section was left is over."""
    if words[W_LEFT]:
        at = W_FIRST_OUTSIDE if sum(words[W_ENTRIES:W_LIMITS]) <= WARM_UP else W_OUTSIDE
        words[at] = max(words[at], now - max(words[W_LEFT], words[W_RESUMED]))


def note_heartbeat(words: "memoryview[int]", watched_ns: int, now: int) -> None:
    """A heartbeat is sent. watched_ns: since when there is a client"""
    last = words[W_HEARTBEAT]
    at = W_GAP if last else W_FIRST_GAP
    words[at] = max(words[at], now - max(last or watched_ns, words[W_RESUMED], words[W_LEFT]))
    words[W_HEARTBEATS] += 1
    words[W_HEARTBEAT] = now


def seen_times(page: BeatPage, returned_ns: int = 0) -> tuple[int, tuple[SeenTime, ...]]:
    """The number of ranks of the page's round, and how long each thing took that was seen in this process.

    returned_ns: when the function was left in order; 0 if it was not
    """
    words = page.words
    outside = words[W_OUTSIDE]
    if returned_ns and words[W_DEPTH] == 0:
        # What comes after the last section is no shorter in the next run.
        outside = max(outside, returned_ns - max(words[W_LEFT], words[W_RESUMED]))
    found = [
        *(_seen_of(words, number, page.section_name(number)) for number in range(LIMITS_MOST)),
        _seen(BETWEEN_HEARTBEATS, words[W_HEARTBEATS], words[W_GAP], words[W_FIRST_GAP]),
    ]
    if words[W_USED]:  # else the trainer has no limit there; the sections of perdure's own saves make none
        found.append(_seen(OUTSIDE, sum(words[W_ENTRIES:W_LIMITS]) - WARM_UP, outside, words[W_FIRST_OUTSIDE]))
    return words[W_WORLD], tuple(each for each in found if each.count or each.first_s)


def _seen_of(words: "memoryview[int]", number: int, name: str) -> SeenTime:
    count = words[W_ENTRIES + number] - WARM_UP
    left_out = max(count // 100, int(count >= ENOUGH))
    usual = SHORT_NS if count > 0 else 0
    for step in reversed(range(TIME_STEPS)):
        left_out -= words[W_TIMES + number * TIME_STEPS + step]
        if left_out < 0:
            usual = int(2 ** ((_FIRST_STEP + step) / 2))  # the end of the step: rather too long than too short
            break
    return _seen(name, count, usual, words[W_FIRST + number])


def _seen(name: str, count: int, usual_ns: int, first_ns: int) -> SeenTime:
    # The count only says whether there are enough: what does not change need not be told again.
    return SeenTime(name, min(max(count, 0), ENOUGH), round(usual_ns / 1e9, 2), round(first_ns / 1e9, 2))
