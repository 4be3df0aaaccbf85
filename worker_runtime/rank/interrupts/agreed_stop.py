"""A rank's side of an orderly stop: it holds, reports the last step that it passed, and receives the step to stop at.

Phases
------
Only the agent's messages change the phase, so only the runtime thread writes it:

    from                  message                to
    TRAINING              HoldSteps              HELD
    HELD, TENTATIVE       StopAt, tentative      TENTATIVE
    HELD, TENTATIVE       StopAt                 FINAL
    FINAL                 StopAt                 FINAL, perhaps with an earlier step
    HELD, TENTATIVE       TrainOn                TRAINING

The phase and its data are one immutable `Agreement`, which is replaced by a single store. So the trainer's thread never
sees half of a transition, and needs no lock, which an interrupt could leak.

A planned restart is *tentative*. At the stop step, a rank then waits in `should_stop` until the controller confirms the
stop or calls it off (`controller/core/phases/tentative_restart.py`). Once a step is agreed, a stop is called off only
while the rank waits there.

Passing a step
--------------
A step is *passed* when `should_stop`, or the checkpointer's `due`, has let the trainer continue beyond it. All ranks
stop after the first step that no rank has passed. So a rank's report must include every step that it has passed or is
about to pass:

    main thread      (1) passed = step    (2) TRAINING? yes: return False; no: wait until the last step is agreed on
    runtime thread   (3) phase = HELD     (4) report `passed`

If (2) reads TRAINING, it ran before (3). So (1) ran before (4), and the report includes the step. Otherwise the step is
not passed and the agreement decides, whether or not (4) included it. All four are single attribute loads and stores,
which the GIL puts in a total order. Without the GIL, a fence would be needed between (1) and (2).

The step of `Round.resumed_after` is reported as passed too. So a stop waits for the first step of a round, and for its
evaluation, as for any other. If no rank has reported that step yet, the stop is a stop during the setup.

Parking
-------
A trainer may call `should_stop` again with a step that it has passed, for example in each batch of an evaluation. The
rank then *parks*: it waits in that call and reports that it does. If all ranks are parked at once, the controller
lowers the stop step to the finished step (`controller/core/policies/stops/parked_ranks.py`). Otherwise they continue to
the agreed step.

Some loops call `should_stop` several times in every step and do not save after the later calls. So a rank parks only in
a call beyond the number that every earlier step had, or in a repeated call during declared long work.

Late stops
----------
A stop is *late* if `should_stop` has returned False for the stop step, so that the code after the call runs. The next
call then returns True, and nothing after the stop step is saved. The trainer's thread decides this in either of the
phases TENTATIVE and FINAL, so it is no phase of its own.
"""

import enum
from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue
from typing import NamedTuple, Protocol

from ...shared.beat_page import STEP_MAX

_SLEEP_S = 1.0

FIRST_USUAL_CALLS = 2
"""How many calls count as part of an ordinary step until one step has been observed."""


class StopPhase(enum.Enum):
    """How far the ranks have agreed on a stop. The module's header lists the transitions."""

    TRAINING = enum.auto()
    """No stop is pending."""
    HELD = enum.auto()
    """The rank passes no further step, and the stop step is not known yet."""
    TENTATIVE = enum.auto()
    """The stop step is agreed, but the controller may still call the stop off."""
    FINAL = enum.auto()
    """All ranks leave after the stop step."""


class Agreement(NamedTuple):
    """What the controller has decided about the stop of one round.

    Attributes:
        step: The step after which all ranks stop. None in the phases TRAINING and HELD.
        allowed_repeats: Repeated calls of `should_stop` up to this number do not park.
        own_handlers: Whether any rank's trainer was sent the stop signal, so that it may stop at any step.
        called_off: How many stops of the round have been called off.
    """

    phase: StopPhase = StopPhase.TRAINING
    step: int | None = None
    allowed_repeats: int = 0
    own_handlers: bool = False
    called_off: int = 0


class StopWaits(Protocol):
    """The waits of the trainer's thread for the controller's decision; see `stop_waits.py`."""

    def park(self, repeat: int, *, is_unusual: bool) -> None:
        """Wait in the `repeat`-th repeated call of `should_stop`. `is_unusual`: ordinary steps have fewer calls."""

    def report_arrival(self, step: int) -> None:
        """Report that the trainer stops after `step`, without waiting."""

    def confirm(self, step: int) -> bool:
        """Wait after `step` for the outcome of a tentative stop. Return whether the stop takes place."""
        ...


class _StepCalls:
    """Counts the calls of `should_stop` and `due` in each step. Only the trainer's thread writes it."""

    def __init__(self) -> None:
        self.step: int | None = None
        """The step of the latest call."""
        self.count = 0
        """The number of calls with that step. A call of `due` counts only while it runs."""
        self._highest = 0
        """The highest value of `count` in that step."""
        self._highest_before = 0
        """The same value before the latest call."""
        self._usual = inf
        """The lowest final value of `_highest` among earlier steps."""

    def add(self, step: int) -> None:
        if step != self.step:
            if 0 < self._highest < self._usual:
                self._usual = self._highest
            self.count = 0  # before `step`, so that the runtime thread never reads the count of another step
            self._highest = 0
            self.step = step
        self._highest_before = self._highest
        self.count += 1
        self._highest = self.count

    @property
    def repeats(self) -> int:
        """How many calls with the latest step have followed the first one."""
        return self.count - 1

    @property
    def is_new(self) -> bool:
        """Whether the latest call has a new number. It has not if it follows a call of `due` that had that number."""
        return self._highest > self._highest_before

    @property
    def is_unusual(self) -> bool:
        """Whether ordinary steps have fewer calls than the latest step has had."""
        if self._usual == inf:
            return self.count > FIRST_USUAL_CALLS
        return self.count > self._usual


class AgreedStop:
    """One rank's state, for one round, in the agreement on the step after which all ranks stop."""

    def __init__(self, limit: float = inf) -> None:
        """All ranks stop after step `limit` even without a stop request."""
        # Written by the runtime thread.
        self._agreement = Agreement()
        self._reported_step: int | None = None
        """The answer to `HoldSteps`."""
        self.signalled = False
        """Whether the trainer's own handler was sent the stop signal. The trainer may then stop in any phase."""

        # Written by the trainer's thread, and by `call_off` while that thread waits.
        self.limit = limit
        self.exit_step = 0
        """The step at which the trainer has learned that it has reached `limit`, or 0."""
        self.passed = -1
        self.is_checked = False
        """Whether the trainer has called `should_stop`."""
        self.began_after = -1
        """The step after which the trainer has said that it begins, or -1. It counts as passed."""
        self.left = False
        """Whether the trainer has reached the stop step."""
        self.late_step: int | None = None
        """The stop step, if the stop is late."""
        self._further_step: int | None = None
        """The first step that the trainer has begun after a late stop."""
        self._calls = _StepCalls()
        self._is_closed = False

        self.waits: StopWaits | None = None
        """Set while the training function runs."""

        # Not an Event: that is Python code, so an interrupt could leak its lock and block the runtime thread.
        self._wakeups: SimpleQueue[None] = SimpleQueue()

    # ---- the agreement, for any thread ------------------------------------------------------------------------

    @property
    def phase(self) -> StopPhase:
        return self._agreement.phase

    @property
    def held(self) -> bool:
        """Whether a stop is pending, so that the rank must not pass any further step."""
        return self._agreement.phase is not StopPhase.TRAINING

    @property
    def tentative(self) -> bool:
        """Whether the stop step is agreed, but the stop can still be called off."""
        return self._agreement.phase is StopPhase.TENTATIVE

    @property
    def step(self) -> int | None:
        """The step after which all ranks stop, once it is agreed on."""
        return self._agreement.step

    @property
    def own_handlers(self) -> bool:
        """Whether `signalled` is true on any rank. It is known with `step`."""
        return self._agreement.own_handlers

    @property
    def called_off(self) -> int:
        """How many stops have been called off."""
        return self._agreement.called_off

    # ---- the trainer's thread ---------------------------------------------------------------------------------

    def passes(self, step: int) -> bool:
        """Count a `should_stop` or `due` call. Pass `step`, or return False if a stop is pending or at `limit`."""
        self._calls.add(step)
        return step < self.limit and not self._is_closed and self.try_to_pass(step)

    def try_to_pass(self, step: int) -> bool:
        """Pass `step` and return True, unless a stop is pending."""
        if self.held:
            return False
        self.passed = step
        return not self.held

    def uncount(self) -> None:
        """Discount the latest call, from `checkpointer.due`, so that the next `should_stop` gives the same answer."""
        self._calls.count -= 1

    @property
    def is_repeated(self) -> bool:
        """Whether the latest `should_stop` call was not the first with its step."""
        return self._calls.repeats > 0

    def ends_with(self, step: int) -> bool:
        """Return whether all ranks stop after `step`. A repeated call may first wait for the controller's decision."""
        calls = self._calls
        waits = self.waits
        if waits is not None and calls.is_new and self.parks(step, calls.repeats):
            waits.park(calls.repeats, is_unusual=calls.is_unusual)
        stop_step = self.step
        if stop_step is None or step < stop_step:
            return False
        # Step 0 means that no rank had checked for a stop, so the controller expects none to save, and waits briefly.
        if waits is not None and stop_step == 0 and not self.left and not self.tentative:
            waits.report_arrival(min(step, STEP_MAX))
        self.left = True
        return True

    def is_confirmed(self, step: int) -> bool:
        """Return whether the stop after `step` takes place. A planned restart first waits for its checkpoint."""
        waits = self.waits
        if step >= self.limit or not self.tentative or waits is None:
            return True
        return waits.confirm(step)

    def parks(self, step: int, repeat: int) -> bool:
        """Return whether repeat number `repeat` of `should_stop(step)` has to wait for the controller's decision."""
        agreement = self._agreement
        return agreement.step == step + 1 and repeat > agreement.allowed_repeats

    def stands_for(self, step: int) -> int:
        """Return the step whose checkpoint takes the place of that of `step`."""
        if self.late_step is None:
            return step
        return min(step, self.late_step)

    def is_further_step(self, step: int) -> bool:
        """Whether `step` is the first after a late stop. A trainer that has not left by the next is ended by `due`."""
        if self._further_step is None and self.stands_for(step) != step:
            self._further_step = step
        return step == self._further_step

    def sleep(self) -> None:
        """Wait for the next `wake`, or for a short time. A signal just before the wait would otherwise go unhandled."""
        with suppress(Empty):
            self._wakeups.get(timeout=_SLEEP_S)

    def close(self) -> None:
        """Make `passes` return False from now on, because the training function has exited."""
        self.waits = None
        self._is_closed = True

    def after_fork(self) -> None:
        """Forget a pending stop in a forked child, which has no runtime thread that could end a wait."""
        self._agreement = Agreement(called_off=self.called_off)

    # ---- the runtime thread -----------------------------------------------------------------------------------

    def hold(self) -> int:
        """Keep the trainer from passing further steps. Return the last step that it passed, the same on every call."""
        if self.phase is StopPhase.TRAINING:
            self._agreement = self._agreement._replace(phase=StopPhase.HELD)
        if self._reported_step is None:
            self._reported_step = max(-1, min(max(self.passed, self.began_after), STEP_MAX - 1))
        return self._reported_step

    @property
    def repeats(self) -> int:
        """How many `should_stop` or `due` calls with the last passed step followed the first one."""
        if self._calls.step != self.passed:
            return 0
        return max(self._calls.repeats, 0)

    def settle(self, step: int, allowed_repeats: int = 0, *, tentative: bool, own_handlers: bool = False) -> None:
        """Apply the controller's choice of the last step. A later one may lower it or allow more repeated calls."""
        before = self._agreement
        if before.step is not None:
            step = min(step, before.step)
        self._agreement = before._replace(
            phase=StopPhase.TENTATIVE if tentative else StopPhase.FINAL,
            step=step,
            allowed_repeats=max(allowed_repeats, before.allowed_repeats),
            own_handlers=own_handlers,
        )
        self.wake()

    def call_off(self, count: int) -> None:
        """Forget the stop, which is the `count`-th of the round to be called off."""
        self._reported_step = None
        if self.tentative:  # otherwise no rank has reached a stop step, and `left` is a request for a relaunch
            self.left = False
        self.late_step = None
        self._further_step = None
        # Last, because the trainer's thread continues when it sees this.
        self._agreement = Agreement(own_handlers=self.own_handlers, called_off=count)
        self.wake()

    def wake(self) -> None:
        self._wakeups.put(None)
