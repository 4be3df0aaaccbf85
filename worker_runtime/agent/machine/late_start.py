"""Slots of a script that creates its process group before its resilient function. Pure.

Such a process needs its final rank and all its peers from its first line on, so it cannot wait at the restart barrier.
The slot waits there in its place, *vacant*, with only a port for the next round's store. Once the slot has a rank, a
process is started with the round's variables. It runs the script's *prologue*, in which it skips the functions that the
job has completed, and then enters the round.

The controller sees an ordinary process that is slow to enter its round. `phases/planning.py` has its rules.
"""

from ....protocol.faults import ExpiredTimeout
from ....protocol.messages.agent_rank import Finish
from ....protocol.messages.controller_agent import Directive, ExitRecord, Phase, SlotPhase
from ...shared.torchrun_variables import round_variables
from .actions import Action, SendToRank, Spawn
from .reconcile import JobTerms, assignment_of, enter_message, skip_round
from .slot import LateStart, LocalSlot
from .unmodified import OVER


def reconcile_slot(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    """Return the actions that move a live slot with a `late_start` toward the desired state `directive`."""
    for kill in directive.kill:
        if kill.slot == local.slot and kill.generation == local.generation:
            return _retire(local, kill.why, logs=not kill.planned, timeout=kill.timeout)
    if directive.phase is Phase.END:
        return _retire(local, OVER, logs=False)
    if local.late_start is LateStart.VACANT:
        return _reconcile_vacant(local, directive, terms)
    if directive.phase is Phase.RUN and local.entering == directive.round:
        return []
    return vacate(local)


def _retire(local: LocalSlot, why: str, *, logs: bool, timeout: ExpiredTimeout | None = None) -> list[Action]:
    is_vacant = local.late_start is LateStart.VACANT
    local.late_start = None
    if is_vacant:
        return local.report_change(phase=SlotPhase.GONE, exit=ExitRecord(0, killed_by=why, timeout=timeout))
    return local.kill(why, hangs=False, logs=logs, timeout=timeout)


def _reconcile_vacant(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    if directive.phase is Phase.RELEASE:
        # The job ends once all processes have exited, so report both phases of a hot spare's regular exit.
        left = local.report_change(phase=SlotPhase.OUTSIDE)
        return left + local.report_change(phase=SlotPhase.GONE, exit=ExitRecord(0))
    actions: list[Action] = []
    if local.state.functions != directive.completed:
        actions += local.report_change(functions=directive.completed)
    if directive.phase is Phase.ABORT:
        return actions + skip_round(local, directive.round)
    assignment = assignment_of(local, directive)
    if directive.phase is not Phase.RUN or assignment is None or not local.is_at_barrier:
        return actions
    local.late_start = LateStart.PROLOGUE
    local.entering = directive.round
    local.functions_to_skip = directive.completed
    environ = round_variables(enter_message(local, assignment, directive, terms))
    return [*actions, Spawn(local.slot, local.generation, spare=True, environ=environ)]


def reach_function(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    """Let a process in its prologue skip the resilient function that it has called, or enter its round there."""
    if local.functions_to_skip:
        local.functions_to_skip -= 1
        return [SendToRank(local.slot, local.generation, Finish(0, "complete"))]
    assignment = assignment_of(local, directive)
    assert assignment is not None, "`reconcile_slot` ends the prologue of a round that is over"
    local.late_start = None
    return [SendToRank(local.slot, local.generation, enter_message(local, assignment, directive, terms))]


def is_stranded(local: LocalSlot, directive: Directive) -> bool:
    """Whether the process was started as a hot spare, and so can never join the script's process group."""
    if not directive.has_own_group or local.late_start is not None or local.is_unmodified or local.killing:
        return False
    if local.phase is SlotPhase.OUTSIDE:
        return local.state.round != directive.round
    return local.phase is SlotPhase.STARTING and assignment_of(local, directive) is None


def vacate(local: LocalSlot) -> list[Action]:
    """Kill a process that is not to blame for anything. The controller learns only of the slot's next generation."""
    if local.killing:
        return []
    local.late_start = LateStart.VACATING
    return local.kill("the script's processes start together", hangs=False, logs=False)


def is_needed_again(local: LocalSlot, directive: Directive) -> bool:
    """Whether a vacant slot was reported as gone at the end of a function, and the script has called another one."""
    was_released = local.late_start is LateStart.VACANT and local.phase is SlotPhase.GONE
    return was_released and directive.phase in (Phase.RUN, Phase.ABORT)
