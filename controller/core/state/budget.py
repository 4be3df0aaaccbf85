"""How often a job may fail: durable counts over every restart path, and the loop breaker.

The counts live in the core's state, so replaying the journal restores them: a new controller, or a new node, never
resets a budget. `max_iterations` counts rounds, the first included. `max_rank_faults` counts ranks that failed by
themselves, never their victims.

`num_in_job_restarts` counts rounds that follow a fault, whatever it was, and begins anew when a round got somewhere: it
reached a step that none before it had reached, a further save than all before it was completed, or it worked for
LONG_ROUND_S. The job may count its steps anew in every epoch, or save by itself, so nobody can say that hours of work
were in vain. The first loss of a node or agent is not the training's doing and is not counted; the second loss of the
same one is. What may follow when the restarts are used up is in `retries.py`.
"""

from ....protocol.faults import NO_RESTORE, Fault, FaultKind
from ....protocol.host.text import counted
from ....protocol.settings import Settings
from . import wording
from .blame import Finding, is_bare_death
from .recovery import RecoveryHistory

SAME_FAILURE_LIMIT = 3
"""Rounds in a row that may end with the same signature without a new furthest step."""

SAME_FAILURE_LIMIT_WITHOUT_STEPS = 10
"""The same, for functions that never call `ping`: without steps, nobody can tell whether they move on. It does not hold
for an error of the program where nothing has ever worked."""

FIRST_STEPS_S = 60.0
"""A function that ran for longer has done some work, even if it never says so by `ping`."""

LONG_ROUND_S = 600.0
"""A round that worked for so long before it failed is no part of a loop, whatever its steps say."""

BACKOFF_FIRST_S, BACKOFF_LIMIT_S = 0.25, 10.0
"""How far apart rounds begin that follow each other without progress: the first retry comes at once, the second after
BACKOFF_FIRST_S, then twice as much each time."""

REPLACED_SUSPECTS_LIMIT = 3
"""So often a slot may be left out, and the count begin anew, before it must be the program's fault."""

FALLBACKS_LIMIT = 3
"""So often the saves after an older step than the newest count as new ones, until there is a further step."""

_CAUSES_LIMIT = 16
_CAUSES_TOLD = 4
"""Different causes that are kept, and told, of rounds without progress."""

_LOST = frozenset({FaultKind.NODE_LOST, FaultKind.AGENT_LOST})

_DETERMINISTIC_ERRORS = frozenset(
    {
        "ImportError", "ModuleNotFoundError", "SyntaxError", "IndentationError", "NameError", "TypeError",
        "AttributeError", "ArgumentError", "ConfigurationError", "UnknownSection",
    }
)  # fmt: skip
"""What a wrong program raises, every time, before it has done any work."""

_PROGRAM_ERRORS = frozenset(
    {
        "RuntimeError", "ValueError", "KeyError", "IndexError", "AssertionError", "ZeroDivisionError",
        "NotImplementedError", "UnboundLocalError",
    }
)  # fmt: skip
"""What a wrong program raises, too, and now and then one that is right. What files, networks and devices do has types
of its own: OSError, and torch's DistNetworkError, DistBackendError, AcceleratorError and OutOfMemoryError."""

_DEATHS = frozenset({FaultKind.SIGNAL, FaultKind.OOM, FaultKind.EXIT})


class Budget:
    """Counts of one job."""

    def __init__(self) -> None:
        self.rank_faults = 0
        self.recovery = RecoveryHistory()
        self.furthest_step = -1
        """Of the present resilient function."""
        self.sound = False
        """Some function of the job has reached a step, completed a save or run for long: so it can work."""
        self.first_rounds = [0]
        """Of each resilient function so far, the present one last."""
        self.saves = 0
        """Completed saves, each further than those before it."""
        self.same_failures = 0
        self._last: Fault | None = None
        self.same_slot = True
        """Whether all of these equal failures were of one slot."""
        self.restarts = 0
        """Rounds that follow a fault since there was progress, the coming one included."""
        self.rounds_without_progress = 0
        self._causes: dict[str, list[int]] = {}
        """What ended them, and the rank of which it was said each time."""
        self._lost: set[str] = set()
        """Agents that were lost since there was progress."""
        self._suspects = 0
        self._furthest_at_last_failure = -1
        self._saves_at_last_failure = 0
        self._furthest_save = -1
        self._fallbacks = 0
        self._reached = -1

    @property
    def reached(self) -> int:
        """The furthest step of the present function of which anything is known, by a ping or by a save."""
        return max(self._reached, self.furthest_step)

    def resumes_from(self, step: int) -> None:
        """A round begins. If it resumes from an older step than the last save, it may make the same saves again.

        So it may FALLBACKS_LIMIT times: where saves are lost in every round, to make them again is no progress.
        """
        if step < self._furthest_save and self._fallbacks < FALLBACKS_LIMIT:
            self._fallbacks += 1
            self._furthest_save = step

    @property
    def first_round(self) -> int:
        """Of the present resilient function: what is said of older rounds is said of another function's steps."""
        return self.first_rounds[-1]

    def saved(self, step: int) -> None:
        """A save is complete."""
        if step > self._furthest_save:
            self._furthest_save = step
            self._reached = max(self._reached, step)
            self.saves += 1
            self.sound = True

    def function_completed(self, next_round: int) -> None:
        """Another resilient function counts its own steps; what went wrong in the last one is over."""
        self.first_rounds.append(next_round)
        self.furthest_step = self._furthest_at_last_failure = self._furthest_save = self._reached = -1
        self.same_failures = 0
        self._last = None
        self._progressed()

    def spend(self, finding: Finding, culprits: int, settings: Settings, *, agent: str, worked_s: float) -> str:
        """Count the end of a round. Returns why the job must stop, empty if it may go on.

        finding: the cause.
        culprits: ranks that failed by themselves.
        agent: whose rank the cause was.
        worked_s: how long the ranks worked, in seconds.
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
            self._count_same(cause, anew=further or (long and not self._is_at_the_last_step(cause)))
            self.restarts += 1
            if not (further or saved or long):
                self._count_without_progress(finding)
        return self.spend_more(culprits, settings)

    def _progressed(self) -> None:
        self.restarts = self.rounds_without_progress = 0
        self._causes.clear()
        self._lost.clear()
        self._suspects = 0

    def _count_same(self, cause: Fault, *, anew: bool) -> None:
        if anew or self._last is None or not _is_like(cause, self._last):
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
        self._causes.setdefault(message, []).append(finding.rank)

    def _is_at_the_last_step(self, cause: Fault) -> bool:
        """A program that fails after hours of work fails for the same reason if it fails at the same step."""
        return self._last is not None and cause.step == self._last.step >= 0

    def out_of_restarts(self, settings: Settings) -> str:
        """Why no further round may follow so many without progress; empty if one may."""
        limit = settings.num_in_job_restarts
        if limit is None or self.restarts <= limit:
            return ""
        beyond = "a step" if self.furthest_step < 0 else f"a step beyond {self.furthest_step}"
        seen = sorted(self._causes.items(), key=lambda item: -len(item[1]))
        said = [f"{len(ranks)}x {text} ({wording.ranks(set(ranks))})" for text, ranks in seen[:_CAUSES_TOLD]]
        if len(seen) > _CAUSES_TOLD:
            said.append(f"{sum(len(ranks) for _, ranks in seen[_CAUSES_TOLD:])}x other causes")
        restarts = counted(limit, "restart")
        return f"{restarts} without {beyond} or a new checkpoint (num_in_job_restarts={limit}): {', '.join(said)}"

    def backoff_s(self, settings: Settings, ran_s: float) -> float:
        """How long the next round waits, if the last one ran for `ran_s`.

        It can end well before `barrier_timeout`: the timers of one phase fire together at the latest.
        """
        doublings = min(self.rounds_without_progress - 2, 16)
        if doublings < 0:
            return 0.0
        apart = min(BACKOFF_FIRST_S * 2**doublings, BACKOFF_LIMIT_S, settings.barrier_timeout)
        return max(apart - ran_s, 0.0)

    def spend_more(self, culprits: int, settings: Settings) -> str:
        """Count ranks that failed after their round was counted. Returns as `spend`."""
        self.rank_faults += culprits
        limit = settings.max_rank_faults
        if limit is not None and self.rank_faults > limit:
            return f"{counted(self.rank_faults, 'rank fault')}, more than the limit of {limit} (max_rank_faults)"
        return ""

    def loops(self) -> bool:
        """Whether the same failure has come too often without progress."""
        wrong = not self.sound and self._last is not None and _is_of_the_program(self._last)
        limit = SAME_FAILURE_LIMIT if wrong or self.furthest_step >= 0 else SAME_FAILURE_LIMIT_WITHOUT_STEPS
        return self.same_failures >= limit

    def forgive(self) -> None:
        """Start counting failures anew: the next round resumes from another checkpoint."""
        self.same_failures = self.restarts = self.rounds_without_progress = 0
        self._causes.clear()

    def left_out(self) -> None:
        """Start counting failures anew: a suspect was left out. Each further one is less likely to be the reason."""
        self._suspects += 1
        if self._suspects <= REPLACED_SUSPECTS_LIMIT:
            self.forgive()
        self.same_failures = 0


def _is_like(cause: Fault, last: Fault) -> bool:
    if is_bare_death(cause) or is_bare_death(last):
        return cause.kind in _DEATHS and last.kind in _DEATHS  # how one of them died was not known in time
    return cause.signature == last.signature


def _is_of_the_program(cause: Fault) -> bool:
    return cause.kind is FaultKind.EXCEPTION and cause.error in _PROGRAM_ERRORS and not cause.peer_error


def cannot_restore(cause: Fault) -> bool:
    """Whether the trainer can restore none of the checkpoints, as long as both are what they are."""
    return cause.kind is FaultKind.EXCEPTION and cause.error in NO_RESTORE


def is_hopeless(cause: Fault) -> bool:
    """Whether a retry cannot help a program of which nothing has ever worked: it is wrong itself."""
    if cause.kind is FaultKind.EXCEPTION:
        return cause.error in _DETERMINISTIC_ERRORS
    return cause.kind is FaultKind.EXIT and not cause.entered and cause.code != 0
