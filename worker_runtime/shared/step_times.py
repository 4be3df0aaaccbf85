"""Where the time of a rank's main thread goes, step by step: counted in the beat page, told with the heartbeats.

In synchronous training every step takes all ranks the same time, since they wait for the slowest one. That one is known
by waiting least. So the page has a total of the time that the main thread has waited for other ranks; whoever waits for
them adds to it (`collectives/waits.py`). What is left of a step is the rank's own work.

The total of a section's name is kept without a place for each open section: the clock of the rank's own work (the time,
less what was waited) is subtracted when a section is entered, and added when it is left. So the total of a name with an
open section is far below 0, by the reading of that clock at the entry.
"""

from ...protocol.reports.step_times import StepTimes
from .beat_page import (
    SECTIONS_RECORDED,
    SPENT_WORDS,
    W_COLLECTING,
    W_IN_SECTIONS,
    W_LOADING,
    W_PING,
    W_ROUND,
    W_SPENT,
    W_SPENT_THEN,
    W_STAGE,
    W_STEP,
    W_WAITED,
)

SPENT = slice(W_SPENT, W_SPENT + SPENT_WORDS)
SPENT_THEN = slice(W_SPENT_THEN, W_SPENT_THEN + SPENT_WORDS)
"""A ping copies the first part of the page to the second, so that its reader sees whole steps."""


def step_times(words: "memoryview[int]", index: int = 0) -> StepTimes | None:
    """What the last ping has left of the rank in slot `index`; None before the first one of the round.

    The rank may write at the same time: then a part is of the ping before, and the next reading makes up for it.
    """
    at = words[W_PING]
    if not at:
        return None
    then = words[SPENT_THEN].tolist()
    work = at - then[W_WAITED - W_SPENT]
    sections = [_total(each, work) // 1000 for each in then[W_IN_SECTIONS - W_SPENT :]]
    while sections and not sections[-1]:
        sections.pop()
    return StepTimes(
        index,
        words[W_ROUND],
        words[W_STEP],
        at=at // 1000,
        waited=then[W_WAITED - W_SPENT] // 1000,
        loading=then[W_LOADING - W_SPENT] // 1000,
        collecting=then[W_COLLECTING - W_SPENT] // 1000,
        sections=tuple(sections),
        stage=then[W_STAGE - W_SPENT],
    )


def _total(spent: int, work: int) -> int:
    """The time in sections of one name. work: the clock of the rank's own work, at the ping"""
    for _ in range(SECTIONS_RECORDED):
        if spent > -work // 2:
            break
        spent += work  # a section of this name is open
    return max(spent, 0)  # what a device has waited is known late, and may be more than the section took
