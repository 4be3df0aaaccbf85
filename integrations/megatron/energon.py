"""Lets Megatron save and restore the true state of an Energon loader.

Bridge saves only a loader that has `save_state`. Its builder of version 0.6 and its providers for diffusion models pass
on `iter(loader)`, a generator without that method. So the loader becomes its own iterator. A provider may also have
read from it, to skip the consumed samples. Energon cannot restore such a loader, so Bridge gets the generator.

A worker's state is a snapshot, and the number of batches that it has delivered since. After a restore, Energon 7
forgets that number until the worker's next batch. A state that is saved in between would repeat those batches. Without
perdure that is rare, but a stop or a standby checkpoint often follows a resume within one step.
"""

import copy
import inspect
import os
from collections.abc import Callable
from functools import partial
from importlib import import_module
from itertools import repeat
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from ...checkpoint_io.format.names import committed_name
from ...protocol.patching.patches import Patches, argument, imported_value
from ...worker_runtime.training.boundary.files import is_url
from .checkpoints.resume.external_loader import BUILD_ITERATORS
from .checkpoints.resume.loading import CheckpointLoad
from .checkpoints.standbys.local_save import stateful_loader

LOADERS = "megatron.energon.savable_loader"
BUILDER_MODULE = "megatron.bridge.data.loaders"
WRAPPER_MODULE = "megatron.bridge.data.energon.base_energon_datamodule"
WRAPPER = "EnergonDataloader"
LOAD_LOADER = "maybe_load_dataloader_state"


def keep_loader_states(patches: Patches, caller: ModuleType, load: CheckpointLoad) -> None:
    """Restore the loader from any kind of checkpoint in this round. caller: the module that calls `LOAD_LOADER`"""

    def load_loader(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        loader = stateful_loader(argument(original, "train_iterator", args, kwargs))
        load.restore_loader(loader, partial(original, *args, **kwargs))

    patches.wrap(caller, LOAD_LOADER, load_loader)
    correct_early_states(patches)


def repair_bridges_loaders(patches: Patches, setup: ModuleType) -> None:
    """Call this before `keep_loader_states`. setup: Bridge's module that calls `LOAD_LOADER`"""
    _keep_state_reachable(patches)
    patches.wrap(setup, LOAD_LOADER, _load_if_saved)


def _keep_state_reachable(patches: Patches) -> None:
    generators = WeakKeyDictionary[Any, Any]()
    """What `iter(loader)` would have returned."""

    def iterate(original: Callable[[Any], Any], loader: Any) -> Any:
        generator = original(loader)
        is_plain = type(loader) is imported_value(WRAPPER_MODULE, WRAPPER)  # a subclass may iterate in its own way
        if not is_plain or not inspect.isgenerator(generator):
            return generator
        generators[loader] = generator
        return loader

    def build(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        iterators = original(*args, **kwargs)
        training = iterators[0]
        for loader, generator in generators.items():
            has_been_read = inspect.getgeneratorstate(generator) != inspect.GEN_CREATED
            if has_been_read and loader is getattr(training, "iterable", None):
                training.iterable = generator
        return iterators

    def patch(module: ModuleType) -> None:
        wrapper = getattr(module, WRAPPER, None)
        if hasattr(wrapper, "restore_state"):
            patches.wrap(wrapper, "__iter__", iterate)

    patches.when_imported(WRAPPER_MODULE, patch)
    patches.wrap(import_module(BUILDER_MODULE), BUILD_ITERATORS, build)


def _load_if_saved(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Accept a checkpoint without a state, as Bridge 0.8 does. Bridge 0.6 raises if another step has one."""
    root = argument(original, "dataloader_load_path", args, kwargs)
    step = argument(original, "iteration", args, kwargs)
    is_local = root and not is_url(root) and os.path.isdir(root)
    if is_local and committed_name(step) not in os.listdir(root):
        return
    original(*args, **kwargs)


def is_at_beginning(loader: Any) -> bool:
    """Whether `loader` is Energon's, and has workers that have been neither started nor restored."""
    wrapper = imported_value(WRAPPER_MODULE, WRAPPER)
    return type(loader) is wrapper and loader.save_state() is None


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
