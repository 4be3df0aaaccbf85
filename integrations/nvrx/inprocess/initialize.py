"""Hooks that run at the start of every round, before the wrapped function."""

from collections.abc import Mapping

from .hooks import Hook


class Initialize(Hook):
    """The base class of the user's own initialize hooks."""


class RetryController(Initialize):
    """Sets the job's `max_iterations`, and its `min_world_size` to the larger of the two minimums."""

    def __init__(
        self, max_iterations: int | None = None, min_world_size: int = 1, min_active_world_size: int = 1
    ) -> None:
        self.max_iterations = max_iterations
        self.min_world_size = max(min_world_size, min_active_world_size)

    def job_settings(self) -> Mapping[str, object]:
        given = {"max_iterations": self.max_iterations, "min_world_size": self.min_world_size}
        return {name: value for name, value in given.items() if (name, value) != ("min_world_size", 1) and value}
