"""A rank's part in an orderly stop: it holds, reports the last step it has passed, and is told after which to leave.

A step is *passed* when `should_stop` has returned False for it, or the checkpointer's `due` without a word of an end.
All leave after the first step that no rank has passed. So a rank's answer must count every step that it has passed or
passes later.

That holds without a lock in the trainer's innermost loop:

    main thread      (1) passed = step    (2) held? no: return False; yes: wait until the last step is agreed on
    runtime thread   (3) held = True      (4) answer with `passed`

If (2) finds `held` False, it came before (3). So (1) came before (4), and the answer counts the step. If (2) finds it
True, the step is not passed, and the agreement decides about it, whether (4) has counted it or not. The four are single
loads and stores of attributes, which the interpreter's lock puts into one order. Without that lock there would have to
be a fence between (1) and (2).

A trainer may call `should_stop` again with a step that it has passed, for example in each batch of an evaluation. The
rank then *parks*: it waits in that call and reports so. If all ranks are parked at once, the controller lowers the stop
step to the finished one (`controller/core/policies/parking.py`). Otherwise it lets them go on to the agreed step.

Some loops call `should_stop` several times in every step and do not save after the later calls. So a rank parks only in
a call beyond the number that every earlier step had, or in a repeated call during declared long work.
"""

from collections.abc import Callable
from math import inf
from queue import SimpleQueue

from ..shared.beat_page import STEP_MAX

FIRST_USUAL_CALLS = 2
"""How many calls count as part of an ordinary step until one step has been observed."""


class AgreedStop:
    """The stop of one round."""

    __slots__ = (
        "_answer",
        "_asked",
        "_bell",
        "_calls",
        "_reached",
        "_reached_before",
        "_usual",
        "allowed",
        "held",
        "left",
        "limit",
        "park",
        "passed",
        "signalled",
        "step",
    )

    def __init__(self, limit: float = inf) -> None:
        """limit: after this step all ranks leave without being asked"""
        self.limit = limit
        self.held = False
        """No further step is passed."""
        self.passed = -1
        self.step: int | None = None
        """The step after which all ranks leave, once it is agreed on."""
        self.left = False
        """The trainer was told that `step` was the last one."""
        self.signalled = False
        """The trainer's own handler was sent the stop signal, so the trainer may leave at a step of its choice."""
        self.allowed = 0
        """Repeated calls up to this number do not park."""
        self.park: Callable[[int, bool], None] | None = None
        """Waits in a repeated call. Gets the number of the call, and whether an ordinary step has no such call."""
        self._asked: int | None = None
        """The step of the latest call."""
        self._calls = 0
        """Calls of `should_stop` with that step."""
        self._reached = self._reached_before = 0
        """The highest value of `_calls` in that step, after and before the latest call; see `uncount`."""
        self._usual = inf
        """The lowest final value of `_reached` among earlier steps."""
        self._answer: int | None = None
        # Not an Event, which is Python code: an interrupt could leave its lock taken, and the runtime thread waiting.
        self._bell: SimpleQueue[None] = SimpleQueue()

    # ---- the trainer's thread ---------------------------------------------------------------------------------

    def passes(self, step: int) -> bool:
        """Count a call and pass `step`. Returns False if this rank is held, or at its limit."""
        if step != self._asked:
            if 0 < self._reached < self._usual:
                self._usual = self._reached
            self._asked, self._calls, self._reached = step, 0, 0
        self._reached_before = self._reached
        self._reached = self._calls = self._calls + 1
        if self.held or step >= self.limit:
            return False
        self.passed = step
        return not self.held

    def uncount(self) -> None:
        """The latest call came from `due`. It shares its number with the next `should_stop`, so that both agree."""
        self._calls -= 1

    def ends_with(self, step: int) -> bool:
        """Return whether all ranks leave after `step`. A repeated call may park first."""
        repeat = self._calls - 1
        if self.park is not None and self._reached > self._reached_before and self.parks(step, repeat):
            self.park(repeat, repeat >= (FIRST_USUAL_CALLS if self._usual == inf else self._usual))
        if self.step is None or step < self.step:
            return False
        self.left = True
        return True

    def parks(self, step: int, repeat: int) -> bool:
        """Return whether repeated call number `repeat` with `step` has to wait for the controller's decision."""
        return self.step == step + 1 and repeat > self.allowed

    def sleep(self) -> None:
        """Wait for the next `wake`."""
        self._bell.get()

    # ---- the runtime thread -----------------------------------------------------------------------------------

    def hold(self) -> int:
        """Pass no further step. Returns the last one that was passed, and the same with each call."""
        self.held = True
        if self._answer is None:
            self._answer = max(-1, min(self.passed, STEP_MAX - 1))
        return self._answer

    @property
    def repeats(self) -> int:
        """How many calls with the last passed step followed the first one."""
        return max(self._calls - 1, 0) if self._asked == self.passed else 0

    def settle(self, step: int, allowed: int = 0) -> None:
        """Take the controller's decision. A later one may lower the step, or allow more repeated calls."""
        self.step = step if self.step is None else min(step, self.step)
        self.allowed = max(allowed, self.allowed)
        self.wake()

    def wake(self) -> None:
        self._bell.put(None)
