"""Makes Megatron's own `rerun_state_machine` module create perdure's state machine.

Only the class is replaced, so it does not matter which modules have already imported functions from that module.
"""

from importlib import import_module
from typing import Any

from .rerun_state_machine import (
    ORIGINAL,
    DataIterators,
    RerunDataIterator,
    RerunErrorInjector,
    RerunStateMachine,
    listed,
)

RERUN_SEAMS = {ORIGINAL: ("RerunStateMachine", "RerunErrorInjector", "RerunDataIterator.advance")}


def install_reruns() -> None:
    module: Any = import_module(ORIGINAL)
    module.RerunStateMachine = _MachineForMegatron


class _MachineForMegatron(RerunStateMachine):
    """Accepts Megatron's error injector and data iterator. During a step, the iterator reads from one of perdure's."""

    _borrowed: tuple[Any, ...] = ()

    def __init__(self, error_injector: Any = None, **arguments: Any) -> None:
        theirs = error_injector or RerunErrorInjector()
        ours = RerunErrorInjector(theirs.error_injection_rate, theirs.error_injection_type)
        super().__init__(error_injector=ours, **arguments)

    def _rewindable(self, data_iterator: DataIterators) -> list[RerunDataIterator]:
        given, theirs = listed(data_iterator), import_module(ORIGINAL).RerunDataIterator
        self._borrowed = tuple(each for each in given if isinstance(each, theirs))
        for each in self._borrowed:
            each.iterable = RerunDataIterator(each.iterable)
        return super()._rewindable([each.iterable if each in self._borrowed else each for each in given])

    def _end(self) -> None:
        super()._end()
        for each in self._borrowed:
            each.iterable = each.iterable.iterable
            each.advance()  # drops Megatron's own record of the step's microbatches
        self._borrowed = ()
