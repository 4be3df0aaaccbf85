"""The restart budgets, and the detection of crash loops.

The counters are part of the core's state, so replaying the journal restores them: neither a failover nor a new node
resets a budget.

- `max_iterations` counts rounds, including the first, but none that only a preventive move or a first vote has caused.
- `max_rank_faults` counts ranks that failed independently, never their victims.
- `num_in_job_restarts` counts restarts after any fault, and only progress resets it. The first loss of a given node or
  agent is not counted, because the training did not cause it; the second loss is.
- A round that perdure itself ends with `SetupRepeated` is not counted, unless that goes on without progress.

Progress is a new highest step, or a periodic checkpoint of a new highest step. Within a resilient function, only an
operator lowers them. So reaching or saving a step again is no progress, and every failing job ends. A trainer that does
not use perdure's checkpoints may report no steps, or count them from 0 in every epoch. For such a trainer, a round of
LONG_ROUND_S is progress too, unless it fails at a step at which an earlier one failed.

`retries.py` decides whether the job is requeued when the restarts are used up.
"""

from collections import deque
from dataclasses import dataclass
from math import inf

from ....protocol.faults import ExpiredTimeout, Fault, FaultKind
from ....protocol.host.text import counted
from ....protocol.settings import Settings
from . import wording
from .blame import FaultReport, is_bare_death
from .infrastructure import InfrastructureStreak
from .recovery import RecoveryHistory
from .round import RoundState
from .script_errors import is_bug, is_likely_bug
from .suspect_nodes import NodeStreak

SAME_FAILURE_LIMIT = 3
"""Consecutive rounds that end with the same fault signature, without progress, before more than a retry is tried."""

SAME_FAILURE_LIMIT_WITHOUT_STEPS = 10
"""Replaces SAME_FAILURE_LIMIT if the trainer never calls `ping`, because its progress is then unknown. It does not
apply to a programming error in a job that has never worked.
"""

FIRST_STEPS_S = 60.0
"""A training function that ran for this long is assumed to work, even if it never calls `ping`."""

LONG_ROUND_S = 600.0
"""A round that ran for this long counts as progress if the job has no better measure of it."""

BACKOFF_FIRST_S = 0.25
BACKOFF_LIMIT_S = 10.0
"""The interval between the starts of rounds without progress. The first retry is immediate and the second waits for
BACKOFF_FIRST_S. The interval then quadruples up to the limit.
"""

FREE_SETUPS = 3
"""How many rounds since the last progress may end with `SetupRepeated` before they count as failures."""

_CAUSES_LIMIT = 16
_CAUSES_LOGGED = 4
"""How many distinct causes of rounds without progress are stored, and how many are logged."""

_LOST = frozenset({FaultKind.NODE_LOST, FaultKind.AGENT_LOST})

_DEATHS = frozenset({FaultKind.SIGNAL, FaultKind.OOM, FaultKind.EXIT})


@dataclass(slots=True)
class Streak:
    """Consecutive rounds that ended with the same failure. Only the first of them may have reached a new step."""

    first_round: int = 0
    last: Fault | None = None
    count: int = 0
    same_slot: bool = True
    same_step: bool = True
    all_reused: bool = True
    """Whether no process has had this failure in its first round."""
    step: int = -1
    """The last step that the rank had finished or restored at the latest failure."""
    restored: int | None = None
    """The step that the rank had restored before the latest failure."""
    after_restore: int = 0
    """How many of the latest failures followed a restore of that step."""
    lasted_s: float = 0.0
    """The run times and backoffs since the first failure. Unlike a point in time, this sum survives a failover."""

    def is_continued_by(self, cause: Fault) -> bool:
        return self.last is not None and _is_like(cause, self.last)

    def add(self, cause: Fault, step: int, restored: int | None, ran_s: float) -> None:
        """Extend the streak by a round that ran for `ran_s` and failed after `step`."""
        if self.last is not None:
            self.same_slot = self.same_slot and cause.slot == self.last.slot
            self.same_step = self.same_step and step == self.step
            self.lasted_s += ran_s
        self.all_reused = self.all_reused and cause.reused
        if restored is None:
            self.after_restore = 0
        elif restored == self.restored:
            self.after_restore += 1
        else:
            self.after_restore = 1
        self.last = cause
        self.step = step
        self.restored = restored
        self.count += 1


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
        self.counts_from = 0
        """The first round whose steps count: that of the current resilient function, or the one after a rollback."""
        self.rolled_back_to: int | None = None
        """The step of the latest rollback of an operator in the current resilient function."""
        self.saves = 0
        """The number of complete checkpoints that had a higher step than all before them."""
        self.streak = Streak()
        self.node_streak = NodeStreak()
        self.infrastructure = InfrastructureStreak()
        self.restarts = 0
        """Restarts after a fault since the last progress, including the upcoming one."""
        self.rounds_without_progress = 0
        self._causes: dict[str, list[int | None]] = {}
        """For each cause of a round without progress, the rank that failed each time, if it is known."""
        self._timeouts: dict[str, ExpiredTimeout] = {}
        """The timeouts that those causes report."""
        self._lost: set[str] = set()
        """Agents that were lost since the last progress."""
        self._failed_steps: deque[int] = deque(maxlen=_CAUSES_LIMIT)
        """The steps of the latest failures since the last new highest step."""
        self._signatures: deque[str] = deque(maxlen=_CAUSES_LIMIT)
        """The signatures of the latest failures since the last progress."""
        self._repeated_setups = 0
        self._skips_backoff = False
        self._inherited = (0, -1)
        """The function and step that earlier attempts have reached."""
        self._furthest_at_last_failure = -1
        self._saves_at_last_failure = 0
        self._furthest_save = -1

    @property
    def reached(self) -> int:
        """The highest step of the current resilient function that is known from a ping or a checkpoint."""
        return max(self._furthest_save, self.furthest_step)

    def inherit(self, rank_faults: int, restarts: int, reached: tuple[int, int]) -> None:
        """Continue the counts of earlier attempts, which had `reached` this resilient function and step."""
        self.rank_faults = rank_faults
        self.restarts = restarts
        self._inherited = reached

    def roll_back(self) -> None:
        """Forget the inherited restarts and highest step, because the user has chosen to go back to an earlier step."""
        self.restarts = 0
        self._inherited = (0, -1)

    def go_back(self, step: int, next_round: int) -> None:
        """Count progress from `step` again, because an operator has rolled the running job back."""
        self._count_from(step, next_round)
        self.rolled_back_to = step
        self._progressed()
        self.roll_back()

    def _count_from(self, step: int, next_round: int) -> None:
        """Make `step` the highest one, and forget the steps and failures of the rounds before `next_round`."""
        self.counts_from = next_round
        self.furthest_step = step
        self._furthest_save = step
        self._furthest_at_last_failure = step
        self._saves_at_last_failure = self.saves
        self.streak = Streak()
        self.node_streak = NodeStreak()
        self.infrastructure = InfrastructureStreak()
        self._failed_steps.clear()

    def _is_new(self, step: int) -> bool:
        """Whether `step` of the current function is beyond what earlier attempts have reached."""
        return (len(self.first_rounds) - 1, step) > self._inherited

    @property
    def first_round(self) -> int:
        """The first round of the current resilient function. Steps of earlier rounds belong to another function."""
        return self.first_rounds[-1]

    def saved(self, step: int) -> None:
        """Record a complete checkpoint."""
        if step > self._furthest_save:
            self._furthest_save = step
            self.saves += 1
            self.sound = True

    def function_completed(self, next_round: int) -> None:
        """Reset the step and failure counters for the next resilient function."""
        self.first_rounds.append(next_round)
        self._count_from(-1, next_round)
        self.rolled_back_to = None
        # A requeued job completes the earlier functions again, which is no progress.
        if self._is_new(-1):
            self._progressed()

    @property
    def has_progressed(self) -> bool:
        """Whether a new highest step has been reached or saved since the last failure."""
        is_further = self.furthest_step > self._furthest_at_last_failure or self.saves > self._saves_at_last_failure
        return is_further and self._is_new(self.reached)

    @property
    def pending_restarts(self) -> int:
        """The restarts since the last progress that the core knows of."""
        return 0 if self.has_progressed else self.restarts

    def counts_time(self, round: RoundState, settings: Settings) -> bool:
        """Whether a long round is progress, because the job has no checkpoints of perdure that would show it."""
        if round.is_unmodified_script or (settings.save is None and settings.non_persistent_local_ckpt_dir is None):
            return True
        has_interval = settings.save_interval or settings.non_persistent_save_interval
        return not (has_interval or self._furthest_save >= 0 or round.resumes_from is not None)

    def excuses(self, cause: Fault) -> bool:
        """Return whether the restart is free, because the round has only found that its set-up needs other values."""
        if cause.error != "SetupRepeated" or self._repeated_setups >= FREE_SETUPS:
            return False
        self._repeated_setups += 1
        return True

    def spend(self, round: RoundState, settings: Settings, *, restored: int | None) -> float:
        """Count the restart after a failed round. Return the seconds of training that count as progress.

        restored: the step of the checkpoint that the rank with the root cause had read, if any.
        """
        report = round.faults.attribute().cause
        cause = report.fault
        step = cause.step
        # The rank has finished no step in this round, so it stood at the step of its checkpoint.
        if step < 0 and restored is not None:
            step = restored
        # The time for which the rank hung before that was detected is not training.
        worked_s = max(round.times.ran_s - cause.stale_s, 0.0)
        if worked_s >= FIRST_STEPS_S:
            self.sound = True
        self._skips_backoff = False

        has_new_step = self._take_progress()
        is_long = worked_s >= LONG_ROUND_S and self._may_have_trained(cause, step)
        time_counts = is_long and self.counts_time(round, settings)
        if step >= 0:
            self._failed_steps.append(step)
        if has_new_step or time_counts:
            self._progressed()
            self.infrastructure = InfrastructureStreak()

        # After a fallback, a job that saves and fails ever later is not looping, although no step is new.
        is_catching_up = round.checkpoints.saved_step >= 0 and 0 <= self.streak.step < step
        has_advanced = (has_new_step or is_long or is_catching_up) and not self.repeats_bug(cause)
        # This ends the streaks even if the round is not counted, because the next failure would not see its progress.
        if has_advanced:
            self.streak = Streak(round.index)
            self.node_streak = NodeStreak()
            self.infrastructure = InfrastructureStreak()

        if not self._excuse_first_loss(round, report):
            if not self.streak.is_continued_by(cause):
                self.streak = Streak(round.index)
            self.streak.add(cause, step, restored, round.times.ran_s)
            self.recovery.note_counted_failure(round.index)
            self._signatures.append(cause.signature)
            self.restarts += 1
            if not (has_new_step or time_counts):
                self._count_without_progress(report)
        return worked_s if time_counts else 0.0

    def repeats_bug(self, cause: Fault) -> bool:
        """Whether the previous round's error in the code has recurred at the same step, which no round has passed.

        A new checkpoint makes no difference then. A retry often saves one, as a precaution before the failing code.
        """
        is_same_step = 0 <= self.reached <= cause.step == self.streak.step
        return is_same_step and is_bug(cause, repeated=False) and self.streak.is_continued_by(cause)

    def _take_progress(self) -> bool:
        """Return `has_progressed`, and measure further progress from now."""
        has_progressed = self.has_progressed
        self._furthest_at_last_failure = self.furthest_step
        self._saves_at_last_failure = self.saves
        if has_progressed:
            self._failed_steps.clear()
        return has_progressed

    def _may_have_trained(self, cause: Fault, step: int) -> bool:
        """Whether a round has neither failed in its setup, nor at a step at which an earlier round failed."""
        # In a trainer that is known to report steps, a failure before the first is in the setup. That does not hold for
        # the loss of a node.
        is_setup = cause.step < 0 and self.furthest_step >= 0 and cause.kind not in _LOST
        return not is_setup and step not in self._failed_steps

    def _excuse_first_loss(self, round: RoundState, report: FaultReport) -> bool:
        """Record the loss of an agent, and return whether `report` is its first since the last progress."""
        if report.fault.kind not in _LOST:
            return False
        agent = ""
        if report.rank in round.assignments:
            agent = str(round.assignments[report.rank].agent.name)
        is_first = agent not in self._lost
        self._lost.add(agent)
        return is_first

    def restarts_at(self, step: int, worked_s: float) -> int:
        """Return the restarts that still count in a round that has reached `step` and trained for `worked_s`.

        `restarts` itself is reset only by the next failure. Pass 0 for `worked_s` unless `counts_time`.
        """
        is_further = step > self._furthest_at_last_failure and self._is_new(step)
        if is_further or worked_s >= LONG_ROUND_S:
            return 0
        return self.pending_restarts

    def restarts_left(self, settings: Settings) -> float:
        """Return how many restarts `num_in_job_restarts` still allows, including the upcoming one."""
        limit = settings.num_in_job_restarts
        if limit is None:
            return inf
        return limit - self.restarts + 1

    def has_recurred(self, cause: Fault) -> bool:
        """Whether more than one round since the last progress has ended with this failure."""
        return self._signatures.count(cause.signature) > 1

    def _progressed(self) -> None:
        self.restarts = self.rounds_without_progress = 0
        self._repeated_setups = 0
        self._causes.clear()
        self._timeouts.clear()
        self._signatures.clear()
        self._lost.clear()

    def _count_without_progress(self, report: FaultReport) -> None:
        self.rounds_without_progress += 1
        message = wording.without_varying_details(report.fault.message)
        if message not in self._causes and len(self._causes) >= _CAUSES_LIMIT:
            message = "others"
        elif report.fault.timeout is not None:
            self._timeouts[message] = report.fault.timeout
        self._causes.setdefault(message, []).append(None if report.fault.of_job else report.rank)

    def out_of_restarts(self, settings: Settings, highest_step: int) -> str:
        """Return an error message if `num_in_job_restarts` is exceeded, or an empty string."""
        limit = settings.num_in_job_restarts
        if limit is None or self.restarts <= limit:
            return ""
        beyond = "a step"
        if highest_step >= 0:
            beyond += f" beyond {highest_step}"
        seen = self._causes_by_frequency()
        parts = [f"{len(ranks)}x {text}{_in_ranks(ranks)}" for text, ranks in seen[:_CAUSES_LOGGED]]
        if len(seen) > _CAUSES_LOGGED:
            parts.append(f"{sum(len(ranks) for _, ranks in seen[_CAUSES_LOGGED:])}x other causes")
        restarts = counted(limit, "restart")
        return f"{restarts} without {beyond} or a new checkpoint (num_in_job_restarts={limit}): {', '.join(parts)}"

    def most_frequent_timeout(self) -> ExpiredTimeout | None:
        """Return the first timeout among the causes that `out_of_restarts` lists."""
        for message, _ in self._causes_by_frequency()[:_CAUSES_LOGGED]:
            if message in self._timeouts:
                return self._timeouts[message]
        return None

    def _causes_by_frequency(self) -> list[tuple[str, list[int | None]]]:
        return sorted(self._causes.items(), key=lambda item: -len(item[1]))

    def backoff_s(self, settings: Settings, ran_s: float) -> float:
        """Return the delay of the next round in seconds, given that the last one ran for `ran_s`.

        The delay is at most `barrier_timeout`, so it never outlasts the other timer of the planning phase.
        """
        # The cap keeps the power within the range of a float.
        exponent = min(self.rounds_without_progress - 2, 16)
        if exponent < 0 or self._skips_backoff:
            return 0.0
        apart = min(BACKOFF_FIRST_S * 4**exponent, BACKOFF_LIMIT_S, settings.barrier_timeout)
        return max(apart - ran_s, 0.0)

    def too_many_faults(self, settings: Settings) -> str:
        """Return an error message if `max_rank_faults` is exceeded, or an empty string."""
        limit = settings.max_rank_faults
        if limit is not None and self.rank_faults > limit:
            return f"{counted(self.rank_faults, 'rank fault')}, more than the limit of {limit} (max_rank_faults)"
        return ""

    def loops(self) -> bool:
        """Whether the same failure has recurred too often without progress."""
        is_bug = not self.sound and self.streak.last is not None and is_likely_bug(self.streak.last)
        if is_bug or self.furthest_step >= 0:
            return self.streak.count >= SAME_FAILURE_LIMIT
        return self.streak.count >= SAME_FAILURE_LIMIT_WITHOUT_STEPS

    def skip_backoff(self) -> None:
        """Start the next round at once, because it is more than a retry."""
        self._skips_backoff = True

    def refund(self) -> None:
        """Do not count the upcoming restart, which only passes over a checkpoint that the round could not use."""
        self.restarts = max(self.restarts - 1, 0)
        self.skip_backoff()


def _in_ranks(ranks: list[int | None]) -> str:
    known = {rank for rank in ranks if rank is not None}
    if not known:
        return ""
    return f" ({wording.ranks(known)})"


def _is_like(cause: Fault, last: Fault) -> bool:
    if is_bare_death(cause) or is_bare_death(last):
        return cause.kind in _DEATHS and last.kind in _DEATHS  # one signal or exit code is not known
    if cause.is_gpu_occupied and last.is_gpu_occupied and cause.slot != last.slot:
        return False  # each of the two GPUs has its own intruder, which says nothing about the program
    return cause.signature == last.signature and cause.peer_error == last.peer_error
