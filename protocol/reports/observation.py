"""What the ranks and agents of an unmodified script report about its training, its stalls and its restarts."""

import msgspec

from ..names import AgentName, Slot
from .position import Position

OBSERVED = "PERDURE_OBSERVED"
"""The variable that makes a process observe its script. It holds the earlier rounds' `TrainingSpan`s as JSON."""


class TrainingSpan(msgspec.Struct, frozen=True, tag="training_span"):
    """When the script trained in `round`, and so when it may have written checkpoints. Times are Unix times.

    began_at: The end of the first step, or the start of the process if it had no step.
    stepped_at: The end of the last step.
    ended_at: The end of the process.
    first_step, last_step: Both 0 if there was no step.
    """

    round: int
    began_at: float
    stepped_at: float
    ended_at: float
    first_step: int = 0
    last_step: int = 0

    @property
    def has_steps(self) -> bool:
        return self.last_step > 0

    def step_at(self, at: float) -> int:
        """Estimate the last step that had ended at the time `at`, as if all steps took equally long."""
        if at >= self.stepped_at:
            return self.last_step
        share = max(at - self.began_at, 0.0) / max(self.stepped_at - self.began_at, 1e-6)
        return self.first_step + int(share * (self.last_step - self.first_step))


class ResumeEvidence(msgspec.Struct, frozen=True, tag="resume_evidence"):
    """A rank of `round` has resumed from a checkpoint, or has not and waits to overwrite the file `overwrites`."""

    round: int
    overwrites: str = ""


class StallReport(msgspec.Struct, frozen=True, tag="stall"):
    """How long an agent's ranks in `round` have made no progress. Sent when a field other than the times changes.

    level: 0 while any rank makes progress. It is 1 once all have been idle for unusually long, and then rises slowly.
    idle_s: The time since any of the ranks finished a step, a batch or a collective.
    step: The highest step of the ranks, or -1.
    is_timed_out: `idle_s` has reached a `soft_timeout` that the user has set.
    stopped: The ranks that a signal has kept stopped for half of `soft_timeout`.
    overdue: Those of them that have been stopped for all of it.
    """

    agent: AgentName
    round: int
    level: int = 0
    is_timed_out: bool = False
    stopped: tuple[Slot, ...] = ()
    overdue: tuple[Slot, ...] = ()
    idle_s: float = 0.0
    step: int = -1

    @property
    def state(self) -> tuple[object, ...]:
        return self.round, self.level, self.is_timed_out, self.stopped, self.overdue


class StallPositions(msgspec.Struct, frozen=True, tag="stall_positions"):
    """An agent's reply to `Directive.inquiry`: where its ranks are, without their stacks."""

    agent: AgentName
    round: int
    inquiry: int
    positions: dict[Slot, Position]


Observation = TrainingSpan | ResumeEvidence | StallReport | StallPositions
