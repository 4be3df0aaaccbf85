"""Walks through a job's rounds once, and assigns every second of its wall time to one `Part`.

A cursor moves only forward, and each move is booked to a part. The parts therefore add up to the wall time, whatever
records are missing and however the clocks of two controllers disagree.

The first run of a step is productive, and each further run is recomputed. The steps come from the trainer's own pings,
so this also holds for a trainer that keeps its own checkpoints. A ping marks the end of a step, so training starts one
usual ping interval before a round's first ping. Between two samples, steps are taken to be equally long. Steps that a
rollback has abandoned are a part of their own, and those of the new branch are productive.

An incident costs the time until training is back at its step. If another incident occurs before that, the later one is
charged until training is back at *its* step, and then the earlier one again. So no second counts twice.

The attempts may be those of several jobs of one training. The walk then also fills a `Ledger` (`account.py`).
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from statistics import median

from msgspec.structs import replace

from ...protocol.exit_codes import ExitCode
from ...protocol.faults import FaultKind
from ..history.attempt import AttemptHistory, RoundHistory
from ..history.progress import stall_limit_s
from ..history.records import ALIVE_INTERVAL_S, STATUS_INTERVAL_S, ProgressSample
from .abandoned import SAVE_TIERS, AbandonedSteps
from .account import Ledger
from .types import AnyPart, Goodput, Part, Rollback, Span, StepPoint, TrainingPart

_SILENT = frozenset(
    kind.value
    for kind in (
        FaultKind.SOFT_HANG, FaultKind.HARD_HANG, FaultKind.BARRIER_LATE, FaultKind.NODE_LOST, FaultKind.AGENT_LOST,
    )
)  # fmt: skip
"""The faults that are detected only some time after they have stopped the training."""

REPORT_DELAY_S = 3.0
"""The age that the latest known ping of a healthy job can have, beyond the time between two pings."""


@dataclass(slots=True)
class IncidentCost:
    """The times and lost steps of an incident. `round` has no failure if the whole attempt was lost."""

    attempt: AttemptHistory
    round: RoundHistory
    began: float
    detected: float
    entered: float | None = None
    cost_s: float | None = None
    is_open: bool = False
    is_rolled_back: bool = False
    back_at: tuple[int, int] = (-1, -1)
    """The function and step that training must reach again."""
    lost_steps: int | None = None


class Timeline:
    """The goodput, progress, rollbacks and setbacks of `attempts`."""

    def __init__(
        self, attempts: Sequence[AttemptHistory], abandoned: AbandonedSteps, ledger: Ledger | None = None
    ) -> None:
        self.points: list[list[StepPoint]] = []
        """The pings of each round that has any."""
        self.rollbacks: list[Rollback] = []
        self.setbacks: list[IncidentCost] = []
        self.step_s: float | None = None
        """The usual time per step in the last round that has one."""
        self._began = self._cursor = attempts[0].began
        self._until = max(attempts[-1].alive_at, self._began)
        self._seconds = dict.fromkeys(Part, 0.0)
        self._spans: list[Span] = []
        self._highest: dict[int, int] = {}
        """The highest step so far of each resilient function."""
        self._position: tuple[int, int] | None = None
        """The function and step at which training last was."""
        self._unresumed: IncidentCost | None = None
        """The setback that ended the training at `_position`, until the next round's first step is known."""
        self._open: list[IncidentCost] = []
        """The setbacks whose steps have not all run again. The last one is being charged."""
        self._charged_until = self._began
        self._abandoned = abandoned
        self._is_rolling_back = False
        """Whether the user has asked for a rollback since the last round with a step."""
        self._ledger = ledger
        self._ranks = next((round.world_size for each in attempts for round in each.rounds), 0)
        """The size of the latest round. Until the next one begins, that many GPUs do not train."""
        self._has_pings = any(each.pings(round) for each in attempts for round in each.rounds)
        for attempt, following in pairwise(attempts):
            self._walk_attempt(attempt)
            self._walk_between(attempt, following)
        self._walk_attempt(attempts[-1])
        self._charge(self._until)

        wall_s = self._until - self._began
        ratio = min(self._seconds[Part.PRODUCTIVE] / wall_s, 1.0) if self._has_pings and wall_s else None
        self.goodput = Goodput(wall_s, self._seconds, ratio, tuple(self._spans))

    def _book(self, until: float, part: AnyPart, shares: Sequence[tuple[Part, float]] = ()) -> None:
        """Move the cursor to `until`. The time goes to `part`, except for the fractions in `shares`."""
        until = min(until, self._until)
        began = self._cursor
        left = until - self._cursor
        if left <= 0:
            return
        for other, share in shares:
            taken = min(share * (until - began), left)
            self._seconds[other] += taken
            left -= taken
            if self._ledger is not None:
                self._ledger.spend(began, until, other, taken * self._ranks)
        in_job = Part.WAITING if isinstance(part, TrainingPart) else part
        self._seconds[in_job] += left
        self._cursor = until
        if self._ledger is None:
            part = in_job
        else:
            self._ledger.spend(began, until, part, left * self._ranks)
        if self._spans and self._spans[-1].part is part:
            began = self._spans.pop().began
        self._spans.append(Span(part, began, until))

    def _gain(self, began: float, until: float, steps: float) -> None:
        if self._ledger is not None and steps > 0:
            self._ledger.gain(began, until, steps)

    # ---- attempts and rounds ----------------------------------------------------------------------------------

    def _walk_attempt(self, attempt: AttemptHistory) -> None:
        last = attempt.alive_at
        joined = [line.at for line in attempt.forming.logged("agent", "agents")]
        if attempt.rounds:  # agents join again if a controller has lost the journal
            joined = [at for at in joined if at <= attempt.rounds[0].began]
        self._book(max(joined, default=attempt.began if attempt.rounds else last), Part.WAITING)
        self._roll_back(attempt.forming)
        between = Part.SETUP
        index = -1
        for round in attempt.rounds:
            is_last = round is attempt.latest
            assert round.index is not None
            self._book(round.began, between if round.index <= index + 1 else Part.UNKNOWN)
            self._ranks = round.world_size or self._ranks
            end = round.fault or round.left
            if end is None:  # the round is running, or the record of its end is missing
                end = last if is_last else max((each.at for each in round.progress), default=round.began)
            self._book(round.entered or end, between)
            if round.entered is not None and self.setbacks and self.setbacks[-1].entered is None:
                self.setbacks[-1].entered = round.entered
            self._walk_round(attempt, round, end)
            self._roll_back(round)
            is_final = round.completed is not None or (is_last and bool(attempt.ending))
            between = Part.SETUP if is_final and not round.fault else Part.RESTART
            between = between if round.fault or round.left else Part.UNKNOWN
            index = round.index
        self._book(last, between)

    def _walk_between(self, attempt: AttemptHistory, following: AttemptHistory) -> None:
        if attempt.end is None or attempt.end.code == ExitCode.CONTROLLER_LOST:
            round = attempt.latest
            if attempt.rounds and round.failure is None and round.left is None:
                self._begin_setback(IncidentCost(attempt, round, attempt.alive_at, attempt.alive_at))
            # The attempt died at some time before its next sign of life was due.
            interval_s = ALIVE_INTERVAL_S if attempt.live is None else STATUS_INTERVAL_S
            self._book(min(attempt.alive_at + interval_s, following.began), Part.UNKNOWN)
        self._book(following.began, self._part_between(attempt, following))

    def _part_between(self, attempt: AttemptHistory, following: AttemptHistory) -> AnyPart:
        if following.run_dir == attempt.run_dir:
            return Part.WAITING
        saved = (line.fields["step"] for round in attempt.rounds for line in round.logged(*SAVE_TIERS))
        known = max([*saved, *self._highest.values()], default=inf)
        if (first_step_of(following) or 0) > known + _stride(attempt):
            return Part.UNKNOWN  # a job whose run directory is missing has trained meanwhile
        return TrainingPart.BETWEEN_JOBS

    def _walk_round(self, attempt: AttemptHistory, round: RoundHistory, end: float) -> None:
        samples = attempt.pings(round)
        failure = round.failure
        if samples:
            self._walk_training(attempt, round, samples)
            began = self._walk_after_last_ping(samples[-1], round, end)
        else:
            began = max(end - failure.cause.stale_s, self._cursor) if failure else end
            self._book(began, Part.SETUP if self._has_pings and round.step < 0 else Part.UNKNOWN)
            self._resume(attempt, round, round.resume.step if round.resume else None, began, is_certain=False)
        self._book(started_again_at(attempt, round) or began, Part.WAITING)
        self._book(end, Part.DETECTION)
        if (reached := max(round.step, samples[-1].step if samples else -1)) >= 0:
            self._position = (round.function, reached)
            self._unresumed = None
            kept = int(min(reached, self._abandoned.last_kept(round)))
            self._is_rolling_back = False
            highest = self._highest.get(round.function, -1)
            counted = samples[-1].step if samples else round.resume.step if round.resume else 0
            self._gain(began if samples else round.began, began, kept - max(counted, highest))
            self._highest[round.function] = max(highest, kept)
            while self._is_back_at(round.function, reached):
                self._end_setback(began)
        if failure is not None:
            self._begin_setback(IncidentCost(attempt, round, min(began, failure.at), failure.at))

    def _walk_training(self, attempt: AttemptHistory, round: RoundHistory, samples: list[ProgressSample]) -> None:
        assert round.index is not None
        first_at = min(s.first_at for s in samples)
        first_step = samples[0].first_step
        stride = samples[-1].stride
        samples = [ProgressSample(first_at, round.index, first_step, first_at, first_step), *samples]
        rates = [
            (new.at - old.at - losses[Part.CHECKPOINT] - losses[Part.UNKNOWN]) / (new.step - old.step)
            for (old, new), losses in zip(pairwise(samples), _losses(samples), strict=True)
            if new.step > old.step
        ]
        self.step_s = max(median(rates), 0.0) if rates else self.step_s
        base = _step_before(round, first_step, stride)
        start = max(first_at - (self.step_s or 0.0) * max(first_step - base, 0), self._cursor)
        self._book(start, Part.SETUP)
        self._resume(attempt, round, base, start, is_certain=True)
        highest = self._highest.get(round.function, base)
        origin = replace(samples[0], at=start, step=base)
        pings = [origin, *samples]
        for (old, new), losses in zip(pairwise(pings), _losses(pings), strict=True):
            if new.step < old.step and old is not origin:  # the trainer counts each epoch's steps from the start
                highest = self._highest[round.function] = new.step
                while self._open:
                    self._end_setback(new.at)
            self._walk_steps(round, old, new, highest if new.step >= old.step else old.step - 1, losses)
        number = attempt.header.attempt
        self.points.append([StepPoint(each.at, each.step, number, round.index) for each in samples])

    def _walk_steps(
        self, round: RoundHistory, old: ProgressSample, new: ProgressSample, highest: int, losses: dict[Part, float]
    ) -> None:
        """Book the time between two samples. Steps up to `highest` have run before."""
        took_s = new.at - old.at
        shares = [(part, seconds / took_s) for part, seconds in losses.items() if seconds > 0 and took_s > 0]

        def time_of(step: float) -> float:
            if old.step < step < new.step:
                return old.at + (step - old.step) / (new.step - old.step) * took_s
            return old.at if step <= old.step else new.at

        while self._is_back_at(round.function, new.step):
            function, step = self._open[-1].back_at
            self._end_setback(time_of(step) if function == round.function else old.at)
        last_kept = self._abandoned.last_kept(round)
        self._book(time_of(highest), Part.RECOMPUTED, shares)
        self._book(time_of(last_kept), Part.PRODUCTIVE, shares)
        self._book(new.at, Part.ABANDONED, shares)
        self._gain(time_of(highest), time_of(last_kept), min(new.step, last_kept) - max(old.step, highest))

    def _walk_after_last_ping(self, last: ProgressSample, round: RoundHistory, end: float) -> float:
        """Book the time from a round's last ping until its fault occurred, or else its end. Return that time."""
        failure = round.failure
        ping_interval_s = (self.step_s or 0.0) * max(last.stride, 1)
        began = max(end - _undetected_s(round), min(self._cursor, end))
        self._book(min(self._cursor + last.late_checkpoint_s, began), Part.CHECKPOINT)
        if failure is not None:  # the unfinished step is lost
            self._book(min(self._cursor + ping_interval_s, began), Part.RECOMPUTED)
        # In a running round, only the next ping shows whether an overdue step was productive.
        is_running = failure is None and round.left is None
        limit_s = 2 * ping_interval_s + REPORT_DELAY_S if is_running else stall_limit_s(ping_interval_s)
        is_stalled = began - self._cursor > limit_s
        if is_stalled:
            self._book(began, Part.UNKNOWN)
        elif last.step >= self._abandoned.last_kept(round):
            self._book(began, Part.ABANDONED)
        else:
            self._book(began, Part.RECOMPUTED if self._open else Part.PRODUCTIVE)
        return began

    # ---- setbacks ---------------------------------------------------------------------------------------------

    def _begin_setback(self, setback: IncidentCost) -> None:
        if self._has_pings:
            self._charge(setback.began)
            setback.cost_s = 0.0
            setback.is_open = True
            self._open.append(setback)
        if self._unresumed is None:
            self._unresumed = setback
            setback.back_at = self._position or setback.back_at
        elif self._position is not None:
            setback.lost_steps = 0  # no step has run since the previous setback
        self.setbacks.append(setback)

    def _charge(self, until: float) -> None:
        """Add the time since the previous charge to the cost of the latest open setback."""
        if self._open:
            self._open[-1].cost_s = (self._open[-1].cost_s or 0.0) + max(until - self._charged_until, 0.0)
        self._charged_until = max(self._charged_until, until)

    def _is_back_at(self, function: int, step: int) -> bool:
        """Whether reaching `step` ends the latest open setback."""
        return bool(self._open) and self._open[-1].back_at <= (function, step)

    def _end_setback(self, at: float) -> None:
        self._charge(max(at, self._open[-1].detected))
        self._open.pop().is_open = False

    def _roll_back(self, round: RoundHistory) -> None:
        """If a rollback follows `round`, the cost of the setbacks whose steps it abandons stays unknown."""
        if (step := self._abandoned.rolled_back_to.get(round)) is not None:
            self._is_rolling_back = True
            self._charge(self._cursor)
            for setback in self._open:
                setback.is_rolled_back = setback.back_at > (round.function, step)
            self._open = [each for each in self._open if not each.is_rolled_back]

    def _resume(
        self, attempt: AttemptHistory, round: RoundHistory, step: int | None, at: float, *, is_certain: bool
    ) -> None:
        """Note that `round` continues after `step`. Only the round's first ping makes that certain."""
        if step is None or round.index is None:
            return
        function, reached = self._position or (round.function, step)
        lost = max(reached - step, 0) if function == round.function else 0
        if self._unresumed is not None and lost and _is_chosen_step(self._unresumed, attempt, step):
            # The user has given up these steps. What the fault alone would have cost is unknown.
            self._charge(at)
            self._unresumed.is_rolled_back = True
            self._open = [each for each in self._open if each is not self._unresumed]
        elif self._unresumed is not None and (self._position is not None or is_certain):
            self._unresumed.lost_steps = lost
        if lost and (is_certain or round.step >= 0):
            number = attempt.header.attempt
            self.rollbacks.append(Rollback(at, number, round.index, reached, step, self._is_rolling_back))


def _is_chosen_step(setback: IncidentCost, attempt: AttemptHistory, step: int) -> bool:
    """Whether `attempt` follows the attempt of `setback`, and resumes from `step` because of its `ckpt_step`."""
    if setback.attempt is attempt:
        return False
    return any(line.fields["step"] == step for line in attempt.forming.logged("rollback"))


def _losses(samples: Sequence[ProgressSample]) -> list[dict[Part, float]]:
    """Return the seconds between each two consecutive samples that did not go into steps.

    Stragglers and stalls are recognized some time after they began. A loss that does not fit between its two samples
    therefore moves to the earlier ones, and so does the correction of a stall.
    """
    found: list[dict[Part, float]] = []
    owed = dict.fromkeys((Part.CHECKPOINT, Part.UNKNOWN, Part.STRAGGLER), 0.0)
    for new, old in pairwise(reversed(samples)):
        # Except for `stalled_s`, a total falls only when a new controller starts counting.
        owed[Part.CHECKPOINT] += max(new.checkpoint_s - old.checkpoint_s, 0.0)
        owed[Part.UNKNOWN] += max(new.idle_s - old.idle_s, 0.0) + new.stalled_s - old.stalled_s
        owed[Part.STRAGGLER] += max(new.straggler_s - old.straggler_s, 0.0)
        left_s = max(new.at - old.at, 0.0)
        losses = dict[Part, float]()
        for part, seconds in owed.items():
            losses[part] = min(max(seconds, 0.0), left_s)
            owed[part] -= losses[part]
            left_s -= losses[part]
        found.append(losses)
    return found[::-1]


def _undetected_s(round: RoundHistory) -> float:
    """Return how long the round's fault had stopped the training when it was detected; infinity if that is unknown."""
    failure = round.failure
    if failure is None:
        return 0.0
    if failure.cause.kind in _SILENT:
        return failure.cause.stale_s or inf
    # After a hang, a health check may find the broken GPU, which then takes its place as the root cause.
    if failure.hang or (failure.cause.kind == FaultKind.HEALTH_CHECK and round.logged("hang")):
        return round.failed.stale_s or inf
    if failure.cause.kind == FaultKind.HEALTH_CHECK:
        return failure.cause.stale_s  # the rank has stalled after a fatal error of its GPU
    return 0.0


def started_again_at(attempt: AttemptHistory, round: RoundHistory) -> float | None:
    """Return when the job was started again, if `round` lost its controller and all of its agents."""
    failure = round.failure
    if failure is None or round.failed.ranks < round.world_size:
        return None
    if round.failed.lost_with_agent < round.failed.ranks:
        return None
    since = round.progress[-1].at if round.progress else round.began
    return max((at for at in attempt.failovers if since <= at <= failure.at), default=None)


def first_step_of(attempt: AttemptHistory) -> int | None:
    """Return the step after which `attempt` began to train, or None if that is unknown."""
    for round in attempt.rounds:
        if samples := attempt.pings(round):
            return _step_before(round, samples[0].first_step, samples[-1].stride)
        if round.resume is not None:
            return round.resume.step
    return None


def _stride(attempt: AttemptHistory) -> int:
    """Return how many steps `attempt` may have run after its last ping."""
    return max((sample.stride for sample in attempt.latest.progress[-1:]), default=0)


def _step_before(round: RoundHistory, first_step: int, stride: int) -> int:
    """Return the step after which a round continued, given its first ping and the steps between two pings."""
    stride = max(stride, 1)
    if round.resume is not None and abs(first_step - round.resume.step) <= stride:
        return round.resume.step
    return max(first_step - stride, min(first_step - 1, 0))
