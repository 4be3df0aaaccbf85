"""Decides whether a failed job asks to be requeued, and counts retries across attempts.

A failed attempt exits with ExitCode.REQUEUE if another allocation or a later start may help: a node is missing or
broken, or the restarts are used up. A bug in the program would recur, so it has its own exit code.
`num_job_retries_on_failure` limits the number of consecutive attempts without progress.

An attempt has made progress if it reached a higher step or a later resilient function than all earlier attempts. So has
an attempt that ran for LONG_ROUND_S, unless it failed at the same step as the previous one, or has checkpoints that
would show its progress (`budget.py`). A rollback with `ckpt_step` lowers the highest step, once.

A function that returns for a stop is not complete. The next attempt continues it, so its steps remain the measure.
"""

from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from ....protocol.host.text import counted
from ....protocol.skips import Skip
from .budget import LONG_ROUND_S
from .diagnoses import Cases
from .editions import Edition
from .suspect_nodes import Exclusion
from .training import CommittedStep

ERRORS_KEPT = 16
"""For how many distinct errors the first occurrence is remembered."""


class Deadlock(msgspec.Struct, frozen=True, omit_defaults=True):
    """The latest proven deadlock; see `policies/retries/bad_steps.py`.

    function, after_step: the resilient function, and the last step that its ranks had finished.
    in_reused_processes: an earlier round may have left something behind that has caused it.
    limits_first_step: the next step gets a shorter timeout if it is the first of its round.
    slot: that of the rank that was blamed.
    """

    function: int
    after_step: int
    in_reused_processes: bool = False
    limits_first_step: bool = True
    slot: str = ""


class AttemptCarryover(msgspec.Struct, frozen=True, omit_defaults=True):
    """The history that one attempt (run) of a requeued job passes to the next.

    retries: the number of the next attempt among consecutive retries; 0 if it is not a retry.
    function, step: the best progress so far: completed resilient functions, and the step in the next one.
    failed_at: the step of the last failure; -1 if unknown.
    simulated: whether the fault of `simulate_fault` has been injected.
    cases: rejected results and their diagnoses.
    rank_faults, restarts: as in `Budget`. A requeue resets them; an attempt that an upgrade ended passes them on.
    rolled_back_to: the `ckpt_step` and `rollback_id` since which `step` is counted, if any.
    carried_restarts: the restarts without progress of an attempt that was stopped, as by its time limit. The next
        attempt continues this count, because a slow crash loop may never use up its restarts in one allocation.
    stop_s, is_measured, unfinished_stop_s: how long a stop needs; see `Speeds`.
    first_errors: the signatures of recent errors, each with the step that was restored before its first occurrence.
    exclusions: the exclusions of nodes that no progress has confirmed yet.
    was_killed: srun has killed the attempt, so it could not check `retries` against the limit.
    unstored_stops: how many attempts in a row have stored no new step; see `policies/retries/unstored_attempts.py`.
    skips: the steps that the training skips, for a job without a training's record.
    benched: the nodes that are doubted for `Reason.SAT_OUT`, the latest first.
    deadlock: the latest proven deadlock, unless the training has passed its step.
    edition: the files that the job has taken, unless the next attempt takes the present ones.
    committed: the newest step in `save`. Only a requeue inherits it.
    has_retried_memory: one of the consecutive retries was for OOM kills on several nodes.
    """

    retries: int = 0
    function: int = 0
    step: int = -1
    failed_at: int = -1
    simulated: bool = False
    cases: Cases = ()
    rank_faults: int = 0
    restarts: int = 0
    rolled_back_to: tuple[int, int | None] | None = None
    carried_restarts: int = 0
    stop_s: float = 0.0
    first_errors: tuple[tuple[str, int | None], ...] = ()
    exclusions: tuple[Exclusion, ...] = ()
    was_killed: bool = False
    unstored_stops: int = 0
    skips: tuple[Skip, ...] = ()
    benched: tuple[str, ...] = ()
    deadlock: Deadlock | None = None
    is_measured: bool = False
    unfinished_stop_s: float = 0.0
    edition: Edition | None = None
    committed: CommittedStep | None = None
    has_retried_memory: bool = False

    @property
    def of_stops(self) -> "AttemptCarryover":
        """The part of this history that outlasts a stop by SIGTERM, as at a preemption or at the time limit."""
        return AttemptCarryover(
            stop_s=self.stop_s,
            is_measured=self.is_measured,
            unfinished_stop_s=self.unfinished_stop_s,
            unstored_stops=self.unstored_stops,
            edition=self.edition,
        )

    @property
    def progress(self) -> tuple[int, int]:
        """The function and step that earlier attempts have reached."""
        return self.function, self.step

    def is_exceeded_by(self, reached: tuple[int, int]) -> bool:
        """Whether an attempt that has `reached` this function and step has come further than all earlier ones."""
        return reached > self.progress

    def advanced_to(self, reached: tuple[int, int]) -> "AttemptCarryover":
        """Return this history with the best progress after an attempt that has `reached` this function and step."""
        function, step = max(reached, self.progress)
        return replace(self, function=function, step=step)


@dataclass(slots=True)
class FunctionProgress:
    """How far this attempt has come in one resilient function.

    step: its highest step.
    restarts: its restarts since the last progress.
    worked_s: the duration of its latest round, if that counts as progress; see `Budget.counts_time`.
    """

    step: int = -1
    restarts: int = 0
    worked_s: float = 0.0


class Retries:
    """What one attempt (run) of a job needs to decide whether to be requeued after a failure."""

    def __init__(self) -> None:
        self._past = AttemptCarryover()
        self._failed_at = -1
        self._worked_long = False
        self._is_asked_for = False
        self._first_errors: dict[str, int | None] = {}
        self.last_return = FunctionProgress()
        """The progress of the function that has returned last, which `Budget` forgets at that moment."""
        self.has_stored = False
        """Whether this attempt has stored a new step."""
        self.has_failed_to_store = False
        """Whether the framework's saves were failing when this attempt stopped for a requeue."""
        self.has_judged_stop = False
        """See `policies/retries/unstored_attempts.py`."""
        self.exclusions: list[Exclusion] = []
        """See `AttemptCarryover.exclusions`."""
        self.has_retried_memory = False
        """See `AttemptCarryover.has_retried_memory`."""
        self.deadlock: Deadlock | None = None
        self.asserts: dict[tuple[int, int], dict[int, set[str]]] = {}
        """For the latest function and step with a device-side assert, the slots on which each rank has had it."""
        self.assert_rounds = 0
        """The number of rounds that an assert in that step has ended."""

    @property
    def earlier_progress(self) -> tuple[int, int]:
        """The function and step that earlier attempts have reached."""
        return self._past.progress

    @property
    def unstored_before(self) -> int:
        """How many attempts in a row have stored no new step before this one."""
        return self._past.unstored_stops

    def follow(self, past: AttemptCarryover) -> None:
        """Start the attempt with the history of earlier ones."""
        self._past = past
        self._failed_at = past.failed_at
        self._first_errors = dict(past.first_errors)
        self.exclusions = list(past.exclusions)
        self.has_retried_memory = past.has_retried_memory
        self.deadlock = past.deadlock

    def note_error(self, signature: str, restored: int | None) -> None:
        """Record an error of a rank that had restored the step `restored`, unless it has occurred before."""
        self._first_errors.setdefault(signature, restored)
        if len(self._first_errors) > ERRORS_KEPT:
            del self._first_errors[next(iter(self._first_errors))]

    def has_occurred_without(self, signature: str, restored: int) -> bool:
        """Whether a recorded error has first occurred in a rank that had not restored the step `restored`."""
        return self._first_errors.get(signature, restored) != restored

    def roll_back(self, step: int, rollback_id: int | None) -> bool:
        """Reset the highest step if no earlier attempt has made this rollback. Return whether it was reset."""
        if self._past.rolled_back_to == (step, rollback_id):
            return False
        self.follow(AttemptCarryover(rolled_back_to=(step, rollback_id)))
        return True

    def go_back(self) -> None:
        """Reset the highest step and the retries, because an operator has rolled the running job back."""
        self.follow(AttemptCarryover(rolled_back_to=self._past.rolled_back_to))

    def failed(self, step: int, worked_s: float) -> None:
        """Record that a fault at `step` ended a round after `worked_s` seconds of training."""
        is_same_step = step >= 0 and step == self._failed_at
        if worked_s >= LONG_ROUND_S and not is_same_step:
            self._worked_long = True
        self._failed_at = step

    def note_late_save(self, function: int, step: int) -> None:
        """Record a checkpoint that has become complete after its resilient function had returned."""
        if step <= self.last_return.step:
            return
        self.last_return.step = step
        if self._past.is_exceeded_by((function, step)):
            self.last_return.restarts = 0

    def ask(self, limit: int | None, reached: tuple[int, int]) -> tuple[bool, str]:
        """Return whether to requeue the job after this failure, and a suffix for the log message.

        reached: the function and step, as in `AttemptCarryover`.
        """
        row = self.row(reached)
        if limit is not None and row >= limit:
            if not row:  # retries are off, so there is nothing to explain
                return False, ""
            why = f"retried {counted(row, 'time')} without progress (num_job_retries_on_failure={limit})"
            return False, f"; not requeuing: {why}"
        self._is_asked_for = True
        of = f" of {limit}" if limit is not None else ""
        return True, f"; requesting a requeue: retry {row + 1}{of} (num_job_retries_on_failure)"

    def judge_killed_attempt(self, limit: int | None) -> tuple[bool, str] | None:
        """Return whether this attempt may train after srun has killed the previous one, and why. None if it has not."""
        if not self._past.was_killed:
            return None
        row = self._past.retries
        what = "the Slurm step of the previous attempt was killed"
        if limit is not None and row > limit:
            why = f"retried {counted(row - 1, 'time')} without progress (num_job_retries_on_failure={limit})"
            return False, f"{what}; not trying again: {why}; see srun's messages in the job's output"
        of = f" of {limit}" if limit is not None else ""
        return True, f"{what}; this is retry {row}{of} (num_job_retries_on_failure)"

    def for_next_attempt(
        self, reached: tuple[int, int], restarts: int = 0, *, stopped_after_s: float = 0.0
    ) -> AttemptCarryover:
        """Return the history for the next attempt.

        restarts: those since the last progress.
        stopped_after_s: the seconds of training that a stop has ended, if they count as progress.
        """
        best = self._past.advanced_to(reached)
        row = 0 if stopped_after_s >= LONG_ROUND_S else self.row(reached)
        retries = row + self._is_asked_for
        rollback = self._past.rolled_back_to
        # A requeue after a failure counts as a retry, and gives the next attempt all its restarts.
        carried = 0 if self._is_asked_for else restarts
        deadlock = self.deadlock
        if deadlock is not None and reached > (deadlock.function, deadlock.after_step + 1):
            deadlock = None
        return AttemptCarryover(
            retries,
            best.function,
            best.step,
            self._failed_at,
            rolled_back_to=rollback,
            carried_restarts=carried,
            first_errors=tuple(self._first_errors.items()),
            exclusions=tuple(exclusion.for_next_attempt() for exclusion in self.exclusions),
            deadlock=deadlock,
            has_retried_memory=self.has_retried_memory and retries > 0,
        )

    def row(self, reached: tuple[int, int]) -> int:
        """Return the number of consecutive retries without progress, including this attempt."""
        if self._past.is_exceeded_by(reached) or self._worked_long:
            return 0
        return self._past.retries
