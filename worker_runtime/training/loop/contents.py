"""Finds the modules, optimizers and other objects that the entries of a loop's state contain."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from numbers import Number
from types import FunctionType, MethodType, ModuleType
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset

from ....checkpoint_io.state.kinds import is_stateful
from ....checkpoint_io.state.subclasses import is_autograd_leaf
from ....protocol.optional.switches import STATE_SEARCH
from ...results.fsdp import optimized_by
from ..data.loader import ResumableLoader, loader_behind
from ..state.engines import deepspeed_members
from ..state.variables import needs_assignment

DEPTH = 6
_LISTED_WEIGHTS = 256
_WEIGHT_HOLDERS = frozenset({Tensor, nn.Parameter, list, tuple})
_IMMUTABLE = (Number, str, bytes, frozenset)
_NOT_SEARCHED = (Tensor, ResumableLoader, DataLoader, Dataset, type, ModuleType, FunctionType, MethodType)


def checked_entries(entries: Mapping[str, Any], variables: Collection[str], loop: str) -> dict[str, Any]:
    """Return the entries that a restore changes in place. Raises TypeError for one that it cannot restore at all.

    variables: the entries whose variables a restore can assign to.
    loop: the name of the loop in messages.
    """
    checked: dict[str, Any] = {}
    for name, entry in entries.items():
        if needs_assignment(entry):
            if name not in variables:
                raise TypeError(
                    f"{loop} cannot restore {name}={entry!r:.80}, because the calling function has no variable of that "
                    f"name to assign to: pass its own variable, a global or an instance attribute under its name, as "
                    f"in {name}={name} or {name}=self.{name}, or keep the value in a dict and pass that"
                )
        elif isinstance(entry, tuple):
            checked[name] = list(cast("tuple[Any, ...]", entry))
        elif (loader := loader_behind(entry)) is not None:  # the script replaces its iterator after each epoch
            if not any(loader is other for other in entries.values()):
                checked[name] = loader
        elif entry is not None:  # None may be an optional scheduler
            checked[name] = entry
    return _with_named_keys(checked)


def _with_named_keys(entries: dict[str, Any]) -> dict[str, Any]:
    """Replace each dict such as `{parameter: optimizer}` by one whose keys are the parameters' names.

    Positions would not do, because a dict that is built from a set has another order in each process.
    """
    keyed = {name: entry for name, entry in entries.items() if _maps_tensors_to_statefuls(entry)}
    if not keyed:
        return entries
    others = StateContents({name: entry for name, entry in entries.items() if name not in keyed})
    paths = {id(parameter): path for path, parameter in others.parameters().items()}
    named = dict(entries)
    for name, entry in keyed.items():
        if all(id(key) in paths for key in entry):  # otherwise the first save refuses the entry
            named[name] = {paths[id(key)]: value for key, value in entry.items()}
    return named


def _maps_tensors_to_statefuls(entry: Any) -> bool:
    if not issubclass(entry.__class__, dict) or not entry or is_stateful(entry):
        return False
    return all(isinstance(key, Tensor) and is_stateful(value) for key, value in entry.items())


class StateContents:
    """The objects in a state, by path. An object's attributes count too, because its state dict may include them."""

    def __init__(self, entries: Mapping[str, Any]) -> None:
        self._entries = entries
        self._found: dict[int, tuple[str, Any]] = {}
        self.modules: dict[str, nn.Module] = {}
        self.optimizers: dict[str, Optimizer] = {}
        self.refresh()

    def refresh(self) -> None:
        """Search again, because the training or a restore may have replaced objects."""
        self._search()
        self.modules = self.of_type(nn.Module)
        self.optimizers = self.of_type(Optimizer)

    def __contains__(self, value: object) -> bool:
        if id(value) not in self._found:
            self._search()  # a container may have received it since
        return id(value) in self._found

    def parameters(self) -> dict[str, Tensor]:
        """Return each parameter and other trained tensor once, under a name that is the same in every round."""
        named = {id(each): (path, each) for path, each in self.of_type(Tensor).items() if each.requires_grad}
        for path, module in self.modules.items():
            named |= {id(each): (f"{path}/{name}", each) for name, each in module.named_parameters()}
        return {name: each for name, each in named.values() if is_autograd_leaf(each)}

    def unsaved_parameter(self, optimizer: Optimizer) -> Tensor | None:
        """Return a parameter that `optimizer` is about to update, and that is certainly not in the state."""
        self._search()
        objects = (each for _, each in self._found.values() if not isinstance(each, nn.Module | LRScheduler))
        if any(hasattr(each, "state_dict") and not type(each).__module__.startswith("torch.") for each in objects):
            return None  # such an object can save anything
        modules = self.of_type(nn.Module).values()
        saved = [*self.of_type(Tensor).values(), *(t for m in modules for t in (*m.parameters(), *m.buffers()))]
        storages = set(map(_storage, saved))
        trained = (each for each in optimized_by(optimizer) if each.grad is not None)
        return next((each for each in trained if _storage(each) not in storages and _storage(each)), None)

    def of_type(self, kind: type) -> dict[str, Any]:
        return {path: each for path, each in self._found.values() if isinstance(each, kind)}

    def _search(self) -> None:
        self._found, level = {}, list(self._entries.items())
        for _ in range(DEPTH):
            inner: list[tuple[str, Any]] = []
            for path, value in level:
                if id(value) not in self._found:
                    self._found[id(value)] = path, value
                    inner += _objects_in(path, value)
            level = inner


@STATE_SEARCH.tolerant(default=())
def _objects_in(path: str, value: object) -> list[tuple[str, Any]]:
    return [(f"{path}/{key}", member) for key, member in _members(value) if not isinstance(member, _IMMUTABLE)]


def _storage(tensor: Tensor) -> int:
    is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
    return tensor.untyped_storage().data_ptr() if is_dense else 0


def _unregistered_weights(model: Any) -> Iterator[tuple[str, Tensor]]:
    """Yield the trained tensors that a model keeps in plain attributes or lists. `Changes` saves them."""
    for prefix, layer in model.named_modules():
        attributes: dict[str, Any] = layer.__dict__
        if _WEIGHT_HOLDERS.isdisjoint(map(type, attributes.values())):
            continue
        for name, attribute in attributes.items():
            items: list[Any] = [attribute]
            if attribute.__class__ in (list, tuple):
                items = list(attribute[:_LISTED_WEIGHTS])
            for index, item in enumerate(items):
                if type(item) in (Tensor, nn.Parameter) and item.requires_grad and is_autograd_leaf(item):
                    yield f"{prefix}.{name}[{index}]", item


def _members(value: object) -> Iterable[tuple[Any, Any]]:
    if (members := deepspeed_members(value)) is not None:
        return members.items()
    if isinstance(value, nn.Module):
        return _unregistered_weights(value)
    if isinstance(value, _NOT_SEARCHED):
        return ()
    if isinstance(value, dict):
        # The text of a tensor would read its values, and change with them.
        items = enumerate(cast("dict[Any, Any]", value).items())
        return ((f"#{place}" if isinstance(key, Tensor) else key, member) for place, (key, member) in items)
    if isinstance(value, list | tuple):
        return enumerate(cast("list[Any]", value))
    # A scheduler does not save its optimizer, and an optimizer does not save its parameters.
    omitted = ("optimizer",) if isinstance(value, LRScheduler) else ()
    omitted = ("param_groups", "state") if isinstance(value, Optimizer) else omitted
    return [(key, each) for key, each in getattr(value, "__dict__", {}).items() if key not in omitted]
