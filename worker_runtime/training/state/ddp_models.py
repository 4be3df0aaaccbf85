"""Finds the DistributedDataParallel wrappers of a state's models, however those were passed.

Trainers often pass the inner model, so that the checkpoint's names have no prefix. A module has no reference to its
wrapper, so the garbage collector is asked for the instances of DDP. That scans the heap, once per process and not if
the wrappers in the state already cover all its parameters.

Other trainers restore first and wrap the model afterwards. Such a wrapper is noticed when it registers its module, and
receives its saved state just before its first forward pass, when its communication hook is registered.
"""

import gc
import weakref
from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import Any, cast

import torch.distributed as dist
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from ....checkpoint_io.state.dtensors import is_dtensor
from ....checkpoint_io.state.kinds import OptionalState, objects_in
from .buckets import BucketLayout, before_next_forward


def bucket_layouts(name: str, entry: Any) -> dict[str, BucketLayout]:
    """Return the layouts of the DDP models in `entry`, which may be in containers, objects or other modules."""
    return {path: BucketLayout(each) for path, each in _modules_in(entry, name) if _is_ddp(each)}


def _is_ddp(value: object) -> bool:
    return issubclass(type(value), DistributedDataParallel)


def _modules_in(entry: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    seen: set[nn.Module] = set()
    for path, model in objects_in(entry, name):
        for inner, each in cast("Any", model).named_modules(seen) if isinstance(model, nn.Module) else ():
            yield "/".join(filter(None, (path, *inner.split(".")))), each


@cache
def _all_wrappers() -> "weakref.WeakKeyDictionary[Any, None]":
    """Return this process's DDP models, and keep the result up to date from now on."""
    kinds: list[Any] = [DistributedDataParallel]
    for kind in kinds:
        kinds.extend(kind.__subclasses__())
    found = gc.get_referrers(*kinds) if dist.is_initialized() else []
    register_module_module_registration_hook(_on_registration)
    return weakref.WeakKeyDictionary(dict.fromkeys(filter(_is_ddp, found)))


def _has_live_group(wrapper: Any) -> bool:
    """False for a model that an earlier round has left behind."""
    try:
        dist.get_backend(wrapper.process_group)
    except (ValueError, AttributeError):
        return False
    return hasattr(wrapper, "module")


class DdpModels(dict[str, BucketLayout], OptionalState):
    """The `BucketLayout` of each DDP model that trains a model of `entries`, as one entry of a state."""

    def __init__(self, entries: Mapping[str, Any]) -> None:
        modules = dict(_modules_in(entries))
        super().__init__({name: BucketLayout(each) for name, each in modules.items() if _is_ddp(each)})
        self._pending: dict[str, Any] = {}
        """The saved states of wrappers that have yet to be created, or to run."""
        covered = {id(parameter) for name in self for parameter in modules[name].parameters()}
        self._owners = {
            id(each): name
            for name, module in modules.items()
            for each in module.parameters(recurse=False)
            if each.requires_grad and id(each) not in covered and not is_dtensor(each)
        }
        """The name of the layer of each parameter that is in no wrapper of the state."""
        self._takes_all = not modules
        """The state hides its models, for example in closures, so any wrapper may belong to it."""
        if self._owners or self._takes_all:
            for wrapper in filter(_has_live_group, list(_all_wrappers())):
                self._add(wrapper, wrapper.module)
            _waiting[id(self)] = self

    def state_dict(self) -> dict[str, Any]:
        return {name: layout.state_dict() for name, layout in sorted(self.items())} | self._pending

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._pending = dict(state)
        for name in sorted(self):
            self._load(name)

    def _load(self, name: str) -> None:
        if name in self._pending:
            self[name].load_state_dict(self._pending.pop(name))

    def _add(self, wrapper: Any, module: nn.Module) -> str:
        """Add a wrapper under a name that is the same in every process, if it belongs to the state."""
        name = next(filter(None, (self._owners.get(id(each)) for each in module.parameters())), "")
        if self._takes_all:
            name = f"{type(module).__name__}-{sum(each.numel() for each in module.parameters())}"
        while name and self._takes_all and name in self:
            name += "+"
        if name:
            self[name] = BucketLayout(wrapper)
        return name

    def add_new(self, wrapper: Any, module: nn.Module) -> None:
        """Add a wrapper whose constructor is still running."""
        if (name := self._add(wrapper, module)) in self._pending:
            before_next_forward(wrapper, partial(self._load, name))


_waiting: "weakref.WeakValueDictionary[int, DdpModels]" = weakref.WeakValueDictionary()
"""The states whose models may still be wrapped."""


def _on_registration(parent: nn.Module, name: str, module: nn.Module | None) -> None:
    if name == "module" and module is not None and _is_ddp(parent):
        _all_wrappers()[parent] = None
        for models in list(_waiting.values()):
            models.add_new(parent, module)
