"""Notices that a rank's loss is no longer finite, from the records of its steps and without waiting for a GPU.

A step is examined once it has ended, so a loss that a rerun has corrected does not count. Only changes are reported,
and the first step after each checkpoint, for which retention may be waiting.
"""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ...protocol.divergence import LossReport, LossState
from ...protocol.messages.agent_rank import Enter
from ...protocol.optional.switches import RESUME_CHECK
from .postponed_deletions import PostponedDeletions

if TYPE_CHECKING:
    from .recorder import Draft

DIVERGED_STEPS = 5
"""A training has diverged after this many steps in a row without a finite loss, if one of them had an update."""
SKIPPED_STEPS = 32
"""The same without an update. A gradient scaler has halved its scale so often by then that it is not the cause."""
PENDING_STEPS = 32
"""How far the GPU may be behind. The memory for the losses of much older steps is used again."""


class LossWatch:
    """Follows the losses of one rank in one round.

    Attributes:
        latest: The present state; None until the rank has had a loss. Most stages of a pipeline never have one.
        find_earlier: Returns `LossReport.earlier_step`. It is called only if the round's first loss is not finite.
    """

    def __init__(self, enter: Enter, send: Callable[[LossReport], None]) -> None:
        self.latest: LossReport | None = None
        self.find_earlier: Callable[[], int | None] = lambda: None
        self._enter = enter
        self._send = send
        self._pending: deque[tuple[int, Draft]] = deque(maxlen=PENDING_STEPS)
        self._bad_steps = 0
        self._is_frozen = False
        self._examined_step = -1
        self._saved_step: int | None = None
        """The latest checkpoint's step, until a later step has been examined."""
        self.deletions = PostponedDeletions()

    def add(self, step: int, draft: "Draft") -> None:
        """Take the record of a step that has ended."""
        self._pending.append((step, draft))
        self.poll()

    def add_unseen(self, step: int) -> None:
        """Note a step without a record, as in a replayed CUDA graph. Nothing may wait for its loss."""
        if not self._pending:
            self._note_examined(step)

    def note_saved(self, step: int) -> None:
        self._saved_step = step

    def postpone(self, step: int, delete: Callable[[], None]) -> None:
        """See `RoundCheck.delete_after_next_loss`."""
        self.deletions.add(step, delete)
        self._note_examined(self._examined_step)  # an asynchronous save may have taken several steps

    def end_training(self) -> None:
        """Start a postponed deletion, because no further loss will follow."""
        if not self._is_frozen:
            self.deletions.start_before(inf)

    def freeze(self) -> None:
        """Ignore the losses that arrive from now on. For any thread."""
        self._is_frozen = True
        for _, draft in self._pending.copy():
            draft.freeze()

    @RESUME_CHECK.local()
    def poll(self) -> None:
        """Examine the steps whose losses have arrived."""
        while self._pending and not self._pending[0][1].is_pending:
            step, draft = self._pending.popleft()
            losses = draft.losses()
            if None in losses:
                self._note_bad(step, has_updated=draft.has_updated)
            elif losses:
                self._note_finite(step)
            if losses or not self._is_frozen:  # the next round repeats an interrupted step
                self._note_examined(step)

    def _note_examined(self, step: int) -> None:
        """Let retention go on if `step` follows a checkpoint, and the loss is still finite."""
        is_new = step != self._examined_step
        self._examined_step = step
        latest = self.latest
        if latest is None or latest.state is not LossState.FINITE:
            self.deletions.cancel()
            return
        self.deletions.start_before(step)
        if self._saved_step is None or not is_new:
            return
        if self._speaks_for_all:  # a GPU may be so far behind that `step` follows only an earlier checkpoint
            self._send(replace(latest, step=step))
        if self._saved_step < step:
            self._saved_step = None

    @property
    def _speaks_for_all(self) -> bool:
        """A report from each rank would slow down a large job. In any pipeline, the first or last rank has the loss."""
        return self._enter.rank in (0, self._enter.world_size - 1)

    def _note_finite(self, step: int) -> None:
        before = self.latest
        if before is not None and before.state is LossState.FINITE:
            return
        enter = self._enter
        self._bad_steps = 0
        self.latest = LossReport(enter.round, enter.rank, LossState.FINITE, step)
        # A round's first loss ends the divergence of an earlier round.
        if before is not None or self._speaks_for_all:
            self._send(self.latest)

    def _note_bad(self, step: int, *, has_updated: bool) -> None:
        report = self.latest
        if report is None:
            report = LossReport(self._enter.round, self._enter.rank, LossState.SKIPPED, step, self.find_earlier())
        elif report.state is LossState.FINITE:
            report = replace(report, state=LossState.SKIPPED, step=step)
        self._bad_steps += 1
        state = report.state
        if has_updated:
            state = max(state, LossState.APPLIED)
        limit = SKIPPED_STEPS if state is LossState.SKIPPED else DIVERGED_STEPS
        if self._bad_steps >= limit:
            state = LossState.DIVERGED
        # The inferred steps of a hand-written loop may run ahead, until its next checkpoint gives the true number.
        report = replace(report, state=state, step=min(report.step, step))
        if report != self.latest:
            self.latest = report
            self._send(report)
