"""Corrects the state that an Energon loader reports for a worker that has not delivered a batch yet.

A worker's state is a snapshot, and the number of batches that it has delivered since. After a restore, Energon 7
forgets that number until the worker's next batch. A state that is saved in between would repeat those batches. Without
perdure that is rare, but a stop or a standby checkpoint often follows a resume within one step.
"""

import copy
from collections.abc import Callable
from itertools import repeat
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from ....protocol.patching.patches import Patches

LOADERS = "megatron.energon.savable_loader"


def correct_early_states(patches: Patches) -> None:
    """Correct the states of all of Energon's loaders until `patches` ends."""
    restored = WeakKeyDictionary[Any, list[Any]]()

    def restore_state_rank(original: Callable[..., Any], loader: Any, state: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(loader, state, *args, **kwargs)
        if state is not None:
            restored[loader] = state.worker_states
        return result

    def save_state_rank(original: Callable[..., Any], loader: Any, *args: Any, **kwargs: Any) -> Any:
        state = original(loader, *args, **kwargs)
        if state is not None and loader.num_workers:
            beginnings = restored.get(loader) or repeat(None)
            state.worker_states = list(map(_corrected, state.worker_states, beginnings))
        return state

    def patch(module: ModuleType) -> None:
        loader = getattr(module, "SavableDataLoader", None)
        if hasattr(loader, "save_state_rank") and hasattr(loader, "restore_state_rank"):
            patches.wrap(loader, "save_state_rank", save_state_rank)
            patches.wrap(loader, "restore_state_rank", restore_state_rank)

    patches.when_imported(LOADERS, patch)


def _corrected(reported: Any, restored: Any | None) -> Any:
    """Return a worker's true state. restored: the state with which it has begun, if any."""
    has_started = reported.state is not None
    if has_started and (restored is None or _delivered(reported) >= _delivered(restored)):
        return reported
    if restored is not None:
        return restored
    initial = copy.copy(reported)
    initial.offset = 0  # Energon counts from -1 until the worker's first snapshot
    return initial


def _delivered(worker: Any) -> int:
    """Return the number of batches that a worker has delivered since the training began."""
    if worker.state is None:
        return worker.offset
    return worker.state.sample_index + worker.offset
