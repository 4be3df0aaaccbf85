"""What is known of a chaos plan: which faults are still to come, and which one the job is busy with.

A fault is taken off the plan by the event that makes it due. That event is in the journal before anybody is told to
strike, so no controller that replays the journal strikes again; a controller that dies in between leaves the fault out.
"""

from dataclasses import dataclass, field

from ....protocol.control.chaos import OF_STEPS, PlannedFault


@dataclass(slots=True)
class Struck:
    """The last fault that struck."""

    fault: PlannedFault
    round: int
    """In which it struck."""
    until_s: float
    """The next one waits until another round runs, or until the ranks have run for so long: see `Chaos.ran_s`."""


@dataclass(slots=True)
class Chaos:
    """The plan of a job; empty if it has none."""

    plan: str = ""
    """The name of the last one that was accepted."""
    waiting: list[PlannedFault] = field(default_factory=list[PlannedFault])
    lasting: list[PlannedFault] = field(default_factory=list[PlannedFault])
    """Faults of steps that have struck, and strike again whenever the present function comes to these steps."""
    last: Struck | None = None
    """None once the job has got over it."""
    ran_s: float = 0.0
    """For how long all ranks have run since the plan was accepted."""
    runs_since: float | None = None
    """Since when they run, on the present controller's clock; None while they do not."""
    has_simulated: bool = False
    """The fault of the knob `simulate_fault` has struck, in this attempt or in one before it."""
    watched_step: int = -1
    """The next step for which a fault waits: agents tell as soon as a rank has reached it."""

    @property
    def is_over(self) -> bool:
        return not self.waiting and self.last is None

    def of_steps(self) -> tuple[PlannedFault, ...]:
        """What the ranks of a new round are to know."""
        return (*(fault for fault in self.waiting if fault.kind in OF_STEPS), *self.lasting)

    def pass_time(self, now: float, *, runs: bool) -> None:
        """Count the time since the last call. runs: whether all ranks are in the round now"""
        if self.runs_since is not None:
            self.ran_s += max(now - self.runs_since, 0.0)
        self.runs_since = now if runs else None
