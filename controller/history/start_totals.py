"""Combines the starts of a round's ranks into the parts of its restart. Pure, and its size is independent of the ranks.

A delay of one rank reappears in a later part of all others, which wait for it. So the ranks' longest times do not add
up. Instead, a part ends when its *last* rank has finished it. The process groups count with the time of the rank that
spent least in them, because that rank came last and did not wait. The set-up is the rest.
"""

from dataclasses import dataclass
from math import inf

from ...protocol.reports.restart_times import RankStart, RestartPart


@dataclass(slots=True)
class OwnTimes:
    """The ranks' own times in one part, without their waits for each other."""

    slowest_rank: int = -1
    longest_s: float = -inf
    total_s: float = 0.0
    count: int = 0

    def add(self, rank: int, seconds: float) -> None:
        self.total_s += seconds
        self.count += 1
        if seconds > self.longest_s:
            self.slowest_rank = rank
            self.longest_s = seconds

    @property
    def late_s(self) -> float:
        """How much longer the slowest rank took than the others on average."""
        if self.count < 2:
            return 0.0
        return self.longest_s - (self.total_s - self.longest_s) / (self.count - 1)


class StartTotals:
    """The starts that have been reported. All times are seconds after the last rank has entered the round."""

    def __init__(self) -> None:
        self.count = 0
        self.trained_s = 0.0
        self.has_compiled = False
        self.own = {part: OwnTimes() for part in RestartPart}
        self._steps_began_s = 0.0
        self._restore_began_s = 0.0
        self._restored_s = 0.0
        self._groups_s = inf
        self._unknown: set[RestartPart] = set()

    def add(self, start: RankStart, received_s: float) -> None:
        """Add a rank whose report has arrived at `received_s`."""
        sent_s = received_s
        if start.entered_age_s is not None:  # no rank has entered after 0, which limits the error of a late report
            sent_s = min(received_s, start.entered_age_s)
        self.count += 1
        self.has_compiled |= start.has_compiled
        self.trained_s = max(self.trained_s, sent_s - start.trained_age_s)
        for part, seconds in start.own_s.items():
            self.own[part].add(start.rank, seconds)
        if start.groups_s is None:
            self._unknown.add(RestartPart.GROUPS)
        else:
            self._groups_s = min(self._groups_s, start.groups_s)
        if start.steps_age_s is None:
            self._unknown.add(RestartPart.FIRST_STEP)
        else:
            self._steps_began_s = max(self._steps_began_s, sent_s - start.steps_age_s)
        if start.restore_s is None:
            self._unknown.add(RestartPart.RESTORE)
        elif start.restore_age_s is not None:
            began_s = sent_s - start.restore_age_s
            self._restore_began_s = max(self._restore_began_s, began_s)
            self._restored_s = max(self._restored_s, began_s + start.restore_s)

    def parts_s(self) -> dict[RestartPart, float]:
        """Return the known parts. If that is all four, they add up to `trained_s`."""
        measured = {
            RestartPart.FIRST_STEP: self.trained_s - self._steps_began_s,
            RestartPart.RESTORE: self._restored_s - self._restore_began_s,
            RestartPart.GROUPS: self._groups_s,
        }
        parts: dict[RestartPart, float] = {}
        left_s = self.trained_s
        for part, seconds in measured.items():
            if part not in self._unknown:
                parts[part] = min(max(seconds, 0.0), left_s)
                left_s -= parts[part]
        if not self._unknown:
            parts[RestartPart.SETUP] = left_s
        return parts
