"""Makes Megatron's own `rerun_state_machine` module create perdure's state machine.

Only the class is replaced, so it does not matter which modules have already imported functions from that module.
Without reruns, Megatron keeps its own class. It always keeps its data iterators.
"""

from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any

from ...protocol.patching.internals import Internals, UnsupportedVersion
from ...protocol.patching.patches import Patches
from ...worker_runtime.training.step_checker import PipelineTrace
from .rerun_passes import observe_passes
from .rerun_state_machine import (
    ORIGINAL,
    DataIterators,
    RerunDataIterator,
    RerunErrorInjector,
    RerunStateMachine,
    listed,
)

RERUNS = Internals(
    "perdure.megatron with reruns",
    "megatron-core",
    {
        ORIGINAL: (
            "RerunStateMachine",
            "RerunErrorInjector",
            "RerunDataIterator.advance",
            "RerunDataIterator.__next__",
            "get_rerun_state_machine",
        )
    },
    "Set rerun_mode to disabled",
)

_RERUN_PATCHES = Patches()
"""The patches that last for one rerun."""


def install_reruns(patches: Patches, mode: str) -> None:
    """Replace the class until `patches` ends, if `mode` asks for reruns. Raises UnsupportedVersion."""
    if mode != "disabled":
        RERUNS.require()
        module = import_module(ORIGINAL)
        patches.replace(module, "RerunStateMachine", _MachineForMegatron)
        patches.wrap(module.RerunDataIterator, "__next__", _read_microbatch)
        patches.callback(_RERUN_PATCHES.close)


def _read_microbatch(original: Callable[[Any], Any], iterator: Any) -> Any:
    """Record every iterator that a step reads. With packed batches, the step itself creates the one to rewind."""
    machine = import_module(ORIGINAL).get_rerun_state_machine()
    if isinstance(machine, _MachineForMegatron) and machine.is_recording:
        machine.record(machine.borrow(iterator))
    return original(iterator)


class _MissingFeature(UnsupportedVersion, AttributeError):
    """Raised only when Megatron uses a new attribute, so that one which the job does not need is harmless."""


class _MachineForMegatron(RerunStateMachine):
    """Accepts Megatron's error injector and data iterator. During a step, the iterator reads from one of perdure's."""

    def __init__(self, error_injector: Any = None, **arguments: Any) -> None:
        theirs = error_injector or RerunErrorInjector()
        ours = RerunErrorInjector(theirs.error_injection_rate, theirs.error_injection_type)
        arguments.pop("result_rejected_tracker_filename", None)  # `skips.py` writes that file
        super().__init__(error_injector=ours, **arguments)
        self._borrowed: list[Any] = []

    def __getattr__(self, name: str) -> Any:
        raise _MissingFeature(
            f"this version of megatron-core uses RerunStateMachine.{name}, which perdure's reruns lack: "
            "set rerun_mode to disabled"
        )

    def should_run_forward_backward(self, data_iterator: DataIterators) -> bool:
        _RERUN_PATCHES.close()
        should_run = super().should_run_forward_backward(data_iterator)
        if should_run and self._trace is not None and self._trace.is_active:
            observe_passes(_RERUN_PATCHES, self._trace)
        return should_run

    def _begin(self) -> Iterator[None]:
        self._trace = PipelineTrace()
        return super()._begin()

    def borrow(self, iterator: Any) -> Any:
        """Make Megatron's `iterator` read from one of perdure's until the step ends, and return that one.

        Any other object is returned as it is.
        """
        if not isinstance(iterator, import_module(ORIGINAL).RerunDataIterator):
            return iterator
        if iterator not in self._borrowed:
            iterator.iterable = RerunDataIterator(iterator.iterable)
            self._borrowed.append(iterator)
        return iterator.iterable

    def _rewindable(self, data_iterator: DataIterators) -> list[RerunDataIterator]:
        return super()._rewindable([self.borrow(iterator) for iterator in listed(data_iterator)])

    def _end(self) -> None:
        super()._end()
        for iterator in self._borrowed:
            iterator.iterable = iterator.iterable.iterable
            iterator.advance()  # drops Megatron's own record of the step's microbatches
        self._borrowed.clear()
