"""Which ranks of a round have waited long for other ranks, and which ranks are doing long work.

The controller only forwards this to all agents. `worker_runtime/agent/machine/long_work.py` explains the protocol.
"""

from ....protocol.messages.controller_agent import Activity


class Activities:
    """Which ranks of one round report that they wait for others or do long work."""

    __slots__ = ("_counts", "_of_rank")

    def __init__(self) -> None:
        self._of_rank: dict[int, Activity] = {}
        self._counts = dict.fromkeys(Activity, 0)

    def note(self, rank: int, activity: Activity) -> bool:
        """Record the activity of `rank`. Return whether `waiting` or `work` has changed."""
        if not activity and rank not in self._of_rank:
            return False
        before = self.waiting, self.work
        if previous := self._of_rank.pop(rank, None):
            assert self._counts[previous] > 0, "`_counts` counts every rank in `_of_rank`"
            self._counts[previous] -= 1
        if activity:
            self._of_rank[rank] = activity
            self._counts[activity] += 1
        return before != (self.waiting, self.work)

    @property
    def waiting(self) -> bool:
        """Whether any rank has used up half of its timeout and is waiting for other ranks."""
        return self._counts[Activity.WAITING] > 0

    @property
    def work(self) -> Activity:
        """The strongest kind of long work that any rank is doing; NONE if there is none."""
        return next((kind for kind in (Activity.DECLARED, Activity.SETUP) if self._counts[kind]), Activity.NONE)
