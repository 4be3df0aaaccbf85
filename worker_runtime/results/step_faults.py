"""Which steps of this rank are to be wrong on purpose, and what the controller is told of that. Without torch."""

from collections.abc import Callable

import msgspec

from ...protocol.control.chaos import PlannedFault, Recurrence, StepStruck


class StepFaults:
    """Of the present round. The runtime thread may add one while the main thread looks."""

    def __init__(self, tell: Callable[[StepStruck], None] = lambda struck: None) -> None:
        self._tell = tell
        self._faults: list[PlannedFault] = []

    def begin(self, faults: tuple[PlannedFault, ...]) -> None:
        """A round begins."""
        self._faults = list(faults)

    def add(self, fault: PlannedFault) -> None:
        self._faults.append(fault)

    def of(self, step: int) -> list[PlannedFault]:
        """Those of `step`, which begins."""
        for fault in list(self._faults):
            if fault.step < step:
                self.miss(fault, f"step {fault.step} is past, as the rank is in step {step}: name a later one")
        return [fault for fault in self._faults if fault.step == step]

    def strike(self, fault: PlannedFault, device: str) -> None:
        """To be called before anything is changed: if this process dies of it, it is known all the same."""
        self._faults.remove(fault)
        if fault.verdict is not Recurrence.TRANSIENT:
            self._faults.append(msgspec.structs.replace(fault, device=fault.device or device))
        if not fault.device:
            self._tell(StepStruck(fault.number, device))

    def miss(self, fault: PlannedFault, why: str) -> None:
        """It cannot strike."""
        self._faults.remove(fault)
        if not fault.device:
            self._tell(StepStruck(fault.number, missed=why))

    def miss_all(self, why: str) -> None:
        for fault in list(self._faults):
            self.miss(fault, why)
