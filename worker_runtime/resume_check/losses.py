"""Notices that a rank's loss is no longer finite, from the records of its steps and without waiting for a GPU.

A step is examined once it has ended, so a loss that a rerun has corrected does not count. Only changes are reported.
"""

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ...protocol.divergence import LossReport, LossState
from ...protocol.messages.agent_rank import Enter
from ...protocol.optional.switches import RESUME_CHECK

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

    def add(self, step: int, draft: "Draft") -> None:
        """Take the record of a step that has ended."""
        self._pending.append((step, draft))
        self.poll()

    def freeze(self) -> None:
        """Ignore the losses that arrive from now on. For any thread."""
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

    def _note_finite(self, step: int) -> None:
        before = self.latest
        if before is not None and before.state is LossState.FINITE:
            return
        enter = self._enter
        self._bad_steps = 0
        self.latest = LossReport(enter.round, enter.rank, LossState.FINITE, step)
        # A round's first loss ends the divergence of an earlier round. A report from each rank would slow down a
        # large restart, and in any pipeline the first or the last rank has the loss.
        if before is not None or enter.rank in (0, enter.world_size - 1):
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
