"""Derives timeouts from the measurements of a self-test. Pure."""

from collections.abc import Iterator, Sequence
from math import ceil

import msgspec

from ...protocol.settings import LEAVE_SHARE, Settings
from .judging import CaseResult

STOP_MARGIN = 1.5
"""The margin with which a job stops before a known time limit."""
TIMEOUT_MARGIN = 3.0
"""The margin of timeouts that interrupt or kill a rank. It is larger because a real job has more groups and tensors."""


class TimeoutAdvice(msgspec.Struct, frozen=True):
    """The lowest value of one setting that the measurements allow, and how it was derived."""

    setting: str
    at_least_s: int
    default_s: float | None
    reason: str

    def __str__(self) -> str:
        comparison = ""
        if self.default_s is not None:
            fits = self.at_least_s <= self.default_s
            comparison = f", {'within' if fits else 'ABOVE'} the default of {self.default_s:g} s"
        return f"{self.setting}: at least {self.at_least_s} s{comparison} ({self.reason})"


def advise(results: Sequence[CaseResult], *, is_sized: bool) -> Iterator[TimeoutAdvice]:
    """Yield the timeouts that follow from the cases that passed. `is_sized`: the state had the size of a real job's."""
    defaults = Settings()
    passed = [each for each in results if each.status == "pass"]
    restarts = [
        each.recovery_s - (each.connect_s or 0.0)
        for each in passed
        if each.recovery_s is not None and each.survivors == each.world_size
    ]
    if restarts:
        reason = f"the slowest restart in process took {max(restarts):.2f} s"
        yield TimeoutAdvice("recovery_timeout", ceil(TIMEOUT_MARGIN * max(restarts)), defaults.recovery_timeout, reason)
    for measured in (each.measurements for each in passed if is_sized and "write_s" in each.measurements):
        stall_s = measured["stall_s"]
        write_s = measured["write_s"]
        section_s = defaults.section_timeouts.get("checkpointing")
        reason = f"a save blocked for {stall_s:g} s"
        yield TimeoutAdvice("rank_section_timeouts checkpointing", ceil(TIMEOUT_MARGIN * stall_s), section_s, reason)
        reason = f"a checkpoint took {write_s:g} s; add twice the time of your step"
        yield TimeoutAdvice("preempt_time", ceil(STOP_MARGIN * write_s / LEAVE_SHARE), defaults.preempt_time, reason)
        reason = f"as time between durable checkpoints; restoring one took {measured['restore_s']:g} s"
        yield TimeoutAdvice("save_interval", ceil(STOP_MARGIN * write_s), None, reason)
