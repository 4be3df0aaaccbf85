"""Choices of the ranks that train. perdure's controller assigns the ranks, so these only set the job's settings."""

from collections.abc import Mapping

from .hooks import Hook, refuser


class ActivateAllRanks(Hook):
    """Accepted for compatibility: all healthy ranks train by default."""


class ShiftRanks(Hook):
    """Accepted for compatibility: ranks are always numbered without gaps, in the order that the controller chooses."""


FillGaps = ShiftRanks


class MaxActiveWorldSize(Hook):
    """Sets the job's `active_world_size`. The other ranks are hot spares."""

    def __init__(self, max_active_world_size: int | None = None) -> None:
        self.max_active_world_size = max_active_world_size

    def job_settings(self) -> Mapping[str, object]:
        return {"active_world_size": self.max_active_world_size}


class ActiveWorldSizeDivisibleBy(Hook):
    """Sets the job's `world_size_multiple_of`."""

    def __init__(self, divisor: int = 1) -> None:
        self.divisor = divisor

    def job_settings(self) -> Mapping[str, object]:
        return {"world_size_multiple_of": self.divisor}


BY_SETTINGS = "pass --granularity, --active-world-size and --world-size-multiple-of to the launcher"
__getattr__ = refuser(
    "rank_assignment", {"Tree Layer LayerFlag FilterCountGroupedByKey RankAssignment RankFilter": BY_SETTINGS}
)
