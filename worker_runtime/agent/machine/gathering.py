"""Batches the reports of an agent's ranks. Pure.

An agent's ranks leave a round and enter the next one at almost the same time, and the controller cannot proceed until
the last one has reported. In a large job their reports are therefore batched, so that the controller reads one message
per agent instead of one per rank. A report that may change a decision is never delayed, and flushes the batch.
"""

from collections.abc import Iterable

from ....protocol.messages.agent_rank import Entered, Raised, Ready
from ....protocol.messages.controller_agent import Directive, Phase, Report, SlotPhase
from ....protocol.reports.resume_check import ResumeCheck
from .actions import Action
from .slot import LocalSlot

GATHER_FROM = 64
"""The smallest world size for which reports are batched. Smaller jobs do not load the controller."""
GATHER_S = 0.1
"""The longest delay of a report, so that one late rank does not make the others look late."""


def may_wait(message: object, local: LocalSlot, slots: Iterable[LocalSlot], directive: Directive) -> bool:
    """Whether a rank's `message` can be batched: it only confirms `directive`, and another local rank has yet to."""
    fault = local.state.fault
    # A fault of the rank's own may be the root cause, so the controller needs it at once.
    if directive.world_size < GATHER_FROM or (fault is not None and not fault.peer_error):
        return False
    # A process that is dead or being killed is not worth waiting for.
    living = (slot for slot in slots if slot.alive and not slot.killing)
    if directive.phase is Phase.RUN and isinstance(message, Entered):
        return any(slot.entering == directive.round for slot in living)
    if directive.phase is Phase.RUN and isinstance(message, ResumeCheck) and not message.comparison.differs:
        checks = (slot.state.resume_check for slot in living if slot.phase is SlotPhase.RUNNING)
        return any(check is None or (check.count < message.count and not check.is_final) for check in checks)
    if directive.phase is Phase.ABORT and isinstance(message, Raised | Ready):
        return any(slot.phase is SlotPhase.RUNNING and slot.state.round == directive.round for slot in living)
    return False


class Outbox:
    """Collects the agent's actions for one event, and holds batched reports for the controller between events."""

    def __init__(self) -> None:
        self._actions: list[Action] = []
        self.deadline: float | None = None
        """When the batched reports have to be sent."""

    @property
    def is_empty(self) -> bool:
        return not self._actions

    def add(self, *actions: Action) -> None:
        self._actions += actions

    def report(self, local: LocalSlot) -> None:
        self._actions.append(Report((local.state,)))

    def flush_except_reports(self, now: float) -> list[Action]:
        """Return the collected actions, but keep the reports to the controller for the next `flush`."""
        # The first report of a batch sets the deadline, so that later ones cannot keep postponing it.
        if self.deadline is None:
            self.deadline = now + GATHER_S
        actions = self._actions
        self._actions = [action for action in actions if isinstance(action, Report)]
        return [action for action in actions if not isinstance(action, Report)]

    def flush(self) -> list[Action]:
        """Return the collected actions, with all reports to the controller merged into one."""
        actions = self._actions
        self._actions = []
        self.deadline = None
        reports = [action for action in actions if isinstance(action, Report)]
        if len(reports) <= 1:
            return actions
        merged = Report(tuple(state for report in reports for state in report.slots))
        return [action for action in actions if not isinstance(action, Report)] + [merged]
