"""Restores the dicts in which a trainer keeps plain values, such as its best loss or its options, in place."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass
class _Values:
    """A dict that starts with plain data. As a stateful object, it also receives the tensors that it has gained."""

    values: dict[Any, Any]

    def state_dict(self) -> dict[Any, Any]:
        return dict(self.values)

    def load_state_dict(self, state: Mapping[Any, Any]) -> None:
        _refilled(self.values, dict(state))


def _is_builtin_data(entry: Any) -> bool:
    """Enter each container once, and without recursion. It is for the save to refuse one that contains itself."""
    seen = set[int]()
    todo = [entry]
    while todo:
        value = todo.pop()
        if value.__class__ not in (dict, list, tuple):
            if not isinstance(value, int | float | str | None):
                return False
        elif id(value) not in seen:
            seen.add(id(value))
            todo += value.values() if value.__class__ is dict else value
    return True


def _refilled(present: Any, saved: Any) -> Any:
    """Return `saved`, in the dicts and lists of `present`, to which the trainer may have other references."""
    if present.__class__ is saved.__class__ is list:
        present[:] = [*map(_refilled, present, saved), *saved[len(present) :]]
    elif present.__class__ is saved.__class__ is dict:
        entries = {key: _refilled(present.get(key), each) for key, each in saved.items()}
        present.clear()
        present.update(entries)
    else:
        return saved
    return present


def stateful_dicts(entries: Mapping[str, Any]) -> dict[str, Any]:
    """Return replacements for the entries that are dicts of plain data."""
    return {name: _Values(each) for name, each in entries.items() if each.__class__ is dict and _is_builtin_data(each)}
