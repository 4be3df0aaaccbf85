"""Measures the steps of one process, and what each kind of copy costs them, for all automatic intervals. No IO.

A copy's *stall* has two parts:
1. The time that the training thread waits in perdure's own code.
2. The *delay* of the next steps. A script's `torch.cuda.synchronize()` waits for an overlapped copy too, and work on
   the GPU may show one step later, because the host runs ahead. The delay is the time by which those steps exceed the
   first untouched steps after them.

Noise, an evaluation, a compilation or a pause can only lengthen a step. So a delay counts only if it exceeds the noise
of the untouched steps, and only as far as four of the last five copies have had it. Periodic work may fall into all of
them, so a delay is also left out if an untouched step has been as slow.

Timing only perdure's own wait would need none of these filters. But a script that synchronizes its GPU then pays about
30 times the intended share for its copies.
"""

import math
from collections import deque
from dataclasses import dataclass, field
from enum import Enum, auto
from statistics import median, median_high

from msgspec.structs import replace

from ...protocol.reports.standby import FaultRate, StandbyHistory
from .interval import standby_steps

COPIES_REMEMBERED = 5
"""Their median ignores a round's first two copies, which touch new memory and do not overlap (`overlap.py`)."""
UNUSUAL_COPIES = 2
"""The delay of those copies says nothing about the later ones."""
LEAST_DELAYS = COPIES_REMEMBERED - UNUSUAL_COPIES
STEPS_REMEMBERED = 15
UNTOUCHED_REMEMBERED = 100
TOUCHED_STEPS = 2
UNTOUCHED_STEPS = 4
QUIET_STEPS = TOUCHED_STEPS + UNTOUCHED_STEPS + 1
"""The shortest interval at which a delay is known before the next copy."""
ALIKE = 0.25
"""The relative difference up to which two delays may have the same cause."""
LEAST_S = 1e-6


class CopyKind(Enum):
    """The kinds of copies, whose costs differ."""

    STANDBY = auto()
    LOCAL = auto()
    DURABLE = auto()


LEAST_COPIES = {CopyKind.STANDBY: COPIES_REMEMBERED, CopyKind.LOCAL: 3, CopyKind.DURABLE: 1}
"""How many copies a first figure needs. Standby checkpoints come first, and a durable one may be rare."""


@dataclass(slots=True, eq=False)
class _Copy:
    """waited_s: in perdure's own code. touched_s: the times of the next steps."""

    step: int
    kind: CopyKind
    waited_s: float = 0.0
    touched_s: list[float] = field(default_factory=list[float])


class Measurements:
    """The times that one process has measured. They outlive a round. All methods are for the training thread.

    Attributes:
        may_pause: Whether standby checkpoints may leave QUIET_STEPS between them until their delay is known.
    """

    def __init__(self) -> None:
        self.may_pause = False
        self.forget()
        self.begin(StandbyHistory(1))

    def forget(self) -> None:
        """Measure anew, for another state."""
        self._step_times: deque[float] = deque(maxlen=STEPS_REMEMBERED)
        self._untouched: deque[float] = deque(maxlen=UNTOUCHED_REMEMBERED)
        self._copies = {kind: deque[_Copy](maxlen=COPIES_REMEMBERED) for kind in CopyKind}
        self._delays = {kind: deque[float](maxlen=COPIES_REMEMBERED) for kind in CopyKind}

    def begin(self, history: StandbyHistory) -> None:
        """Start a round, with what earlier rounds and attempts have learned."""
        self._history = history
        self._ran_s = 0.0
        self._ended: tuple[int, float] | None = None
        """The latest step, and when it has ended."""
        self._waited_s = 0.0
        """The time spent on copies since then."""
        self._count = 0
        self._latest: _Copy | None = None
        self._steps_since_copy = 0
        self._open: deque[_Copy] = deque(maxlen=LEAST_DELAYS)
        """The copies whose delay is not known yet."""
        self._pause_until = 0

    # ---- events ---------------------------------------------------------------------------------------------------

    def end_step(self, step: int, now: float) -> float | None:
        """Return the time of `step` without the waits for copies, or None for a repeated call or the round's first."""
        ended = self._ended
        if ended is not None and step <= ended[0]:
            return None
        waited_s = self._waited_s
        self._ended = (step, now)
        self._waited_s = 0.0
        if ended is None:
            return None
        last_step, ended_at = ended
        self._ran_s += now - ended_at
        step_s = (now - ended_at - waited_s) / (step - last_step)
        self._step_times.append(step_s)
        self._follow(step_s)
        return step_s

    def note_copy(self, step: int, kind: CopyKind | None) -> None:
        """Note that a copy of `step` begins, after `end_step`. kind: None if it says nothing about other copies."""
        self._count += 1
        self._steps_since_copy = 0
        self._latest = None
        if kind is None:
            return
        copies = self._copies[kind]
        if kind is CopyKind.STANDBY and len(copies) == COPIES_REMEMBERED - 1:
            self._pause_until = step + COPIES_REMEMBERED * QUIET_STEPS
        self._latest = _Copy(step, kind)
        copies.append(self._latest)
        if self._count > UNUSUAL_COPIES:
            self._open.append(self._latest)

    def note_wait(self, seconds: float) -> None:
        """Add to the time that the training thread has waited for the latest copy."""
        self._waited_s += seconds
        if self._latest is not None:
            self._latest.waited_s += seconds

    def disregard(self, step: int) -> None:
        """Leave the copy of `step` out, if it is the latest."""
        copy = self._latest
        if copy is None or copy.step != step:
            return
        self._latest = None
        self._copies[copy.kind].remove(copy)
        if copy in self._open:
            self._open.remove(copy)

    def _follow(self, step_s: float) -> None:
        self._steps_since_copy += 1
        if self._steps_since_copy > TOUCHED_STEPS:
            self._untouched.append(step_s)
        elif self._latest is not None:
            self._latest.touched_s.append(step_s)
        if self._open and self._steps_since_copy == TOUCHED_STEPS + UNTOUCHED_STEPS:
            self._conclude_delays()

    def _conclude_delays(self) -> None:
        nearest = list(self._untouched)[-UNTOUCHED_STEPS:]
        usual_s = median_high(nearest)
        noise_s = max(usual_s - min(nearest), LEAST_S)
        other_work_s = max(self._untouched) - usual_s
        while self._open:
            copy = self._open.popleft()
            delay_s = sum(step_s - usual_s for step_s in copy.touched_s)
            if delay_s <= noise_s:
                self._delays[copy.kind].append(0.0)
            elif not math.isclose(delay_s, other_work_s, rel_tol=ALIKE):
                self._delays[copy.kind].append(delay_s)

    # ---- results --------------------------------------------------------------------------------------------------

    @property
    def awaits_steps(self) -> bool:
        """Whether the time of the running step is needed for a delay."""
        return bool(self._open)

    @property
    def is_measuring_delay(self) -> bool:
        """Whether the stall of a standby checkpoint still lacks its delay, which the next steps may show."""
        is_early = self._ended is not None and self._ended[0] < self._pause_until
        return self.may_pause and is_early and self._delay_s(CopyKind.STANDBY) is None

    def steps_for_measuring(self, wanted_steps: int) -> int | None:
        """Return the interval that standby checkpoints need in place of `wanted_steps` for their delay, if any."""
        if not self.is_measuring_delay:
            return None
        if wanted_steps < QUIET_STEPS or any(self._delays[CopyKind.STANDBY]):  # a suspected delay is confirmed soon
            return QUIET_STEPS
        return None

    def stall_s(self, kind: CopyKind, slowdown_s: float = 0.0) -> float:
        """Return the training time that a copy costs, or 0 until that is known.

        slowdown_s: what its write costs the steps. The delay includes the first part of that.
        """
        assumed_s = self._assumed_s(kind)
        copies = self._copies[kind]
        if len(copies) < LEAST_COPIES[kind]:
            if not assumed_s:
                return 0.0
            return assumed_s + slowdown_s
        waited_s = max(median(copy.waited_s for copy in copies), LEAST_S)
        delay_s = self._delay_s(kind)
        if delay_s is None:
            return max(waited_s + slowdown_s, assumed_s)
        return waited_s + max(delay_s, slowdown_s)

    def _delay_s(self, kind: CopyKind) -> float | None:
        """Return None until the delay is known. One that is too long would leave much work at risk."""
        delays = sorted(self._delays[kind])
        if len(delays) == COPIES_REMEMBERED or (len(delays) >= LEAST_DELAYS and delays[1] == 0):
            return delays[1]
        return None

    def _assumed_s(self, kind: CopyKind) -> float:
        """Return the stall until this process has measured it, or 0. A durable checkpoint may block for much longer."""
        if kind is CopyKind.LOCAL:
            return self.stall_s(CopyKind.STANDBY)
        if kind is CopyKind.STANDBY and self._history.cost is not None:
            return self._history.cost.stall_s
        return 0.0

    @property
    def is_inherited(self) -> bool:
        """Whether an earlier round has measured the stall of a standby checkpoint."""
        return self._assumed_s(CopyKind.STANDBY) > 0

    @property
    def step_s(self) -> float:
        if not self._step_times and self._history.cost is not None:
            return max(self._history.cost.step_s, LEAST_S)
        return max(median(self._step_times or [0.0]), LEAST_S)

    @property
    def rate(self) -> FaultRate:
        """The training's faults up to the latest step."""
        earlier = self._history.rate
        return replace(earlier, worked_s=earlier.worked_s + self._ran_s)

    def wanted_steps(self) -> int:
        """Return the interval of standby checkpoints in a job without an automatic local interval."""
        steps = standby_steps(self.stall_s(CopyKind.STANDBY), self.step_s, self.rate, self._history.world_size)
        return self.steps_for_measuring(steps) or steps
