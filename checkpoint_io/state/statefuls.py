"""Replaces the objects in a state by their state dicts, and refuses objects whose tensors a restore could not fill.

An object with `state_dict()` and `load_state_dict()` is *stateful*, as in `torch.distributed.checkpoint.stateful`:
models, optimizers, schedulers, data loaders. torch looks for such objects at the top level only; here they may be
anywhere in dicts and lists. Whatever a stateful object returns is saved as it is, and is handed back by a restore.

Any other object is pickled, and a restore puts a new object in its place. If the object held a model, the trainer would
go on with the untouched original. So such an object is refused.
"""

import pickle
from collections import OrderedDict, abc, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
from torch import Generator, Tensor
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from .flatten import is_one_value

_PLAIN = frozenset({int, float, bool, complex, str, bytes, type(None)})
_CONTAINERS = frozenset({dict, OrderedDict, defaultdict, list, tuple})
_COUNTER_ELEMENTS = 4096
"""A larger tensor of an optimizer is taken for weights or gradients, which a step with zero gradients leaves alone."""


def is_stateful(value: Any) -> bool:
    """Like `isinstance(value, Stateful)`, but False for a class.

    For a mapping or list the class is inspected, because many dict subclasses treat any attribute as a key.
    """
    kind = cast("type[object]", type(value))
    if kind in _PLAIN or kind in _CONTAINERS or isinstance(value, Tensor | type):
        return False
    where = kind if isinstance(value, Mapping | list) else value
    return callable(getattr(where, "state_dict", None)) and callable(getattr(where, "load_state_dict", None))


def unwrapped(state: Mapping[str, Any]) -> Any:
    """Return `state` with the state dicts of its stateful objects. `state` itself is not changed.

    Raises TypeError for an object that hides tensors, and ValueError for a state that contains itself.
    """
    try:
        return _unwrapped(state, "") if isinstance(cast("object", state), Mapping) else state
    except RecursionError as error:
        raise ValueError("the state is nested too deeply, or contains itself") from error


@contextmanager
def fresh_optimizers_kept() -> abc.Generator[None]:
    """Undo the step that a `state_dict` method in this block runs on a fresh optimizer.

    torch's `get_state_dict` creates an optimizer's state by a step with zero gradients. The optimizer would count that
    step, in its state, its groups or an attribute, and so compute other weights than in a run without perdure.
    """

    def record(optimizer: Optimizer, *_: object) -> None:
        if not optimizer.state:
            undo.callback(optimizer.state.clear)  # it may be a mapping of another class
            _restore_later(vars(optimizer), undo, set())

    with ExitStack() as undo, register_optimizer_step_pre_hook(record):
        yield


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


def _unwrapped(value: Any, prefix: str) -> Any:
    if is_stateful(value):
        return value.state_dict()
    if isinstance(value, Mapping):
        mapping = cast("Mapping[Any, Any]", value)
        return _with_entries(mapping, mapping.items(), lambda: dict(mapping), prefix)
    if isinstance(value, list):
        entries = cast("list[Any]", value)
        made = entries if _all_plain(entries) else _with_entries(entries, enumerate(entries), entries.copy, prefix)
        if made is not entries and is_one_value(made):
            raise TypeError(
                f"{prefix.removesuffix('.')!r} is a list of objects whose state_dict() returns no dict, which a restore"
                " could not tell apart; put the objects into a dict"
            )
        return made
    refuse_hidden_state(prefix.removesuffix("."), value)
    return value


def _with_entries(value: Any, entries: Iterable[tuple[Any, Any]], copied: Callable[[], Any], prefix: str) -> Any:
    new = {
        place: inside
        for place, each in entries
        if type(each) not in _PLAIN
        and not isinstance(each, Tensor)
        and (inside := _unwrapped(each, f"{prefix}{place}.")) is not each
    }
    if not new:
        return value
    copy = copied()
    for place, inside in new.items():
        copy[place] = inside
    return copy


def _all_plain(entries: Iterable[Any]) -> bool:
    """Whether all entries are of plain types. Checks each type once, because long lists of numbers are common."""
    return set(map(type, entries)) <= _PLAIN


def refuse_hidden_state(name: str, value: Any) -> None:
    """Raise TypeError if a value that will be pickled contains something that a restore must fill in place.

    Tensors and generators directly inside tuples, lists, deques and dicts are allowed: `restore/target.py` fills them.
    """
    if type(value) in _PLAIN or isinstance(value, Tensor | Generator):
        return
    if is_stateful(value):
        raise TypeError(
            f"{name!r} has a {type(value).__name__} inside a tuple or deque, where it would be pickled and a restore"
            " would not load it; use a list or a dict"
        )
    if isinstance(value, Mapping | tuple | list | deque | set | frozenset):
        entries = cast("Any", value).values() if isinstance(value, Mapping) else cast("Iterable[Any]", value)
        for each in () if _all_plain(entries) else entries:
            refuse_hidden_state(name, each)
    elif found := _hidden_in(value):
        raise TypeError(
            f"{name!r} is or contains a {type(value).__name__} that holds a {found}. The object would be pickled, and a"
            " restore would not fill the tensors that the trainer uses. Give its class state_dict() and"
            " load_state_dict(), or put its contents into the state directly"
        )


class _Finder(pickle.Pickler):
    """Traverses an object as pickling does, and records the first tensor, generator or stateful object in it."""

    found = ""

    def reducer_override(self, obj: Any, /) -> Any:
        if isinstance(obj, Tensor | Generator) or (not isinstance(obj, Mapping) and _has_stateful_class(obj)):
            self.found = self.found or type(obj).__name__
        if obj is not tuple and (self.found or (isinstance(obj, np.ndarray) and not cast("Any", obj).dtype.hasobject)):
            return tuple, ()  # nothing more to find in it
        return NotImplemented


def _has_stateful_class(value: object) -> bool:
    return hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict")


def _hidden_in(value: object) -> str:
    finder = _Finder(cast("Any", SimpleNamespace(write=len)))
    with suppress(Exception):  # the save reports what cannot be pickled
        finder.dump(value)
    return finder.found
