"""Decides after which step Megatron saves again, once a save has failed or a fault has interrupted it.

Without a retry, Megatron's newest checkpoint would become two intervals old. A retry stalls the training like any
save, and may fail or restart the job like the save before it. So the distance doubles, up to half an interval.
"""

from ..origin import Origin

FIRST_DISTANCE = 2
LONGEST_DISTANCE = 1024
"""The limit in steps for a job without `save_interval`."""


def next_retry(step: int, missing_since: int, save_interval: int | None) -> int:
    """Return the step of the next retry after `step`. missing_since: see `Origin`."""
    longest = LONGEST_DISTANCE
    if save_interval:
        longest = max(save_interval // 2, 1)
    return step + min(step - missing_since + FIRST_DISTANCE, longest)


class SaveRetries:
    """The retries of one round. All ranks make the same calls. `origin` passes the state on to the next round."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._due_step: int | None = None

    def note_resume(self, step: int, saved: Origin, tracked_step: int, save_interval: int | None) -> None:
        """Continue from a standby or local checkpoint of `step`, which may be beyond a save that is missing."""
        interrupted = max(saved.uncommitted, default=-1)
        if saved.missing_since is not None and saved.missing_since > tracked_step:
            self._origin.missing_since = saved.missing_since
            self._due_step = next_retry(step, saved.missing_since, save_interval)
        elif interrupted > tracked_step:
            self._origin.missing_since = interrupted
            self._due_step = step + 1

    def note_failure(self, failed_step: int, step: int, save_interval: int | None) -> None:
        """The save of `failed_step` has failed, and the training is at `step`."""
        if self._origin.missing_since is None:
            self._origin.missing_since = failed_step
        self._due_step = next_retry(step, self._origin.missing_since, save_interval)

    def note_commit(self) -> None:
        self._origin.missing_since = None
        self._due_step = None

    def take(self, step: int) -> bool:
        """Return whether `step` is saved as a retry. A save that is under way makes one unnecessary, or fails first."""
        if self._due_step is None or step < self._due_step or self._origin.uncommitted:
            return False
        self._due_step = None
        return True
