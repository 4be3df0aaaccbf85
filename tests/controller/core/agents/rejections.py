"""A job whose ranks reject the results of a step."""

import msgspec

from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.reports.checked_step import CheckedStep, Rejection
from perdure.protocol.settings import Settings

from ..harness import RANK, CoreHarness

NAN = Rejection("loss", "nan", "nan", "nan")
TWO = msgspec.structs.replace(RANK, active_world_size=2)
STEP = 5


def job(
    layout: tuple[int, ...] = (1, 1, 1), settings: Settings = TWO, past: AttemptCarryover | None = None
) -> CoreHarness:
    return CoreHarness(layout, settings, past=past).form()


def check(core: CoreHarness, slot: str, *rejected: Rejection, device: str = "", step: int = STEP) -> None:
    core.report(slot, checked=CheckedStep(core.index, step, device or f"gpu of {slot}", rejected))


def reject(core: CoreHarness, slot: str, *rejected: Rejection, device: str = "", step: int = STEP) -> None:
    """A rank rejects results twice, and its round ends."""
    check(core, slot, *(rejected or (NAN,)), device=device, step=step)
    core.fault(slot, error="ResultRejected", step=step)
    for other in core.assigned:
        if other != slot and core.states[other].fault is None:
            core.fault(other, error="PeerResultRejected", peer_error=True, step=step)
    core.settle()


def diagnoses(core: CoreHarness) -> list[str]:
    return [case.diagnosis.value for case in core.state.diagnoses.cases.values()]
