"""Keeps the pieces of the weights and of the optimizer's moments from one checkpoint to the next.

Building, naming and flattening them takes far longer than copying them, and gives the same views each time.

Rules:
1. A plan has only views of live weights, buffers and moments, so it cannot hold an old value. A model gets none if it
   converts a tensor for a checkpoint, has extra state, or adds to its state dict with code from outside the framework.
2. Each save checks that the live tensors and the modules' methods are the same. All else is built each time.
3. A plan keeps memory allocated. So it is made only if no storage was replaced between two saves, as offloading does.
4. A new plan is used only if it gives the same names, shapes and dtypes as the state that the framework has just built.
"""

import weakref
from collections.abc import Callable, Iterator
from importlib import import_module
from itertools import chain
from typing import Any, cast

import torch
from torch import Tensor

from .....checkpoint_io.state.sharded import KeptEntries, ShardedState
from .....protocol.optional.switches import KEPT_PLAN
from .....protocol.patching.patches import Patches
from .version_checks import chunk_names

OPTIONAL_INTERNALS = ("_state_dict_hooks", "_state_dict_pre_hooks")

_PLAIN = (Tensor, torch.nn.Parameter)
_MOMENTS = "param_state"
_BUILDS_MOMENTS = "sharded_param_state_dp_reshardable"
_STATE_METHODS = ("state_dict", "sharded_state_dict", "_save_to_state_dict", "get_extra_state")
_FRAMEWORKS = ("torch.", "megatron.", "transformer_engine.")

State = dict[str, Any]


def has_extra_state(module: torch.nn.Module) -> bool:
    """Megatron's layers return None if they have none, and those of Transformer Engine an empty tensor."""
    home = type(module).get_extra_state.__module__
    if not home.startswith(("megatron.core.", "transformer_engine.")):
        return not home.startswith("torch.")
    state = module.get_extra_state()
    return state is not None and len(state) > 0


def _may_have_extra_state(module: torch.nn.Module) -> bool:
    return type(module).get_extra_state is not torch.nn.Module.get_extra_state


def _plain(entries: list[Any]) -> list[Tensor]:
    """Return the tensors that have memory of their own, unlike quantized or sparse ones."""
    return [each for each in entries if type(each) in _PLAIN and each.layout is torch.strided]


class _LiveTensors:
    """The modules and the tensors of a training at one time. It keeps no tensor alive."""

    def __init__(self, model: list[Any], optimizers: list[Any]) -> None:
        self.modules: list[Any] = [module for chunk in model for module in chunk.modules()]
        self._classes = set(map(type, self.modules))
        self._optimizers = optimizers
        self._places = self._present_places()
        self._storages = [weakref.ref(tensor.untyped_storage()) for tensor in self.tensors()]
        self._with_extra_state = [module for module in self.modules if _may_have_extra_state(module)]

    def _entries(self) -> list[object]:
        holders = [module._parameters.values() for module in self.modules]
        holders += [module._buffers.values() for module in self.modules]
        for wrapper in self._optimizers:
            holders += [group["params"] for group in wrapper.optimizer.param_groups]
            holders += [moments.values() for moments in wrapper.optimizer.state.values()]
        return list(chain.from_iterable(holders))

    def tensors(self) -> list[Tensor]:
        return _plain(self._entries())

    def _present_places(self) -> tuple[object, ...]:
        entries = self._entries()
        tensors = _plain(entries)
        return (
            list(map(type, entries)),
            [each.data_ptr() for each in tensors],
            [each.shape for each in tensors],
            [child for each in self.modules for child in each._modules.values()],
            sum(len(each._state_dict_hooks) + len(each._state_dict_pre_hooks) for each in self.modules),
            [getattr(kind, name, None) for kind in self._classes for name in _STATE_METHODS],
            [getattr(each, name) for each in self.modules for name in _STATE_METHODS if name in vars(each)],
        )

    def are_unchanged(self) -> bool:
        if any(storage() is None for storage in self._storages) or self._present_places() != self._places:
            return False
        return not any(map(has_extra_state, self._with_extra_state))


class KeptPlan:
    """Builds the states of one round's checkpoints, with the kept pieces where that is possible.

    Args:
        model: The unwrapped chunks.
        optimizers: Megatron's optimizers, unchained.
    """

    def __init__(self, model: list[Any], optimizers: list[Any], rank: int) -> None:
        self._model = model
        self._optimizers = optimizers
        self._rank = rank
        self._live: _LiveTensors | None = None
        self._kept: list[KeptEntries] = []
        self._is_possible = all(hasattr(each, _BUILDS_MOMENTS) for each in optimizers)

    def state(self, build: Callable[[], State]) -> State:
        """Return what `build` returns, in a form that can only be saved."""
        if (planned := self._planned_state(build)) is not None:
            return planned
        self._kept = []
        state = build()
        self._learn_from(state, build)
        return state

    @KEPT_PLAN.local()
    def _planned_state(self, build: Callable[[], State]) -> State | None:
        if self._live is not None and not self._live.are_unchanged():
            self._live = None
        if self._live is None or not self._kept:
            return None
        return self._with_kept_entries(build)

    @KEPT_PLAN.local()
    def _learn_from(self, state: State, build: Callable[[], State]) -> None:
        """Note the live tensors, or make a plan if they are still those of the previous save."""
        if not self._is_possible:
            return
        if self._live is None:
            self._live = _LiveTensors(self._model, self._optimizers)
            return
        try:
            self._is_possible = self._keep(state, build, self._live)
        except Exception:  # such as an optimizer that needs the model's entries
            self._is_possible = False
        if not self._is_possible:
            self._kept = []
            self._live = None

    def _with_kept_entries(self, build: Callable[[], State]) -> State:
        with Patches() as patches:
            for chunk in self._model:
                patches.replace(chunk, "sharded_state_dict", _no_entries)
            for optimizer in self._optimizers:
                patches.replace(optimizer, _BUILDS_MOMENTS, _no_entries)
            state = build()
        for (container, key), kept in zip(_places_in(state), self._kept, strict=True):
            container[key] = kept
        return state

    def _keep(self, state: State, build: Callable[[], State], live: _LiveTensors) -> bool:
        """Keep the pieces of `state`. Return whether they may be used."""
        if not all(map(_has_frameworks_state_dict, live.modules)):
            return False
        places = list(_places_in(state))
        self._kept = [KeptEntries(container[key]) for container, key in places]
        memory = {tensor.untyped_storage().data_ptr() for tensor in live.tensors()}
        for (container, key), kept in zip(places, self._kept, strict=True):
            if not _has_only_views(container[key], kept, memory, is_model=key != _MOMENTS):
                return False
        whole = ShardedState(state).flatten(self._rank)
        planned = ShardedState(self._with_kept_entries(build)).flatten(self._rank)
        return planned.signature == whole.signature


def _no_entries(*args: object, **kwargs: object) -> State:
    return {}


def _places_in(state: State) -> Iterator[tuple[Any, str]]:
    """Yield the container and the key of each chunk's weights, and of each optimizer's moments."""
    for chunk in chunk_names(state):
        yield state, chunk
    for optimizer in _dicts_with(_MOMENTS, state.get("optimizer")):
        yield optimizer, _MOMENTS


def _dicts_with(key: str, nested: Any) -> Iterator[Any]:
    if isinstance(nested, dict) and key in nested:
        yield nested
    elif isinstance(nested, dict | list):
        for each in cast("Any", nested.values() if isinstance(nested, dict) else nested):
            yield from _dicts_with(key, each)


def _has_frameworks_state_dict(module: Any) -> bool:
    methods = [getattr(module, name) for name in _STATE_METHODS if hasattr(module, name)]
    hooks = [*module._state_dict_hooks.values(), *module._state_dict_pre_hooks.values()]
    return all(each.__module__.startswith(_FRAMEWORKS) for each in methods + hooks)


def _has_only_views(entries: Any, kept: KeptEntries, memory: set[int], *, is_model: bool) -> bool:
    """Whether all that is saved of `entries` is in the live `memory`, is padding, or is constant."""
    if not kept.is_sharded_throughout:
        return False
    # The objects of an optimizer are the sizes of its buckets.
    if is_model and any(each.data is not None and len(each.data) > 0 for each in kept.objects.values()):
        return False
    leaves = import_module("megatron.core.dist_checkpointing.dict_utils").nested_values
    fillers = [each for each in _dicts_with("padding", entries) if not is_model and each["padding"].unwrap()]
    padding = set(map(id, leaves(fillers)))
    pieces = [piece for piece, *_ in kept.pieces.values() if id(piece) not in padding]
    return all(piece.data.untyped_storage().data_ptr() in memory for piece in pieces)
