"""Drives a job through a planned restart."""

import msgspec

from perdure.controller.core.state.commands import Answer
from perdure.controller.core.state.events import OperatorAsked
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.settings import Settings

from ..harness import RANK, CoreHarness
from ..harness_with_saves import SavingHarness

SAVING = msgspec.structs.replace(RANK, save="/save", respawn=True)


def ask(core: CoreHarness, action: Action, target: str = "", name: str = "") -> str:
    """Send an operator request. Return the refusal, or an empty string."""
    name = name or f"{len(core.journal)}"
    core.do(OperatorAsked(OperatorRequest(name, action, "ada", target, 143)))
    return [said for said in core.commands if isinstance(said, Answer) and said.name == name][-1].refusal


def running(active: int | None = 2, settings: Settings = SAVING, layout: tuple[int, ...] = (1, 1, 1)) -> SavingHarness:
    return SavingHarness(layout, msgspec.structs.replace(settings, active_world_size=active)).open()


def leave(core: SavingHarness, step: int) -> None:
    """Let all ranks report their step, save and commit it, and return."""
    for slot in core.assigned:
        core.passed(slot, step - 1)
    core.published(step)
    core.returns(*core.assigned, left=True)


def come_back(core: CoreHarness) -> None:
    core.reach_barrier(*[slot for slot, state in core.states.items() if state.phase is SlotPhase.RETURNED])
    if core.phase is JobPhase.RUNNING:
        core.enter(*core.assigned)
