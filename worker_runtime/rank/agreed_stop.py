"""A rank's side of an orderly stop: it holds, reports the last step that it passed, and receives the step to stop at.

A step is *passed* when `should_stop`, or the checkpointer's `due`, has let the trainer continue beyond it. All ranks
stop after the first step that no rank has passed. So a rank's report must include every step that it has passed or is
about to pass.

This works without a lock in the trainer's innermost loop:

    main thread      (1) passed = step    (2) held? no: return False; yes: wait until the last step is agreed on
    runtime thread   (3) held = True      (4) report `passed`

If (2) reads False, it ran before (3). So (1) ran before (4), and the report includes the step. If (2) reads True, the
step is not passed and the agreement decides, whether or not (4) included it. All four are single attribute loads and
stores, which the GIL puts in a total order. Without the GIL, a fence would be needed between (1) and (2).

A trainer may call `should_stop` again with a step that it has passed, for example in each batch of an evaluation. The
rank then *parks*: it waits in that call and reports that it does. If all ranks are parked at once, the controller
lowers the stop step to the finished step (`controller/core/policies/parking.py`). Otherwise they continue to the agreed
step.

Some loops call `should_stop` several times in every step and do not save after the later calls. So a rank parks only in
a call beyond the number that every earlier step had, or in a repeated call during declared long work.

A planned restart is *tentative*. At the stop step, a rank then waits in `should_stop` until the controller
confirms the stop or calls it off (`controller/core/phases/calling_off.py`). The stop step changes back to None only
while the rank waits there.

A stop is *late* if `should_stop` has returned False for the stop step, so that the code after the call runs
(`rescue/own_loop.py`). The next call then returns True, and nothing after the stop step is saved.
"""

from collections.abc import Callable
from math import inf
from queue import SimpleQueue

from ..shared.beat_page import STEP_MAX

FIRST_USUAL_CALLS = 2
"""How many calls count as part of an ordinary step until one step has been observed."""


class AgreedStop:
    """One rank's state, for one round, in the agreement on the step after which all ranks stop."""

    __slots__ = (
        "_answer",
        "_asked",
        "_further_step",
        "_wakeups",
        "_calls",
        "_reached",
        "_reached_before",
        "_usual",
        "allowed",
        "called_off",
        "confirm",
        "must_repeat",
        "tentative",
        "held",
        "late_step",
        "left",
        "limit",
        "own_handlers",
        "park",
        "passed",
        "signalled",
        "step",
    )

    def __init__(self, limit: float = inf) -> None:
        """All ranks stop after step `limit` even without a stop request."""
        self.limit = limit
        self.held = False
        """Whether the rank must not pass any further step."""
        self.passed = -1
        self.step: int | None = None
        """The step after which all ranks stop, once it is agreed on."""
        self.left = False
        """Whether `should_stop` has returned True for `step`."""
        self.late_step: int | None = None
        """The stop step, if the stop is late."""
        self.signalled = False
        """Whether the trainer's own handler was sent the stop signal, so that the trainer may stop at any step."""
        self.own_handlers = False
        """Whether that is so on any rank. It is known with `step`."""
        self.allowed = 0
        """Repeated calls up to this number do not park."""
        self.park: Callable[[int, bool], None] | None = None
        """Waits in a repeated call. Receives the number of the call, and whether ordinary steps have fewer calls."""
        self.tentative = False
        """Whether the stop can still be called off."""
        self.called_off = 0
        """How many stops have been called off."""
        self.confirm: Callable[[int], bool] | None = None
        """Waits after a step for the outcome of a tentative stop. Returns whether the stop takes place."""
        self.must_repeat: Callable[[int, float], bool] | None = None
        """See `RoundContext.must_repeat`."""
        self._asked: int | None = None
        """The step of the latest call."""
        self._further_step: int | None = None
        self._calls = 0
        """The number of `should_stop` calls with step `_asked`."""
        self._reached = self._reached_before = 0
        """The highest value of `_calls` in that step, after and before the latest call; see `uncount`."""
        self._usual = inf
        """The lowest final value of `_reached` among earlier steps."""
        self._answer: int | None = None
        # Not an Event: that is Python code, so an interrupt could leak its lock and block the runtime thread.
        self._wakeups: SimpleQueue[None] = SimpleQueue()

    # ---- the trainer's thread ---------------------------------------------------------------------------------

    def passes(self, step: int) -> bool:
        """Count a `should_stop` or `due` call. Pass `step`, or return False if a stop is pending or at `limit`."""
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

    def passes_after_all(self, step: int) -> bool:
        """Pass `step` if the stop that held it has been called off, and no other stop is pending."""
        if self.held:
            return False
        self.passed = step
        return not self.held

    @property
    def is_repeated(self) -> bool:
        """Whether the latest `should_stop` call was not the first with its step."""
        return self._calls > 1

    def stands_for(self, step: int) -> int:
        """Return the step whose checkpoint takes the place of that of `step`."""
        return step if self.late_step is None else min(step, self.late_step)

    def is_further_step(self, step: int) -> bool:
        """Whether `step` is the first after a late stop. A trainer that has not left by the next is ended by `due`."""
        if self._further_step is None and self.stands_for(step) != step:
            self._further_step = step
        return step == self._further_step

    def uncount(self) -> None:
        """Discount the latest call, from `checkpointer.due`, so that the next `should_stop` gives the same answer."""
        self._calls -= 1

    def ends_with(self, step: int) -> bool:
        """Return whether all ranks stop after `step`. A repeated call may first wait for the controller's decision."""
        repeat = self._calls - 1
        if self.park is not None and self._reached > self._reached_before and self.parks(step, repeat):
            self.park(repeat, repeat >= (FIRST_USUAL_CALLS if self._usual == inf else self._usual))
        if self.step is None or step < self.step:
            return False
        self.left = True
        return True

    def parks(self, step: int, repeat: int) -> bool:
        """Return whether repeat number `repeat` of `should_stop(step)` has to wait for the controller's decision."""
        return self.step == step + 1 and repeat > self.allowed

    def sleep(self) -> None:
        """Wait for the next `wake`."""
        self._wakeups.get()

    # ---- the runtime thread -----------------------------------------------------------------------------------

    def hold(self) -> int:
        """Keep the trainer from passing further steps. Return the last step that it passed, the same on every call."""
        self.held = True
        if self._answer is None:
            self._answer = max(-1, min(self.passed, STEP_MAX - 1))
        return self._answer

    @property
    def repeats(self) -> int:
        """How many `should_stop` or `due` calls with the last passed step followed the first one."""
        return max(self._calls - 1, 0) if self._asked == self.passed else 0

    def settle(self, step: int, allowed: int = 0, *, tentative: bool = False) -> None:
        """Apply the controller's choice of the last step. A later one may lower it or allow more repeated calls."""
        self.tentative = tentative
        self.step = step if self.step is None else min(step, self.step)
        self.allowed = max(allowed, self.allowed)
        self.wake()

    def call_off(self, count: int) -> None:
        """Forget the stop, which is the `count`-th of the round to be called off."""
        self.step = self._answer = self.late_step = self._further_step = None
        self.allowed, self.left, self.held = 0, False, False
        self.called_off = count  # last, because the trainer's thread continues when it sees this
        self.wake()

    def wake(self) -> None:
        self._wakeups.put(None)
