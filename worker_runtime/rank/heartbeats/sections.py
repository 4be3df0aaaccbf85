"""The sections of `Round.section`. They run in the innermost loop, so they only write to the heartbeat page."""

from collections.abc import Iterable
from time import monotonic_ns

from ....protocol.errors import PerdureError
from ...shared.beat_page import (
    SECTIONS_RECORDED,
    W_DEPTH,
    W_ENTRIES,
    W_IN_SECTIONS,
    W_LEFT,
    W_PING,
    W_SECTIONS,
    W_USED,
    W_WAITED,
)
from ...shared.section_times import SHORT_NS, note_outside, note_section
from ...shared.step_times import note_step_section


class UnknownSection(PerdureError, ValueError):
    """`Round.section` was called with a name that has no timeout.

    A restart cannot fix this error. Correct the name, or add it to the setting `rank_section_timeouts`.

    Example:
        `round.section("evaluation")` requires this line in `perdure.toml`:

        ```toml
        rank_section_timeouts = { evaluation = 600 }
        ```
    """


def unknown_section(name: object, known: Iterable[str]) -> UnknownSection:
    fix = f"add it to rank_section_timeouts, as in rank_section_timeouts = {{ {name} = 90 }}"
    text = f"section {name!r} has no timeout (known sections: {', '.join(known)})"
    return UnknownSection(f"{text}: {fix if isinstance(name, str) else 'pass a string'}")


class Section:
    """The context manager of one named section. It is reentrant, because open sections are kept in the heartbeat
    page."""

    __slots__ = ("_is_step", "_number", "_spent", "_used", "_words")

    def __init__(self, words: "memoryview[int]", number: int, name: str) -> None:
        """`number` is the index of `name` in the heartbeat page."""
        self._words = words
        self._number = number
        self._spent = W_IN_SECTIONS + number
        # perdure itself opens "checkpointing" for each save, so it does not show that the trainer uses sections.
        self._used = name != "checkpointing"
        self._is_step = name == "step"

    def __enter__(self) -> None:
        now = monotonic_ns()
        # No thread switch can occur until the last store, so all stores go to the same round's page.
        words = self._words
        depth = words[W_DEPTH]
        if depth < SECTIONS_RECORDED:
            at = W_SECTIONS + 2 * depth
            words[at] = self._number
            words[at + 1] = now
        words[self._spent] -= now - words[W_WAITED]
        # Store the depth last, so that the agent never sees a half-written entry.
        words[W_DEPTH] = depth + 1
        if not depth and now - words[W_LEFT] > SHORT_NS:
            note_outside(words, now)

    def __exit__(self, kind: object, error: object, at: object) -> None:
        now = monotonic_ns()
        words = self._words
        top = words[W_DEPTH] - 1
        words[W_ENTRIES + self._number] += 1
        words[self._spent] += now - words[W_WAITED]
        if self._used:
            words[W_USED] = 1
        words[W_LEFT] = now
        words[W_DEPTH] = top
        if self._is_step and not words[W_PING]:
            note_step_section(words, now)
        if now - words[W_SECTIONS + 1 + 2 * top] > SHORT_NS and kind is None and top < SECTIONS_RECORDED:
            note_section(words, self._number, words[W_SECTIONS + 1 + 2 * top], now)

    def leave_page(self, void: "memoryview[int]") -> None:
        self._words = void
