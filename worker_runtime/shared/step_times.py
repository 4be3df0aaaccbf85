"""Accounts for the time of a rank's main thread per step, in the heartbeat page. Sent with the agent's heartbeats.

In synchronous training a step takes the same time on all ranks, because they wait for the slowest one. The straggler is
the rank that waits least. The page therefore holds the total time spent waiting for other ranks, which
`collectives/waits.py` adds to. The rest of a step is the rank's own work.

Section totals need no storage per open section. The work clock (the current time minus the total wait) is subtracted
from a name's total when a section starts, and added when it ends. While a section is open its total is thus very
negative, and `_total` corrects that by adding the work clock.
"""

from ...protocol.optional.switches import STRAGGLER_TIMING
from ...protocol.reports.step_times import StepTimes
from .beat_page import (
    SECTIONS_RECORDED,
    SPENT_WORDS,
    W_COLLECTING,
    W_IN_SECTIONS,
    W_IRREGULAR,
    W_LOADING,
    W_PING,
    W_SPENT,
    W_SPENT_THEN,
    W_STAGE,
    W_STEP,
    W_STEP_SECTION_END,
    W_STEP_SECTIONS,
    W_WAITED,
    round_of,
)

SPENT = slice(W_SPENT, W_SPENT + SPENT_WORDS)
SPENT_THEN = slice(W_SPENT_THEN, W_SPENT_THEN + SPENT_WORDS)
"""Each ping copies SPENT to SPENT_THEN, so that the agent sees totals of whole steps."""


def note_step_section(words: "memoryview[int]", now: int) -> None:
    """Count the end of a section named "step" as the end of a step, in a trainer that does not ping."""
    if not words[W_PING]:
        words[W_STEP_SECTIONS] += 1
        words[W_STEP_SECTION_END] = now
        words[SPENT_THEN] = words[SPENT]


@STRAGGLER_TIMING.local()
def step_times(words: "memoryview[int]", index: int = 0) -> StepTimes | None:
    """Return how the rank in slot `index` spent its time up to its last step; None before the round's first step.

    If the rank writes concurrently, some values are from the previous ping. The next reading corrects them.
    """
    at = words[W_PING] or words[W_STEP_SECTION_END]
    if not at:
        return None
    then = words[SPENT_THEN].tolist()
    work = at - then[W_WAITED - W_SPENT]
    sections = [_total(each, work) // 1000 for each in then[W_IN_SECTIONS - W_SPENT :]]
    while sections and not sections[-1]:
        sections.pop()
    return StepTimes(
        index,
        round_of(words),
        words[W_STEP] if words[W_PING] else words[W_STEP_SECTIONS],
        at=at // 1000,
        waited=then[W_WAITED - W_SPENT] // 1000,
        loading=then[W_LOADING - W_SPENT] // 1000,
        collecting=then[W_COLLECTING - W_SPENT] // 1000,
        sections=tuple(sections),
        stage=then[W_STAGE - W_SPENT],
        irregular=then[W_IRREGULAR - W_SPENT] // 1000,
    )


def section_seconds(words: "memoryview[int]", number: int, now: int) -> tuple[float, float]:
    """Return a rank's time in the sections with the name index `number`: until its last ping, and until `now`."""
    at = W_IN_SECTIONS + number
    then = W_SPENT_THEN - W_SPENT
    before = _total(words[at + then], words[W_PING] - words[W_WAITED + then])
    return before / 1e9, _total(words[at], now - words[W_WAITED]) / 1e9


def section_totals(words: "memoryview[int]", now: int) -> list[int]:
    """Return a rank's nanoseconds until `now` in the sections of each name."""
    work = now - words[W_WAITED]
    return [each if each >= 0 else _total(each, work) for each in words[W_IN_SECTIONS:W_SPENT_THEN].tolist()]


def _total(spent: int, work: int) -> int:
    """Return the time spent in sections of one name. `work` is the ping's time minus all waits for other ranks."""
    for _ in range(SECTIONS_RECORDED):
        if spent > -work // 2:
            break
        spent += work  # a section of this name is open
    return max(spent, 0)  # device waits are reported late and may exceed the section's duration
