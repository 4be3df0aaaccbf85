"""*Precautions*: checkpoints of the step before one that is expected to evaluate, or in which a framework will save.

Such *long work* lies between a step's update and its boundary, where no finished step is left to rescue. With a
precaution, a fault or a stop there costs only that one step. The controller keeps a precaution like a rescue, in
addition to the user's checkpoints and until there is a newer one.

Rules:
1. All ranks decide alike, although only one of them may evaluate. Their votes travel with the collective that precedes
   each update (`worker_runtime/rank/vote/vote.py`), and the decision depends only on the maxima of the votes.
2. A precaution must pay (`pays`). The ranks measure each kind of long work apart, because an epoch's end or a save may
   be brief in a job whose evaluations are long.
3. It never takes the place of another checkpoint. It is left out while the previous precaution is being written or no
   staging buffer is free, and it gives its buffer up to a checkpoint of the user's (`saver.py`).
4. A user who has turned the periodic checkpoints off gets none.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic
from typing import NamedTuple

from ...protocol.optional.switches import PRECAUTIONS

NO_WORK = 0
"""Other numbers are an integration's kinds of long work. If ranks expect different ones, the highest counts."""

FREE_S = 1.0
"""The precautions of a round may block training for this long in all, whatever they protect."""
LEAST_COST_S = 0.05
"""A checkpoint counts as at least this expensive, because its write and its commit use other resources too."""
SHARE_OF_WORK = 0.05
SHARE_OF_UNSAVED = 0.01
"""A precaution may cost this share of the long work, plus this share of the time since the last checkpoint."""
WORKS_REMEMBERED = 5
STALLS_REMEMBERED = 3


class Stakes(NamedTuple):
    """What all ranks know about one precaution. Times are in seconds.

    stall_s: how long a checkpoint blocks training; 0 if none has been saved yet.
    unsaved_s: the time since the last checkpoint, or since the round's first update.
    work_s: how long the expected kind of work takes; None if the round has not had it yet.
    spent_s: the cost of the round's earlier precautions.
    is_in_every_step: the present step has the same work.
    """

    stall_s: float
    unsaved_s: float
    work_s: float | None
    spent_s: float = 0.0
    is_in_every_step: bool = False

    @property
    def cost_s(self) -> float:
        return max(self.stall_s, LEAST_COST_S)


def pays(stakes: Stakes) -> bool:
    """Return whether a precaution is worth its cost."""
    cost_s = stakes.cost_s
    if stakes.work_s is None:  # it may take minutes, so only a save that is slower than the steps does not pay
        return not stakes.is_in_every_step and cost_s <= max(stakes.unsaved_s, FREE_S)
    if stakes.work_s < cost_s:
        return False
    affordable_s = SHARE_OF_UNSAVED * stakes.unsaved_s
    if stakes.is_in_every_step:
        return cost_s <= affordable_s
    affordable_s += SHARE_OF_WORK * stakes.work_s
    return cost_s <= max(affordable_s, FREE_S - stakes.spent_s)


class _Votes(NamedTuple):
    """One rank's numbers before an update, or their maxima over all ranks.

    next_work: the kind of long work that is expected in the next step.
    objects: 1 if no precaution must be saved now.
    work_ms: the time from the previous update to its boundary.
    """

    next_work: int
    objects: int
    stall_ms: int
    unsaved_ms: int
    work_ms: int


OBJECTION = _Votes(NO_WORK, objects=1, stall_ms=0, unsaved_ms=0, work_ms=0)
"""The vote of a rank whose precautions have failed."""


class Precautions:
    """Decides which steps one process saves as a precaution. All methods are for the training thread.

    In each step, call `vote`, then `agree`, and at the boundary `note_boundary`.
    """

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._stalls: deque[float] = deque(maxlen=STALLS_REMEMBERED)
        """How long the latest checkpoints have blocked training. This outlives rounds."""
        self.due_step: int | None = None
        """The step whose update has begun last, if it is to be saved as a precaution."""
        self.begin_round()

    @PRECAUTIONS.tolerant()
    def begin_round(self) -> None:
        self.due_step = None
        self._work = NO_WORK
        self._next_work = NO_WORK
        """The long work that is expected in that step, and in the next one."""
        self._durations = defaultdict[int, deque[float]](partial(deque[float], maxlen=WORKS_REMEMBERED))
        """The latest durations of each kind of long work, which are equal on all ranks."""
        self._spent_s = 0.0
        self._saved_at: float | None = None
        self._updated_at = 0.0
        self._work_s = 0.0

    @PRECAUTIONS.local()
    def note_save(self, stall_s: float, *, stores_work: bool) -> None:
        """Record any checkpoint. stores_work: it goes to the tier from which another job would resume."""
        self._stalls.append(stall_s)
        if stores_work:
            self._saved_at = self._clock()

    def vote(self, next_work: int, *, objects: bool) -> Sequence[int]:
        """Return this rank's numbers for the collective before an update. The arguments are as in `_Votes`."""
        now = self._clock()
        if self._saved_at is None:
            self._saved_at = now
        self.due_step = None
        stall_s = min(self._stalls, default=0.0)  # a longer one has allocated a buffer, or has waited for one
        times_ms = (round(1000 * seconds) for seconds in (stall_s, now - self._saved_at, self._work_s))
        return (next_work, int(objects), *times_ms)

    @PRECAUTIONS.shared()
    def agree(self, step: int, maxima: Sequence[int]) -> None:
        """Decide about `step`, whose update begins now, given the maxima of all ranks' votes."""
        votes = _Votes(*maxima)
        # These votes have the duration of the previous step's work, so record it before `_work` moves on.
        if self._work != NO_WORK:
            self._durations[self._work].append(votes.work_ms / 1000)
        self._work = self._next_work
        self._next_work = votes.next_work
        self._updated_at = self._clock()
        self._work_s = 0.0
        if votes.next_work == NO_WORK or votes.objects:
            return
        stakes = Stakes(
            stall_s=votes.stall_ms / 1000,
            unsaved_s=votes.unsaved_ms / 1000,
            work_s=max(self._durations[votes.next_work], default=None),
            spent_s=self._spent_s,
            is_in_every_step=self._work == votes.next_work,
        )
        if pays(stakes):
            self.due_step = step
            self._spent_s += stakes.cost_s

    @PRECAUTIONS.local()
    def note_boundary(self) -> None:
        self._work_s = self._clock() - self._updated_at
