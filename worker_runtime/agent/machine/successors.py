"""Decides which slots have a *successor*: a process that is forked during a rescue, and held until it is needed. Pure.

A successor only makes the slot's next `Spawn` faster. That action comes at the same time with or without one, and the
controller does not know of it. See `processes/successors.py` for what a held process does.
"""

from ....protocol.messages.controller_agent import Directive, Phase, Stage
from ....protocol.names import Slot
from ....protocol.reports.reuse import Reuse
from ....protocol.settings import Settings
from .actions import Action, DiscardSuccessor, ForkSuccessor
from .slot import LateStart, LocalSlot


class SuccessorOrders:
    """Orders at most one successor for each slot and restart, and withdraws the order when the restart is over."""

    def __init__(self) -> None:
        self._ordered: set[Slot] = set()

    def reconcile(self, local: LocalSlot, directive: Directive, settings: Settings) -> list[Action]:
        if local.slot in self._ordered:
            if not _may_use_successor(local, directive):
                self._ordered.remove(local.slot)
                return [DiscardSuccessor(local.slot)]
        elif _expects_new_process(local, directive, settings):
            self._ordered.add(local.slot)
            return [ForkSuccessor(local.slot)]
        return []


def _expects_new_process(local: LocalSlot, directive: Directive, settings: Settings) -> bool:
    """Whether the slot will probably get a new process, but has to wait for its old one or for the next round."""
    if directive.phase is not Phase.ABORT or directive.drained or local.is_unmodified:
        return False
    if local.late_start is LateStart.VACANT:
        return True
    if not local.is_in_round and local.stage is not Stage.DYING:
        return False
    return local.state.reuse is Reuse.SINGLE_USE or settings.restart_mode == "process"


def _may_use_successor(local: LocalSlot, directive: Directive) -> bool:
    if directive.drained:
        return False
    if directive.phase is Phase.RUN:
        is_starting = local.stage is Stage.STARTING or local.late_start is LateStart.PROLOGUE
        return is_starting and not local.state.pid
    return directive.phase in (Phase.ABORT, Phase.HOLD)
