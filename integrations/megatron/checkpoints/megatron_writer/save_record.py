"""The record of the durable saves that Megatron writes in one round: when to save again, and what to keep. No IO.

The events are `begin`, `commit`, `fail` and `give_up`. All ranks report the same ones, so they get the same answers.

1. A failed save is *retried* some steps later, or Megatron's newest checkpoint would become two intervals old. A retry
   stalls the training, and may fail or restart the job again. So the distance doubles, up to half an interval.
2. No step follows the last one or a stop. Such a save is *repeated* once instead, after the pending saves have ended.
3. Saves can end in another order than they began. The end of an older one never hides the failure of a newer one, and
   never takes the tracker file from a newer one. The order is that of this round, so a rollback still lowers the file.
4. If a step is missing that `save_retain_interval` would keep for good, the next checkpoint is kept in its place.
"""

from dataclasses import dataclass
from typing import NamedTuple

from ..origin import Origin

FIRST_DISTANCE = 2
LONGEST_DISTANCE = 1024
"""The limit in steps for a job without `save_interval`."""


@dataclass(eq=False)
class Save:
    """One attempt to save a step. A repetition is another one.

    directory: the absolute path or the URL that gets the checkpoint.
    is_persistent: False for a global non-persistent checkpoint, which has a directory of its own and gets no retry.
    retain_interval: `save_retain_interval`, if it applies.
    """

    step: int
    directory: str
    is_persistent: bool
    retain_interval: int | None


class Retention(NamedTuple):
    """What `save_retain_interval` asks of a commit.

    deleted_step: the checkpoint that the new one replaces, unless that one is marked as kept.
    missing_step: the retained step in whose place the new checkpoint must be marked as kept.
    """

    deleted_step: int | None = None
    missing_step: int | None = None


class SaveRecord:
    """The training's saves. A script's exports to other directories are not among them.

    Attributes:
        pending: The saves that have begun and not ended, oldest first.
        saved_step: The newest step in `save` that this round has loaded, or that either writer has stored or begun.
        missing_since: The step of the first save that has failed or was interrupted since the last commit, if any.
        has_committed: Whether Megatron's writer has stored a checkpoint in this round.
        first_step: The step of the training's first load, such as one from another directory.
    """

    def __init__(self) -> None:
        self.pending: list[Save] = []
        self.saved_step: int | None = None
        self.missing_since: int | None = None
        self.has_committed = False
        self.first_step = 0
        self._newest: Save | None = None
        self._has_newest_failed = False
        self._is_newest_repeated = False
        self._last_missing_step = -1
        self._retry_step: int | None = None

    # ---- events ---------------------------------------------------------------------------------------------------

    def resume(self, step: int, saved: Origin, tracked_step: int, save_interval: int | None) -> None:
        """The round continues from a standby checkpoint of `step`, which may be beyond a save that is missing."""
        interrupted = max(saved.uncommitted, default=-1)
        if saved.missing_since is not None and saved.missing_since > tracked_step:
            self.missing_since = saved.missing_since
            self._retry_step = _next_retry(step, saved.missing_since, save_interval)
        elif interrupted > tracked_step:
            self.missing_since = interrupted
            self._retry_step = step + 1

    def begin(self, save: Save) -> None:
        newest = self._newest
        is_same = newest is not None and (newest.step, newest.directory) == (save.step, save.directory)
        self._is_newest_repeated = is_same and self._has_newest_failed
        self._newest = save
        self._has_newest_failed = False
        self.pending.append(save)
        if save.is_persistent:
            self.saved_step = save.step

    def commit(self, save: Save) -> None:
        """The checkpoint is complete. Older saves to its directory are *overtaken*, so their end no longer matters."""
        if self.is_overtaken(save):
            return
        self.has_committed = True
        position = self.pending.index(save)
        elsewhere = [older for older in self.pending[:position] if older.directory != save.directory]
        self.pending = elsewhere + self.pending[position + 1 :]
        if not save.is_persistent:
            return
        if save.step < self._last_missing_step:
            self.missing_since = self._last_missing_step
        else:
            self.missing_since = None
            self._retry_step = None

    def fail(self, save: Save, step: int, save_interval: int | None) -> None:
        """The storage has refused `save`, and the training is at `step`."""
        if save is self._newest:
            self._has_newest_failed = True
        if not self.is_overtaken(save):
            self._lose(save, step, save_interval)

    def give_up(self, step: int, save_interval: int | None) -> None:
        """The pending saves will never end, because a worker has died. The training is at `step`."""
        for save in list(self.pending):
            self._lose(save, step, save_interval)

    def _lose(self, save: Save, step: int, save_interval: int | None) -> None:
        self.pending.remove(save)
        if not save.is_persistent:
            return
        if self.saved_step == save.step:
            self.saved_step = None
        if self.missing_since is None:
            self.missing_since = save.step
        self._last_missing_step = max(self._last_missing_step, save.step)
        self._retry_step = _next_retry(step, self.missing_since, save_interval)

    # ---- whether to save now --------------------------------------------------------------------------------------

    @property
    def pending_steps(self) -> tuple[int, ...]:
        return tuple(save.step for save in self.pending)

    def has_failed(self, step: int | None) -> bool:
        """Whether the newest save is that of `step`, and has failed."""
        return self._has_newest_failed and self._newest is not None and self._newest.step == step

    def take_retry(self, step: int) -> bool:
        """Return whether `step` is saved as a retry. A pending save makes one unnecessary, or fails first."""
        if self._retry_step is None or step < self._retry_step or self.pending:
            return False
        self._retry_step = None
        return True

    def needs_repeat(self, step: int | None) -> bool:
        """Whether to save `step` once more now, given that no step follows it."""
        return self.has_failed(step) and not self._is_newest_repeated and not self.pending

    # ---- what to keep ---------------------------------------------------------------------------------------------

    def is_overtaken(self, save: Save) -> bool:
        """Whether a save that began after `save` is committed in its directory. Ask this before `save` ends."""
        return save not in self.pending

    def retention(self, save: Save, tracked_step: int) -> Retention:
        """Decide for the commit of `save`. tracked_step: the step that the tracker file names until then, or -1."""
        interval = save.retain_interval
        if not interval:
            return Retention()
        previous = tracked_step
        if previous >= save.step:  # a rollback, or another experiment
            previous = -1
        deleted_step = None
        if previous > 0 and previous % interval != 0:  # Megatron's own rule
            deleted_step = previous
        retained_step = (save.step - 1) // interval * interval
        if retained_step > max(previous, self.first_step):
            return Retention(deleted_step, retained_step)
        return Retention(deleted_step)


def _next_retry(step: int, missing_since: int, save_interval: int | None) -> int:
    longest = LONGEST_DISTANCE
    if save_interval:
        longest = max(save_interval // 2, 1)
    return step + min(step - missing_since + FIRST_DISTANCE, longest)
