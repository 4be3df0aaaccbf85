"""Keeps the pieces of the weights and of the optimizer's moments from one checkpoint to the next.

Building, naming and flattening them takes far longer than copying them, and gives the same views each time. The model
and the moments are two *parts* of the plan. Each is kept or built on its own, so FP8 still keeps its moments.

Rules:
1. A part has only views of live weights, buffers or moments, so it cannot hold an old value. It is not kept if it
   converts a tensor for a checkpoint, has extra state, or gets entries from code outside the framework.
2. Each save checks that the live tensors and the modules' methods are the same. All else is built each time.
3. A part keeps memory allocated. So it is kept only if no storage was replaced between two saves, as offloading does.
4. A part is kept only if the framework builds the same other pieces without it.
"""

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from importlib import import_module
from itertools import chain
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from ....checkpoint_io.state.sharded import KeptEntries, ShardedState
from ....protocol.optional.switches import KEPT_PLAN
from ....protocol.patching.patches import Patches
from .perdure_writer.version_checks import chunk_names

OPTIONAL_INTERNALS = ("_state_dict_hooks", "_state_dict_pre_hooks")

_PLAIN = (Tensor, torch.nn.Parameter)
_MOMENTS = "param_state"
_BUILDS_MOMENTS = "sharded_param_state_dp_reshardable"
_STATE_METHODS = ("state_dict", "sharded_state_dict", "_save_to_state_dict", "get_extra_state")
_FRAMEWORKS = ("torch.", "megatron.", "transformer_engine.")

State = dict[str, Any]
Place = tuple[Any, str]
"""A container in a state, and the key of one of its entries."""


def has_extra_state(module: torch.nn.Module) -> bool:
    """Megatron's layers return None if they have none, and those of Transformer Engine an empty tensor."""
    home = type(module).get_extra_state.__module__
    if not home.startswith(("megatron.core.", "transformer_engine.")):
        return not home.startswith("torch.")
    state = module.get_extra_state()
    return state is not None and len(state) > 0


def _may_have_extra_state(module: torch.nn.Module) -> bool:
    return type(module).get_extra_state is not torch.nn.Module.get_extra_state


def _plain(entries: Iterable[Any]) -> list[Tensor]:
    """Return the tensors that have memory of their own, unlike quantized or sparse ones."""
    return [each for each in entries if type(each) in _PLAIN and each.layout is torch.strided]


def _is_frameworks(function: object) -> bool:
    return function.__module__.startswith(_FRAMEWORKS)


class _Part(ABC):
    """The entries of a state that are kept together, or not at all.

    Attributes:
        kept: One for each of its places. It is empty while the part has to be built.
        is_possible: False once the part has turned out to need building each time.
    """

    def __init__(self) -> None:
        self.kept: list[KeptEntries] = []
        self.is_possible = True
        self._noted: tuple[object, ...] | None = None
        self._storages: list[weakref.ref[Any]] = []

    @abstractmethod
    def places_in(self, state: State) -> list[Place]: ...

    @abstractmethod
    def omit(self, patches: Patches) -> None:
        """Make the framework leave this part's places empty."""

    @abstractmethod
    def _live_entries(self) -> list[Any]:
        """Return the training's tensors, and whatever stands in their places."""

    @abstractmethod
    def _is_plain(self) -> bool:
        """Whether only the framework's code builds this part, and takes nothing but `_live_entries` for it."""

    @abstractmethod
    def _pieces_with_values(self, entries: Any, kept: KeptEntries) -> list[Any]:
        """Return the pieces and objects of one place, without those whose data is constant or does not matter."""

    def _present(self) -> tuple[object, ...]:
        """Return what must stay the same. It keeps no tensor alive."""
        entries = self._live_entries()
        tensors = _plain(entries)
        return list(map(type, entries)), list(map(Tensor.data_ptr, tensors)), [each.shape for each in tensors]

    def note(self) -> None:
        self._noted = self._present()
        self._storages = [weakref.ref(each.untyped_storage()) for each in _plain(self._live_entries())]

    @property
    def is_noted(self) -> bool:
        return self._noted is not None

    def check(self) -> None:
        """Forget the part unless the training is as it was noted."""
        if self._noted is None:
            return
        if any(storage() is None for storage in self._storages) or self._present() != self._noted:
            self.forget()

    def forget(self) -> None:
        self.kept = []
        self._noted = None
        self._storages = []

    def give_up(self) -> None:
        self.forget()
        self.is_possible = False

    def keep(self, state: State) -> None:
        """Keep this part of `state` if it has only views of the live memory, and otherwise give up."""
        places = self.places_in(state)
        if not (places and self._is_plain()):
            self.give_up()
            return
        memory = {each.untyped_storage().data_ptr() for each in _plain(self._live_entries())}
        found: list[KeptEntries] = []
        for container, key in places:
            kept = KeptEntries(container[key])
            data = [each.data for each in self._pieces_with_values(container[key], kept)]
            are_views = all(type(each) in _PLAIN and each.untyped_storage().data_ptr() in memory for each in data)
            if not (are_views and kept.is_sharded_throughout):
                self.give_up()
                return
            found.append(kept)
        self.kept = found


class _Model(_Part):
    def __init__(self, chunks: list[Any]) -> None:
        super().__init__()
        self._chunks = chunks
        self._modules: list[Any] = []
        self._classes: set[type] = set()
        self._with_extra_state: list[Any] = []

    def places_in(self, state: State) -> list[Place]:
        return [(state, name) for name in chunk_names(state)]

    def omit(self, patches: Patches) -> None:
        for chunk in self._chunks:
            patches.replace(chunk, "sharded_state_dict", _no_entries)

    def note(self) -> None:
        self._modules = [module for chunk in self._chunks for module in chunk.modules()]
        self._classes = set(map(type, self._modules))
        self._with_extra_state = [module for module in self._modules if _may_have_extra_state(module)]
        super().note()

    def check(self) -> None:
        super().check()
        if self.kept and any(map(has_extra_state, self._with_extra_state)):
            self.give_up()

    def _live_entries(self) -> list[Any]:
        holders = [module._parameters.values() for module in self._modules]
        holders += [module._buffers.values() for module in self._modules]
        return list(chain.from_iterable(holders))

    def _present(self) -> tuple[object, ...]:
        modules = self._modules
        return (
            super()._present(),
            [child for each in modules for child in each._modules.values()],
            sum(len(each._state_dict_hooks) + len(each._state_dict_pre_hooks) for each in modules),
            [getattr(kind, name, None) for kind in self._classes for name in _STATE_METHODS],
            [own[name] for own in map(vars, modules) for name in _STATE_METHODS if name in own],
        )

    def _is_plain(self) -> bool:
        tensors = [each for each in self._live_entries() if each is not None]
        if len(_plain(tensors)) < len(tensors) or any(map(has_extra_state, self._with_extra_state)):
            return False
        return all(map(_has_frameworks_state_dict, self._modules))

    def _pieces_with_values(self, entries: Any, kept: KeptEntries) -> list[Any]:
        objects = [each for each in kept.objects.values() if each.data is not None and len(each.data) > 0]
        return [*chain.from_iterable(kept.pieces.values()), *objects]


class _Moments(_Part):
    """The moments and the main weights of distributed optimizers."""

    def __init__(self, optimizers: list[Any]) -> None:
        super().__init__()
        self._optimizers = optimizers

    def places_in(self, state: State) -> list[Place]:
        return [(optimizer, _MOMENTS) for optimizer in _dicts_with(_MOMENTS, state.get("optimizer"))]

    def omit(self, patches: Patches) -> None:
        for optimizer in self._optimizers:
            patches.replace(optimizer, _BUILDS_MOMENTS, _no_entries)

    def _live_entries(self) -> list[Any]:
        holders: list[Iterable[Any]] = []
        for wrapper in self._optimizers:
            holders += [group["params"] for group in wrapper.optimizer.param_groups]
            holders += [moments.values() for moments in wrapper.optimizer.state.values()]
        return list(chain.from_iterable(holders))

    def _builders(self) -> list[object]:
        return [getattr(each, _BUILDS_MOMENTS) for each in self._optimizers]

    def _present(self) -> tuple[object, ...]:
        return super()._present(), self._builders()

    def _is_plain(self) -> bool:
        return all(map(_is_frameworks, self._optimizers + self._builders()))

    def _pieces_with_values(self, entries: Any, kept: KeptEntries) -> list[Any]:
        """The objects of an optimizer are the sizes of its buckets."""
        leaves = import_module("megatron.core.dist_checkpointing.dict_utils").nested_values
        fillers = [each for each in _dicts_with("padding", entries) if each["padding"].unwrap()]
        padding = set(map(id, leaves(fillers)))
        return [piece for piece in chain.from_iterable(kept.pieces.values()) if id(piece) not in padding]


class Draft(NamedTuple):
    """A state in which the places of the `omitted` parts are empty. build: the function that has returned it."""

    state: State
    omitted: list[_Part]
    build: Callable[[], State]


class KeptPlan:
    """Builds the states of one round's checkpoints, with the kept pieces where that is possible.

    A function `build` must run no collective, because each rank decides alone how often to call it.

    Args:
        model: The unwrapped chunks.
        optimizers: Megatron's optimizers, unchained.
    """

    def __init__(self, model: list[Any], optimizers: list[Any]) -> None:
        self._parts: list[_Part] = []
        if all(hasattr(each, _BUILDS_MOMENTS) for each in optimizers):
            self._parts = [_Model(model), _Moments(optimizers)]

    def state(self, build: Callable[[], State]) -> State:
        """Return what `build` returns, in a form that can only be saved."""
        draft = self.draft(build)
        self.complete(draft.state, draft)
        return draft.state

    def draft(self, build: Callable[[], State]) -> Draft:
        """Build a state without the kept parts. The framework may process it further before `complete`."""
        if (draft := self._without_kept(build)) is not None:
            return draft
        for part in self._parts:
            part.kept = []
        return Draft(build(), [], build)

    def complete(self, state: State, draft: Draft) -> None:
        """Put the kept parts into the final `state` of a draft, and learn the other parts from it."""
        self._learn_from(state, draft)
        for part in draft.omitted:
            for (container, key), kept in zip(part.places_in(state), part.kept, strict=True):
                container[key] = kept

    @KEPT_PLAN.local()
    def _without_kept(self, build: Callable[[], State]) -> Draft | None:
        for part in self._parts:
            part.check()
        omitted = [part for part in self._parts if part.kept]
        if not omitted:
            return None
        return Draft(_built_without(omitted, build), omitted, build)

    @KEPT_PLAN.local()
    def _learn_from(self, state: State, draft: Draft) -> None:
        """Note each part that was built, or keep it if its tensors are still those of the previous save."""
        built = [part for part in self._parts if part.is_possible and part not in draft.omitted]
        steady = [part for part in built if part.is_noted]
        for part in built:
            if not part.is_noted:
                part.note()
        if not steady:
            return
        try:
            is_kept = self._are_independent(state, draft.build)
            for part in steady if is_kept else ():
                part.keep(state)
        except Exception:  # such as an optimizer that needs the model's entries
            is_kept = False
        if not is_kept:
            for part in steady:
                part.give_up()

    def _are_independent(self, state: State, build: Callable[[], State]) -> bool:
        """Whether the parts can be omitted, and the remaining pieces of `state` stay the same then."""
        hollow = _built_without(self._parts, build)
        with ExitStack() as restoring:
            for part in self._parts:
                for (container, key), (other, _) in zip(part.places_in(state), part.places_in(hollow), strict=True):
                    if other[key] != {}:
                        return False
                    restoring.callback(container.__setitem__, key, container[key])
                    container[key] = {}
            return _names_in(state) == _names_in(hollow)


def _built_without(parts: list[_Part], build: Callable[[], State]) -> State:
    with Patches() as patches:
        for part in parts:
            part.omit(patches)
        return build()


def _no_entries(*args: object, **kwargs: object) -> State:
    return {}


def _names_in(state: State) -> tuple[object, ...]:
    sharded = ShardedState(state)
    return list(sharded.pieces), list(sharded.objects), sharded.containers


def _dicts_with(key: str, nested: Any) -> Iterator[Any]:
    if isinstance(nested, dict) and key in nested:
        yield nested
    elif isinstance(nested, dict | list):
        for each in cast("Any", nested.values() if isinstance(nested, dict) else nested):
            yield from _dicts_with(key, each)


def _has_frameworks_state_dict(module: Any) -> bool:
    methods = [getattr(module, name) for name in _STATE_METHODS if hasattr(module, name)]
    hooks = [*module._state_dict_hooks.values(), *module._state_dict_pre_hooks.values()]
    return all(map(_is_frameworks, methods + hooks))
