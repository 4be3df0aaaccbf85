"""Records the durations of sections, of the time between them, and of heartbeat gaps in the heartbeat page.

The controller learns timeouts from these durations. Each section name has a histogram whose buckets grow by a factor of
1.4. Sections shorter than SHORT_NS are only counted. Rules:

1. A process's first sections of each name include compilation and have their own timeout, so their maximum is recorded
   separately.
2. A section that ended with an exception is ignored, because it may be an interrupted hang.
3. The longest 1 % of sections are ignored, and at least one once there are 16, because they may be hangs that resolved
   themselves. For the time between sections the maximum is used, because it may be a rare final evaluation.
4. Time in a pause is excluded.
"""

from time import monotonic_ns

from ...protocol.config.section_limits import BETWEEN_HEARTBEATS, ENOUGH, OUTSIDE, SeenTime
from .beat_page import (
    MAX_SECTIONS,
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
"""Sections shorter than this (0.54 s) are counted but not entered in the histogram."""
_FIRST_BUCKET = 59
"""The bit length of SHORT_NS squared. A duration's square gains one bit each time the duration grows by 1.4."""


def note_section(words: "memoryview[int]", number: int, entered_ns: int, now: int) -> None:
    """Record the duration of section `number` (a name index) after a normal end; skip short ones after warm-up."""
    took = now - max(entered_ns, words[W_RESUMED])
    if words[W_ENTRIES + number] <= WARM_UP:
        words[W_FIRST + number] = max(words[W_FIRST + number], took)
    elif took >= SHORT_NS:
        bucket = min((took * took).bit_length() - _FIRST_BUCKET, TIME_STEPS - 1)
        words[W_TIMES + number * TIME_STEPS + bucket] += 1


def note_outside(words: "memoryview[int]", now: int) -> None:
    """Record the time since the last section ended in the heartbeat page, which keeps the longest such gap."""
    if words[W_LEFT]:
        at = W_FIRST_OUTSIDE if sum(words[W_ENTRIES:W_LIMITS]) <= WARM_UP else W_OUTSIDE
        words[at] = max(words[at], now - max(words[W_LEFT], words[W_RESUMED]))


def note_heartbeat(words: "memoryview[int]", watched_ns: int, now: int) -> None:
    """Record a rank's heartbeat and the gap before it. `watched_ns` is when the heartbeat client was created."""
    last = words[W_HEARTBEAT]
    at = W_GAP if last else W_FIRST_GAP
    words[at] = max(words[at], now - max(last or watched_ns, words[W_RESUMED], words[W_LEFT]))
    words[W_HEARTBEATS] += 1
    words[W_HEARTBEAT] = now


def seen_times(page: BeatPage, returned_ns: int = 0) -> tuple[int, tuple[SeenTime, ...]]:
    """Return the round's world size and the section and heartbeat durations measured in this process.

    `returned_ns` is when the training function returned normally, or 0 if it did not.
    """
    words = page.words
    outside = words[W_OUTSIDE]
    if returned_ns and words[W_DEPTH] == 0:
        # Include the work after the last section, because the next run will repeat it.
        outside = max(outside, returned_ns - max(words[W_LEFT], words[W_RESUMED]))
    found = [
        *(_seen_of(words, number, page.section_name(number)) for number in range(MAX_SECTIONS)),
        _seen(BETWEEN_HEARTBEATS, words[W_HEARTBEATS], words[W_GAP], words[W_FIRST_GAP]),
    ]
    if words[W_USED]:  # perdure's own `checkpointing` sections do not enable the out-of-section timeout
        found.append(_seen(OUTSIDE, sum(words[W_ENTRIES:W_LIMITS]) - WARM_UP, outside, words[W_FIRST_OUTSIDE]))
    return words[W_WORLD], tuple(each for each in found if each.count or each.first_s)


def longest_times(page: BeatPage) -> dict[str, float]:
    """Return an upper bound of this process's durations so far in seconds, by section or by their timeout's setting."""
    words = page.words
    outside = max(words[W_OUTSIDE], words[W_FIRST_OUTSIDE])
    if words[W_LEFT] and words[W_DEPTH] == 0:
        outside = max(outside, monotonic_ns() - max(words[W_LEFT], words[W_RESUMED]))
    longest = {
        "rank_out_of_section_timeout": outside,
        "initial_rank_heartbeat_timeout": words[W_FIRST_GAP],
        "rank_heartbeat_timeout": words[W_GAP],
    }
    for number in range(MAX_SECTIONS):
        used = [bucket for bucket in range(TIME_STEPS) if words[W_TIMES + number * TIME_STEPS + bucket]]
        longest[page.section_name(number)] = max(SHORT_NS, words[W_FIRST + number], *map(_upper_bound, used))
    return {name: took / 1e9 for name, took in longest.items()}


def _upper_bound(bucket: int) -> int:
    return int(2 ** ((_FIRST_BUCKET + bucket) / 2))


def _seen_of(words: "memoryview[int]", number: int, name: str) -> SeenTime:
    count = words[W_ENTRIES + number] - WARM_UP
    left_out = max(count // 100, int(count >= ENOUGH))
    usual = SHORT_NS if count > 0 else 0
    for bucket in reversed(range(TIME_STEPS)):
        left_out -= words[W_TIMES + number * TIME_STEPS + bucket]
        if left_out < 0:
            usual = _upper_bound(bucket)  # to err on the long side
            break
    return _seen(name, count, usual, words[W_FIRST + number])


def _seen(name: str, count: int, usual_ns: int, first_ns: int) -> SeenTime:
    # Cap the count at ENOUGH, so that the value stops changing and need not be sent again.
    return SeenTime(name, min(max(count, 0), ENOUGH), round(usual_ns / 1e9, 2), round(first_ns / 1e9, 2))
