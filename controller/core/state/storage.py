"""The data that shows whether a job's work is stored; see `saves/last_step.py` and `phases/tentative_restart.py`."""

import msgspec

from .doubts import Reason
from .roster import SlotRecord

RoundAndStep = tuple[int, int]
"""Orders the checkpoints of one job by age."""
NO_SAVE = (-1, -1)


class SaveOutcomes(msgspec.Struct):
    """The newest checkpoint of one resilient function that was begun, that was stored, and that has failed."""

    begun: RoundAndStep = NO_SAVE
    meant: tuple[RoundAndStep, ...] = ()
    """The newest few checkpoints that were meant to be stored. After a skip, the one before it counts again."""
    stored: RoundAndStep = NO_SAVE
    failed: RoundAndStep = NO_SAVE
    why: str = ""
    """The first error of the checkpoint `failed`."""
    is_refused: bool = False
    """That error is a `ShardFailure.REFUSED`."""
    skipped: RoundAndStep = NO_SAVE
    """The newest checkpoint that `on_busy=skip` has left out."""
    drop_in_errors: dict[int, str] = {}
    """Why a process group's latest save by a drop-in function has failed, by the group's first rank."""
    framework_error: str = ""
    """Why the framework's latest save has failed. perdure's own checkpoints do not replace that one."""
    required: RoundAndStep = NO_SAVE
    """The checkpoint of `last=True` or of a stop."""
    is_attempted: bool = False
    """Whether a rank has reported a shard on any tier, even one that it could not write."""

    @property
    def newest_due(self) -> RoundAndStep:
        return max(self.failed, self.required, *self.meant)

    @property
    def drop_in_error(self) -> str:
        return next(iter(self.drop_in_errors.values()), "")

    @property
    def failure(self) -> str:
        """Why the latest checkpoint has failed; empty if it has not."""
        if self.failed > self.stored:
            return f"the latest checkpoint, of step {self.failed[1]}, has failed: {self.why}"
        return self.framework_error or self.drop_in_error


class TentativeRestart(msgspec.Struct):
    """A planned restart that can still be called off, with the changes to undo in that case."""

    max_size: int
    fixed_size: int
    """The two sizes of `JobState` before the restart was planned."""
    needed_bytes: int
    doubts: list[tuple[Reason, SlotRecord]] = []
    """The doubts that the restart has added."""
    waiting: set[int] = set()
    """The ranks that wait in `should_stop` with their training state."""
    step: int = -1
    """The step that they have saved, or 0 if they call `should_stop` before `save`."""
    deadlines: int = 0
    """How often the deadline has been started since the first rank began to wait."""
