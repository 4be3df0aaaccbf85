"""How often the job asks to be queued again after a failure, over all its attempts.

An attempt that has failed ends with ExitCode.REQUEUE if another allocation, or a later hour, may help: a machine is
missing or broken, or the restarts are used up. A wrong program would fail again: its end has a code of its own.
`num_job_retries_on_failure` bounds the attempts in a row that come no further than those before them.

An attempt came further if it reached a further step or resilient function than all before it. One that worked for
LONG_ROUND_S did so, too, whatever its steps say, unless it failed at the same step as the attempt before.
"""

import msgspec

from ....protocol.faults import Fault
from ....protocol.host.text import counted
from .budget import LONG_ROUND_S
from .verdicts import Case, CaseKey


class Past(msgspec.Struct, frozen=True, omit_defaults=True):
    """What an attempt hands on to the next one.

    retries: which retry in a row the next attempt is; 0 if it follows no failure, or one after progress.
    function, step: how far the best attempt came: resilient functions completed, and the step of the one after them.
    failed_at: the step at which a rank failed last, -1 if it never said one.
    simulated: `simulate_fault` has had its effect.
    cases: results that were rejected, and the verdicts.
    """

    retries: int = 0
    function: int = 0
    step: int = -1
    failed_at: int = -1
    simulated: bool = False
    cases: tuple[tuple[CaseKey, Case], ...] = ()


class Retries:
    """Of one attempt, with what it knows of those before it."""

    def __init__(self) -> None:
        self._past = Past()
        self._failed_at = -1
        self._worked_long = False
        self._is_asked_for = False

    def follow(self, past: Past) -> None:
        """The attempt begins."""
        self._past, self._failed_at = past, past.failed_at

    def failed(self, cause: Fault, worked_s: float) -> None:
        """A round has ended by `cause` after its ranks had worked for `worked_s` seconds."""
        if worked_s >= LONG_ROUND_S and not cause.step == self._failed_at >= 0:
            self._worked_long = True
        self._failed_at = cause.step

    def ask(self, limit: int | None, reached: tuple[int, int]) -> tuple[bool, str]:
        """Whether the job is to be queued again after this failure, and what to say of it.

        reached: as function and step in `Past`.
        """
        row = self._row(reached)
        if limit is not None and row >= limit:
            why = f"retried {counted(row, 'time')} without progress (num_job_retries_on_failure={limit})"
            return False, f"; not requeuing: {why}" if row else ""
        self._is_asked_for = True
        of = f" of {limit}" if limit is not None else ""
        return True, f"; requesting a requeue: retry {row + 1}{of} (num_job_retries_on_failure)"

    def hand_on(self, reached: tuple[int, int]) -> Past:
        """For the next attempt."""
        function, step = max(reached, (self._past.function, self._past.step))
        return Past(self._row(reached) + self._is_asked_for, function, step, self._failed_at)

    def _row(self, reached: tuple[int, int]) -> int:
        """How many retries in a row were in vain, this attempt included."""
        came_further = reached > (self._past.function, self._past.step)
        return 0 if came_further or self._worked_long else self._past.retries
