"""Replaces the objects in a state by their state dicts, and refuses values whose tensors a restore could not fill.

torch looks for stateful objects (`kinds.py`) at the top level only; here they may be anywhere in dicts and lists.
Whatever a stateful object returns is saved as it is, and is handed back by a restore.
"""

import pickle
from collections import abc, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
from torch import Generator, Tensor
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from ..host_random import host_streams, set_host_streams
from .attribute_objects import AttributeAdapter, References, needs_adapter
from .entry_errors import naming_entry
from .flatten import is_one_value
from .fsdp1 import with_sharded_state_dict
from .in_place import with_entries
from .kinds import (
    SCALARS,
    LateState,
    UnsavableState,
    all_scalars,
    entries_of,
    has_state_dict,
    is_stateful,
    nested_entries,
)
from .zero import ZeroPartition, is_partitioned

_COUNTER_ELEMENTS = 4096
"""A larger tensor of an optimizer is taken for weights or gradients, which a step with zero gradients leaves alone."""


def map_statefuls(state: Mapping[str, Any], replace: Callable[[str, Any], Any]) -> Any:
    """Return `state` with `replace(name, object)` in place of each stateful object. `state` itself is not changed.

    An attribute object that holds tensors is passed as an `AttributeAdapter`.
    Containers without a replacement are not copied.
    Raises UnsavableState for a value that hides tensors, and for a state that contains itself.
    """
    try:
        return _mapped(state, "", replace, References(state)) if isinstance(cast("object", state), Mapping) else state
    except RecursionError as error:
        raise UnsavableState("the state is nested too deeply: check whether it contains itself") from error


def unwrapped(state: Mapping[str, Any]) -> Any:
    """Return `state` with the state dicts of its stateful objects. Raises UnsavableState."""
    saved = map_statefuls(state, _state_dict_of)
    return with_late_entries(state, saved, lambda late: late.state_dict_beside(saved))


def _state_dict_of(name: str, stateful: Any) -> Any:
    if isinstance(stateful, LateState):
        return {}
    with naming_entry(name):
        return with_sharded_state_dict(stateful).state_dict()


def with_late_entries(state: Any, saved: Any, replace: Callable[[LateState], Any]) -> Any:
    """Put `replace(entry)` into `saved`, a result of `map_statefuls`, wherever `state` has a `LateState`."""
    if state is saved or saved.__class__ not in (dict, list) or is_stateful(state):
        return saved
    for key, entry in entries_of(state).items():
        if issubclass(entry.__class__, LateState):
            saved[key] = replace(entry)
        else:
            with_late_entries(entry, saved[key], replace)
    return saved


@contextmanager
def fresh_optimizers_kept() -> abc.Generator[list[Optimizer]]:
    """Undo the step that a `state_dict` method in this block runs on a fresh optimizer. Yield the list of those.

    torch's `get_state_dict` creates an optimizer's state by a step with zero gradients. The optimizer would count that
    step, in its state, its groups or an attribute, and so compute other weights than in a run without perdure. The
    optimizer's step hooks do not run, because their effects could not be undone.
    """
    stepped: list[Optimizer] = []

    def record(optimizer: Optimizer, *_: object) -> None:
        if not optimizer.state:
            stepped.append(optimizer)
            undo.callback(optimizer.state.clear)  # it may be a mapping of another class
            _restore_later(vars(optimizer), undo, set())
            for name in ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"):
                hooks = getattr(optimizer, name, {})
                undo.callback(hooks.update, dict(hooks))
                hooks.clear()

    with ExitStack() as undo, register_optimizer_step_pre_hook(record):
        yield stepped


@contextmanager
def without_side_effects() -> abc.Generator[list[Optimizer]]:
    """Wrap calls of `state_dict` that the trainer has not asked for. They must not step or draw random numbers."""
    with ExitStack() as undo, fresh_optimizers_kept() as stepped:
        undo.callback(set_host_streams, host_streams())
        yield stepped


def _restore_later(value: Any, undo: ExitStack, seen: set[int]) -> None:
    """Make `undo` restore a list, a dict or a small tensor in place, and likewise those inside it."""
    kind = cast("type[object]", type(value))
    if id(value) in seen:
        return
    seen.add(id(value))
    if kind is Tensor and not value.requires_grad and value.numel() <= _COUNTER_ELEMENTS and value.is_contiguous():
        undo.callback(value.copy_, value.clone())
    elif kind is list:
        undo.callback(value.__setitem__, slice(None), value.copy())
    elif kind in (dict, defaultdict):
        undo.callback(_restore_entries, value, dict(value))
    for each in value.values() if kind in (dict, defaultdict) else value if kind in (list, tuple) else ():
        _restore_later(each, undo, seen)


def _restore_entries(entries: dict[Any, Any], before: dict[Any, Any]) -> None:
    if "lr" in entries:  # torch has set a group's `lr` to zero for the step, and restores it itself
        before["lr"] = entries["lr"]
    entries.clear()
    entries.update(before)


def _mapped(value: Any, name: str, replace: Callable[[str, Any], Any], references: References) -> Any:
    if is_stateful(value):
        return replace(name, ZeroPartition(value) if is_partitioned(value) else references.stand_in(value, name))
    is_list = issubclass(value.__class__, list)
    if not is_list and not issubclass(value.__class__, Mapping):
        if needs_adapter(value):
            return replace(name, AttributeAdapter(value, name, references))
        refuse_hidden_state(name, value)
        return value
    new = {
        key: inside
        for key, each in nested_entries(value).items()
        if type(each) not in SCALARS
        and not isinstance(each, Tensor)
        and (inside := _mapped(each, f"{name}.{key}" if name else str(key), replace, references)) is not each
    }
    if not new:
        return value
    made = with_entries(list(value) if is_list else dict(value), new)
    if is_list and replace is _state_dict_of and is_one_value(made):
        raise UnsavableState(
            f"{name!r} is a list of objects whose state_dict() returns no dict, which a restore could not distinguish;"
            " put the objects into a dict"
        )
    return made


def refuse_hidden_state(name: str, value: Any) -> None:
    """Raise UnsavableState if a value that will be pickled contains something that a restore must fill in place.

    Tensors and generators directly inside tuples, lists, deques and dicts are allowed: `restore/target.py` fills them.
    """
    if type(value) in SCALARS or isinstance(value, Tensor | Generator):
        return
    if is_stateful(value):
        raise UnsavableState(
            f"{name!r} has a {type(value).__name__} inside a tuple or deque, where it would be pickled and a restore"
            " would not load it; use a list or a dict"
        )
    if isinstance(value, Mapping | tuple | list | deque | set | frozenset):
        entries = cast("Any", value).values() if isinstance(value, Mapping) else cast("Iterable[Any]", value)
        for each in () if all_scalars(entries) else entries:
            refuse_hidden_state(name, each)
    elif found := find_in_pickle(value, _is_filled_in_place):
        raise UnsavableState(
            f"{name!r} is or contains a {type(value).__name__} that holds a {found}. The object would be pickled, and a"
            " restore would not fill the tensors that the trainer uses. Give its class state_dict() and"
            " load_state_dict(), or put its contents into the state directly"
        )


def _is_filled_in_place(value: object) -> bool:
    return isinstance(value, Tensor | Generator) or (has_state_dict(value) and not isinstance(value, Mapping))


class _Finder(pickle.Pickler):
    """Traverses an object as pickling does, without the data of its tensors and arrays."""

    found: str | None = None
    is_wanted: Callable[[object], bool]

    def reducer_override(self, obj: Any, /) -> Any:
        if not self.found and self.is_wanted(obj):
            self.found = type(obj).__name__
        is_array = isinstance(obj, np.ndarray) and not cast("Any", obj).dtype.hasobject
        if obj is not tuple and (self.found or is_array or isinstance(obj, Tensor)):
            return tuple, ()  # nothing more to find in it
        return NotImplemented


def find_in_pickle(value: object, is_wanted: Callable[[object], bool]) -> str | None:
    """Return the class name of the first wanted object that a pickle of `value` would hold, or None."""
    finder = _Finder(cast("Any", SimpleNamespace(write=len)))
    finder.is_wanted = is_wanted
    with suppress(Exception):  # the save reports what cannot be pickled
        finder.dump(value)
    return finder.found
