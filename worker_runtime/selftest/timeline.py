"""The steps at which the self-test's default job measures, compares and fails, and the costs that follow. Pure.

Round 0 times its steps. Every round reports its state before its *compared step*, and all but the last fail two steps
later. So the round after a fault verifies that fault's case.
"""

from collections.abc import Sequence
from statistics import median

STANDBY_INTERVAL = 4
"""For jobs without replicas. `auto` would keep steps that are many seconds apart, and that the script cannot know."""
TIMED_STANDBYS = range(3 * STANDBY_INTERVAL, 8 * STANDBY_INTERVAL, STANDBY_INTERVAL)
"""The first two standby checkpoints are left out, because they allocate memory and do not overlap with the training."""


def compared_step(round: int) -> int:
    return TIMED_STANDBYS.stop + 1 + round * STANDBY_INTERVAL


def failing_step(round: int) -> int:
    return compared_step(round) + 2


def standby_step(round: int) -> int:
    """Return the newest standby checkpoint at the fault of `round`. It is older than the last finished step."""
    return failing_step(round) // STANDBY_INTERVAL * STANDBY_INTERVAL


def usual_step_ms(starts_ms: Sequence[float]) -> float:
    """Return the time of a step that no standby checkpoint affects. `starts_ms[N]` is when step N + 1 began."""
    return median(starts_ms[step + 3] - starts_ms[step + 2] for step in TIMED_STANDBYS)


def standby_stall_ms(starts_ms: Sequence[float]) -> float:
    """Return the cost that `auto` measures too: what a standby checkpoint adds to its own step and the next two."""
    touched_ms = median(starts_ms[step + 2] - starts_ms[step - 1] for step in TIMED_STANDBYS)
    return touched_ms - 3 * usual_step_ms(starts_ms)
