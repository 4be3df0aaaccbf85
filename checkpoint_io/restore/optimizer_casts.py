"""Undoes the casts of `Optimizer.load_state_dict`.

torch converts every tensor of a parameter's state to the dtype of that parameter. That rounds the float32 master
weights and moments of a bfloat16 model, and turns integer counters into floats. The cast is *intended* only if the
model's dtype has changed since the checkpoint, and the state has to follow it.

The method is patched while a restore loads objects, so that an optimizer is found behind any wrapper.
"""

import warnings
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ...protocol.patching.patches import Patches
from ..state.in_place import with_entries
from ..state.kinds import entries_of, is_ordinary, loads_by_default
from ..state.subclasses import address_of

_CAST_WARNING = "Optimizer.load_state_dict currently casts"
"""From version 2.16 on, torch warns of each cast. That would mislead, because only the intended ones remain."""


class Cast(NamedTuple):
    """A tensor that torch converts. path: the keys that lead to it in `optimizer.state[parameter]`."""

    optimizer: Optimizer
    parameter: Tensor
    path: tuple[Any, ...]
    saved: Tensor
    is_intended: bool

    def undo(self) -> None:
        """Put the saved tensor back, unless the cast is intended or the optimizer has already replaced its result."""
        state = found = self.optimizer.state.get(self.parameter)
        for key in self.path:
            found = entries_of(found).get(key)
        if not self.is_intended and isinstance(found, Tensor) and found.dtype != self.saved.dtype:
            _put(state, self.path, self.saved.to(found.device))


@contextmanager
def recorded_casts(saved_dtypes: Mapping[int, torch.dtype], direct: object = None) -> Generator[list[Cast]]:
    """Collect the casts of all optimizers that are loaded in this block.

    saved_dtypes: the dtype with which each parameter was saved, by its address, as far as that is known.
    direct: the object whose own state dict is loaded. If it is an ordinary optimizer, its tensors are not converted in
        the first place, which saves their memory.
    """
    casts: list[Cast] = []
    original = Optimizer.load_state_dict
    loads_as_torch = isinstance(direct, Optimizer) and is_ordinary(direct) and loads_by_default(direct)

    def load_state_dict(self: Optimizer, state_dict: Any) -> None:
        def record(_: Optimizer, loaded: dict[str, Any]) -> dict[str, Any]:
            state = dict(loaded["state"])
            for index, cast in _casts_of(self, loaded, saved_dtypes):
                casts.append(cast)
                if loads_as_torch and not cast.is_intended and len(cast.path) == 1 and cast.saved.ndim:
                    state[index] = {**state[index], cast.path[0]: torch.empty(0)}
            return {**loaded, "state": state, "param_groups": list(map(_with_range, loaded["param_groups"]))}

        with self.register_load_state_dict_pre_hook(record), warnings.catch_warnings():  # after the trainer's hooks
            warnings.filterwarnings("ignore", _CAST_WARNING, FutureWarning)
            original(self, state_dict)
        for cast in casts if loads_as_torch else ():
            cast.undo()

    with Patches() as patches:
        patches.replace(Optimizer, "load_state_dict", load_state_dict)
        yield casts


@contextmanager
def optimizer_dtypes_kept(model: nn.Module, saved: Mapping[str, Any]) -> Generator[None]:
    """Undo the unintended casts of a block in which a framework loads optimizers. saved: the saved weights."""
    parameters = ((each, saved.get(name)) for name, each in model.named_parameters())
    with recorded_casts({address_of(each): old.dtype for each, old in parameters if isinstance(old, Tensor)}) as casts:
        yield
    for cast in casts:
        cast.undo()


def _with_range(group: Any) -> Any:
    """torch searches a saved group's indices for each tensor, which takes quadratic time in a list. It keeps none."""
    indices = group["params"]
    if indices.__class__ is not list or set(map(type, indices)) != {int}:
        return group
    consecutive = range(indices[0], indices[0] + len(indices))
    if indices != list(consecutive):
        return group
    group = copy(group)
    group["params"] = consecutive
    return group


def _casts_of(optimizer: Optimizer, loaded: Any, saved_dtypes: Mapping[int, torch.dtype]) -> Iterator[tuple[Any, Cast]]:
    indices = (index for group in loaded["param_groups"] for index in group["params"])
    parameters = (each for group in optimizer.param_groups for each in group["params"])
    # torch's own algorithms keep their state in the dtype of the parameter.
    is_builtin = type(optimizer).step.__module__.startswith("torch.optim.")  # pyright: ignore[reportUnknownMemberType]
    for index, parameter in zip(indices, parameters, strict=False):
        for path, tensor in _tensors_in(loaded["state"].get(index), ()):
            if tensor.dtype == parameter.dtype or path[-1:] in ((), ("step",)) or not parameter.is_floating_point():
                continue
            before = saved_dtypes.get(address_of(parameter), tensor.dtype if is_builtin else parameter.dtype)
            is_intended = before == tensor.dtype and (tensor.ndim > 0 or parameter.ndim == 0)
            yield index, Cast(optimizer, parameter, path, tensor, is_intended)


def _tensors_in(value: Any, path: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], Tensor]]:
    if isinstance(value, Tensor):
        yield path, value
    else:
        for key, each in entries_of(value).items():
            yield from _tensors_in(each, (*path, key))


def _put(container: Any, path: tuple[Any, ...], tensor: Tensor) -> Any:
    if not path:
        return tensor
    return with_entries(container, {**entries_of(container), path[0]: _put(container[path[0]], path[1:], tensor)})
