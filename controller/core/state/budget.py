"""The restart budgets, and the detection of crash loops.

The counters are part of the core's state, so replaying the journal restores them: neither a failover nor a new node
resets a budget.

- `max_iterations` counts rounds, including the first.
- `max_rank_faults` counts ranks that failed independently, never their victims.
- `num_in_job_restarts` counts restarts after any fault, and progress resets it. A round has made progress if it reached
  a new highest step, completed a checkpoint of a new highest step, or ran for LONG_ROUND_S. The last rule is needed
  because a trainer may restart its step count in every epoch, or save its own checkpoints. The first loss of a given
  node or agent is not counted, because the training did not cause it; the second loss is.

`retries.py` decides whether the job is requeued when the restarts are used up.
"""

from ....protocol.faults import NO_RESTORE, Fault, FaultKind
from ....protocol.host.text import counted
from ....protocol.settings import Settings
from . import wording
from .blame import Finding, is_bare_death
from .recovery import RecoveryHistory

SAME_FAILURE_LIMIT = 3
"""Consecutive rounds that may end with the same fault signature without reaching a new highest step."""

SAME_FAILURE_LIMIT_WITHOUT_STEPS = 10
"""Replaces SAME_FAILURE_LIMIT if the trainer never calls `ping`, because its progress is then unknown. It does not
apply to a programming error in a job that has never worked.
"""

FIRST_STEPS_S = 60.0
"""A training function that ran for this long is assumed to work, even if it never calls `ping`."""

LONG_ROUND_S = 600.0
"""A round that ran for this long before it failed counts as progress, whatever steps it reported."""

BACKOFF_FIRST_S, BACKOFF_LIMIT_S = 0.25, 10.0
"""The interval between the starts of rounds without progress. The first retry is immediate and the second waits for
BACKOFF_FIRST_S. The interval then doubles up to the limit.
"""

REPLACED_SUSPECTS_LIMIT = 3
"""How often excluding a slot may reset the restart count. After that, the program is the likely cause."""

FALLBACKS_LIMIT = 3
"""How often checkpoints that are saved again after a rollback count as progress. A new highest step resets this."""

_CAUSES_LIMIT = 16
_CAUSES_LOGGED = 4
"""How many distinct causes of rounds without progress are stored, and how many are logged."""

_LOST = frozenset({FaultKind.NODE_LOST, FaultKind.AGENT_LOST})

_DETERMINISTIC_ERRORS = frozenset(
    {
        "ImportError", "ModuleNotFoundError", "SyntaxError", "IndentationError", "NameError", "TypeError",
        "AttributeError", "ArgumentError", "ConfigurationError", "UnknownSection", "UnsupportedVersion",
    }
)  # fmt: skip
"""Exceptions that would recur on every retry if the program raises them before it has done any work."""

_PROGRAM_ERRORS = frozenset(
    {
        "RuntimeError", "ValueError", "KeyError", "IndexError", "AssertionError", "ZeroDivisionError",
        "NotImplementedError", "UnboundLocalError",
    }
)  # fmt: skip
"""Exceptions that usually, but not always, indicate a bug. Files, networks and devices raise other types: OSError, and
torch's DistNetworkError, DistBackendError, AcceleratorError and OutOfMemoryError.
"""

_DEATHS = frozenset({FaultKind.SIGNAL, FaultKind.OOM, FaultKind.EXIT})


class Budget:
    """The failure and progress counters of one job."""

    def __init__(self) -> None:
        self.rank_faults = 0
        self.recovery = RecoveryHistory()
        self.furthest_step = -1
        """The highest step that a rank has reported in the current resilient function."""
        self.sound = False
        """Whether the job is known to work: it has reached a step, completed a checkpoint or run for FIRST_STEPS_S."""
        self.first_rounds = [0]
        """The index of the first round of each resilient function so far."""
        self.saves = 0
        """The number of complete checkpoints that had a higher step than all before them."""
        self.same_failures = 0
        self._last: Fault | None = None
        self.same_slot = True
        """Whether all of the `same_failures` occurred in one slot."""
        self.restarts = 0
        """Restarts after a fault since the last progress, including the upcoming one."""
        self.rounds_without_progress = 0
        self._causes: dict[str, list[int | None]] = {}
        """For each cause of a round without progress, the rank that failed each time, if it is known."""
        self._lost: set[str] = set()
        """Agents that were lost since the last progress."""
        self._suspects = 0
        self._furthest_at_last_failure = -1
        self._saves_at_last_failure = 0
        self._furthest_save = -1
        self._fallbacks = 0
        self._reached = -1

    @property
    def reached(self) -> int:
        """The highest step of the current resilient function that is known from a ping or a checkpoint."""
        return max(self._reached, self.furthest_step)

    def inherit(self, rank_faults: int, restarts: int, step: int) -> None:
        """Continue the counts of an attempt that had reached `step` when an upgrade ended it."""
        self.rank_faults, self.restarts = rank_faults, restarts
        self._furthest_at_last_failure = step if restarts else -1

    def resumes_from(self, step: int) -> None:
        """Record that a round resumes from `step`, so that saving later steps again counts as progress.

        This applies only FALLBACKS_LIMIT times, because a job that loses its checkpoints in every round makes none.
        """
        if step < self._furthest_save and self._fallbacks < FALLBACKS_LIMIT:
            self._fallbacks += 1
            self._furthest_save = step

    @property
    def first_round(self) -> int:
        """The first round of the current resilient function. Steps of earlier rounds belong to another function."""
        return self.first_rounds[-1]

    def saved(self, step: int) -> None:
        """Record a complete checkpoint."""
        if step > self._furthest_save:
            self._furthest_save = step
            self._reached = max(self._reached, step)
            self.saves += 1
            self.sound = True

    def function_completed(self, next_round: int) -> None:
        """Reset the step and failure counters for the next resilient function."""
        self.first_rounds.append(next_round)
        self.furthest_step = self._furthest_at_last_failure = self._furthest_save = self._reached = -1
        self.same_failures = 0
        self._last = None
        self._progressed()

    def spend(self, finding: Finding, culprits: int, settings: Settings, *, agent: str, worked_s: float) -> str:
        """Count a failed round. Return why the job must end, or an empty string.

        finding: the root cause.
        culprits: the number of ranks that failed independently.
        agent: the agent of the rank that is the root cause.
        worked_s: how long the ranks trained, in seconds.
        """
        cause = finding.fault
        self.sound = self.sound or worked_s >= FIRST_STEPS_S
        further = self.furthest_step > self._furthest_at_last_failure
        saved = self.saves > self._saves_at_last_failure
        self._furthest_at_last_failure, self._saves_at_last_failure = self.furthest_step, self.saves
        long = worked_s >= LONG_ROUND_S
        if further or long:
            self._fallbacks = 0
        if further or saved or long:
            self._progressed()
        if cause.kind in _LOST and agent not in self._lost:
            self._lost.add(agent)
        else:
            self._count_same(cause, reset=further or (long and not self._is_at_the_last_step(cause)))
            self.restarts += 1
            if not (further or saved or long):
                self._count_without_progress(finding)
        return self.spend_more(culprits, settings)

    def restarts_at(self, step: int, worked_s: float) -> int:
        """Return the restarts that still count in a round that has reached `step` and trained for `worked_s`.

        `restarts` itself is reset only by the next failure.
        """
        further = step > self._furthest_at_last_failure
        return 0 if further or self.saves > self._saves_at_last_failure or worked_s >= LONG_ROUND_S else self.restarts

    def _progressed(self) -> None:
        self.restarts = self.rounds_without_progress = 0
        self._causes.clear()
        self._lost.clear()
        self._suspects = 0

    def _count_same(self, cause: Fault, *, reset: bool) -> None:
        if reset or self._last is None or not _is_like(cause, self._last):
            self.same_failures = 0
            self.same_slot = True
        elif cause.slot != self._last.slot:
            self.same_slot = False
        self.same_failures += 1
        self._last = cause

    def _count_without_progress(self, finding: Finding) -> None:
        self.rounds_without_progress += 1
        message = wording.plain(finding.fault.message)
        if message not in self._causes and len(self._causes) >= _CAUSES_LIMIT:
            message = "others"
        self._causes.setdefault(message, []).append(None if finding.fault.of_job else finding.rank)

    def _is_at_the_last_step(self, cause: Fault) -> bool:
        """Whether the fault is at the same step as the previous one, which indicates a loop even in long rounds."""
        return self._last is not None and cause.step == self._last.step >= 0

    def out_of_restarts(self, settings: Settings) -> str:
        """Return an error message if `num_in_job_restarts` is exceeded, or an empty string."""
        limit = settings.num_in_job_restarts
        if limit is None or self.restarts <= limit:
            return ""
        beyond = "a step" if self.furthest_step < 0 else f"a step beyond {self.furthest_step}"
        seen = sorted(self._causes.items(), key=lambda item: -len(item[1]))
        parts = [f"{len(ranks)}x {text}{_in_ranks(ranks)}" for text, ranks in seen[:_CAUSES_LOGGED]]
        if len(seen) > _CAUSES_LOGGED:
            parts.append(f"{sum(len(ranks) for _, ranks in seen[_CAUSES_LOGGED:])}x other causes")
        restarts = counted(limit, "restart")
        return f"{restarts} without {beyond} or a new checkpoint (num_in_job_restarts={limit}): {', '.join(parts)}"

    def backoff_s(self, settings: Settings, ran_s: float) -> float:
        """Return the delay of the next round in seconds, given that the last one ran for `ran_s`.

        The delay is at most `barrier_timeout`, so it never outlasts the other timer of the planning phase.
        """
        doublings = min(self.rounds_without_progress - 2, 16)
        if doublings < 0:
            return 0.0
        apart = min(BACKOFF_FIRST_S * 2**doublings, BACKOFF_LIMIT_S, settings.barrier_timeout)
        return max(apart - ran_s, 0.0)

    def spend_more(self, culprits: int, settings: Settings) -> str:
        """Count failed ranks against `max_rank_faults`. Return why the job must end, or an empty string."""
        self.rank_faults += culprits
        limit = settings.max_rank_faults
        if limit is not None and self.rank_faults > limit:
            return f"{counted(self.rank_faults, 'rank fault')}, more than the limit of {limit} (max_rank_faults)"
        return ""

    def loops(self) -> bool:
        """Whether the same failure has recurred too often without progress."""
        wrong = not self.sound and self._last is not None and _is_program_error(self._last)
        limit = SAME_FAILURE_LIMIT if wrong or self.furthest_step >= 0 else SAME_FAILURE_LIMIT_WITHOUT_STEPS
        return self.same_failures >= limit

    def forgive(self) -> None:
        """Reset the failure counters, because the next round resumes from another checkpoint."""
        self.same_failures = self.restarts = self.rounds_without_progress = 0
        self._causes.clear()

    def left_out(self) -> None:
        """Reset the failure counters because a suspect slot was excluded; see REPLACED_SUSPECTS_LIMIT."""
        self._suspects += 1
        if self._suspects <= REPLACED_SUSPECTS_LIMIT:
            self.forgive()
        self.same_failures = 0


def _in_ranks(ranks: list[int | None]) -> str:
    known = {rank for rank in ranks if rank is not None}
    return f" ({wording.ranks(known)})" if known else ""


def _is_like(cause: Fault, last: Fault) -> bool:
    if is_bare_death(cause) or is_bare_death(last):
        return cause.kind in _DEATHS and last.kind in _DEATHS  # one signal or exit code is not known
    return cause.signature == last.signature


def _is_program_error(cause: Fault) -> bool:
    return cause.kind is FaultKind.EXCEPTION and cause.error in _PROGRAM_ERRORS and not cause.peer_error


def cannot_restore(cause: Fault) -> bool:
    """Whether the fault shows that this trainer cannot restore any of the existing checkpoints."""
    return cause.kind is FaultKind.EXCEPTION and cause.error in NO_RESTORE


def is_deterministic_error(cause: Fault) -> bool:
    """Whether the fault is a bug that a retry cannot fix. Valid only for a job that has never worked."""
    if cause.kind is FaultKind.EXCEPTION:
        return cause.error in _DETERMINISTIC_ERRORS
    return cause.kind is FaultKind.EXIT and not cause.entered and cause.code != 0
