"""Finds state that cannot be saved in the first steps of a new job, instead of at its first checkpoint.

A `state_dict` method of the trainer may have side effects before training: torch's `get_state_dict` steps a fresh
optimizer, and a loader starts its epoch. So `restore` inspects only ordinary modules and optimizers, and plain data.
The rest waits for `due`, which all ranks call at a point where they could save.
"""

from collections.abc import Mapping
from typing import Any, cast

from torch.optim import Optimizer

from ..state.dtensors import is_dtensor
from ..state.flatten import Flat, flatten
from ..state.garbage import collection_paused
from ..state.kinds import is_ordinary
from ..state.statefuls import map_statefuls
from ..state.values import dump_each


def check_savable(flat: Flat) -> None:
    """Raise UnsavableState for what a save finds only after flattening: unpicklable values and unusable placements."""
    dump_each(flat.values)
    examples = {
        (tensor.shape, tensor.placements): (name, tensor) for name, tensor in flat.tensors.items() if is_dtensor(tensor)
    }
    for name, tensor in examples.values():
        from ..state.dtensor_chunks import chunk_of

        chunk_of(name, tensor)


class EarlyCheck:
    """Holds the state that was passed to `restore` until a step has created its lazy parts."""

    def __init__(self) -> None:
        self._state: dict[str, Any] = {}
        self._optimizers: dict[str, Optimizer] = {}
        self._steps: set[int] = set()

    def watch(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        """Remember `state`, and return the part of it that can be inspected without running the trainer's code."""

        def inspected(name: str, stateful: Any) -> Any:
            if not is_ordinary(stateful):
                return {}
            if isinstance(stateful, Optimizer):
                self._optimizers[name] = stateful
            return stateful

        ordinary = map_statefuls(state, inspected)
        if isinstance(cast("object", state), Mapping):
            self._state.update(state)
        return ordinary

    def check_optimizers(self) -> None:
        """Check each ordinary optimizer once it has a state. This needs no other rank. Raises UnsavableState."""
        stepped = [name for name, optimizer in self._optimizers.items() if optimizer.state]
        for name in stepped:
            optimizer = self._optimizers.pop(name)
            with collection_paused():
                check_savable(flatten({name: optimizer.state_dict()}))

    def state_to_check(self, step: int) -> Mapping[str, Any]:
        """Return the state once, at the second step: a loop may also call `due` before its first update."""
        if self._state:
            self._steps.add(step)
        if len(self._steps) < 2:
            return {}
        state = self._state
        self._state = {}
        return state
