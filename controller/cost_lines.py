"""Decides when the log states the cost of a fault. No I/O.

The cost comes from the job's model (`model/timeline.py`), as in all views. It is known once the training is back at
the fault's step. The history keeps the line, so that later views show the same figure.
"""

from collections.abc import Iterator

from ..protocol.log_events.faults import CostEvent
from .core.state.commands import Log
from .history.attempt import AttemptHistory
from .history.records import ProgressSample
from .model.types import Incident, JobModel
from .views.words import incident_cost


class CostLines:
    """Remembers at which step the next cost is known, because building the model is too slow for every step."""

    def __init__(self, round: int) -> None:
        """`round` is the job's current one. A controller that takes over may inherit faults from the earlier ones."""
        self._failed_round = round - 1
        self._due_step: int | None = 0 if round > 0 else None

    def note_fault(self, round: int, step: int) -> None:
        """Note a fault in `round`, whose latest known step is `step`."""
        if round > self._failed_round:  # a round's failure is recorded again with later evidence
            self._failed_round = round
            self._due_step = step if self._due_step is None else min(step, self._due_step)

    def is_due(self, sample: ProgressSample) -> bool:
        """Whether the training may have caught up with a fault."""
        return self._due_step is not None and sample.round > self._failed_round and sample.step >= self._due_step

    def await_next(self, model: JobModel | None, sample: ProgressSample) -> None:
        """Wait for the faults that are open in `model`, which includes `sample`. None: the history is unreadable."""
        if sample.round <= self._failed_round:  # the model may lack the latest fault
            return
        incidents = () if model is None else _of_this_attempt(model)
        steps = (each.step or 0 for each in incidents if each.is_open and not each.is_rolled_back)
        self._due_step = min((step for step in steps if step > sample.step), default=None)


def new_cost_lines(attempt: AttemptHistory, model: JobModel) -> Iterator[Log]:
    """Yield a line for each fault of `attempt` whose cost is final, and is not in the history yet."""
    for incident in _of_this_attempt(model):
        if incident.round is None or incident.cost_s is None or incident.is_open:
            continue
        round = attempt.round(incident.round)
        if round is None or round.logged(CostEvent.event_name()):
            continue
        when = f"in round {incident.round}" if incident.step is None else f"after step {incident.step}"
        text = f"the fault {when} cost {incident_cost(incident)}"
        yield Log.of(CostEvent(text, seconds=incident.cost_s, lost_steps=incident.lost_steps), incident.round)


def _of_this_attempt(model: JobModel) -> Iterator[Incident]:
    return (incident for incident in model.incidents if incident.attempt == model.attempt)
