"""The numbers in a loop's own variables: those of Python and NumPy, and tensors with one element."""

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from ....checkpoint_io.state.clocks import is_near_unix_time, is_timer_start
from ....checkpoint_io.state.objects.nodes import MISSING, class_of, is_a, is_same
from ....checkpoint_io.state.options import override
from ...rank.rescue.watching import versions
from .holdings import PassedState
from .scope import LoopScope, Path, label_of

Stored = dict[Path, tuple[Any, ...]]
"""The fields of a `_Saved` for each variable."""

_OF_NUMPY = (np.dtype(code).type for code in np.typecodes["AllInteger"] + np.typecodes["Float"])
_SCALARS = frozenset[type]({int, float, *_OF_NUMPY})


class _Saved(NamedTuple):
    """A number in a checkpoint.

    first: its value after the set-up, unless that was a tensor.
    device: the type of a tensor's device.
    is_in_place: the tensor is that of the set-up, to which other objects may refer.
    """

    value: Any
    first: Any = None
    device: str | None = None
    is_in_place: bool = False


class OwnNumbers:
    """Follows the numbers from the loop's beginning.

    Attributes:
        first: The numbers after the set-up.
    """

    def __init__(self, scope: LoopScope, values: Mapping[Path, Any], state: PassedState, changed: set[Path]) -> None:
        """changed: the variables that have changed. It outlives the round, because so may a global's value."""
        self._scope = scope
        self._state = state
        self._changed = changed
        self.first = {path: value for path, value in values.items() if self.is_number(value)}
        self._versions = {path: versions([value]) for path, value in self.first.items() if is_a(value, Tensor)}
        self._timers = {path for path, value in self.first.items() if is_timer_start(value)}
        self._present: dict[Path, Any] = {}

    def is_number(self, value: Any) -> bool:
        kind = class_of(value)
        if kind is not Tensor:
            return kind in _SCALARS
        is_single = value.layout is torch.strided and not value.is_nested and value.numel() == 1
        return is_single and not value.is_meta and not self._state.has(value)

    def is_of_one_job(self, path: Path) -> bool:
        return path in self._timers or self._scope.is_of_one_job(path)

    def read(self, values: Mapping[Path, Any], is_saved: Callable[[Path], bool]) -> None:
        """Note the present values. is_saved: selects the variables to save, of those that have changed."""
        self._present = {}
        for path, value in values.items():
            if not self.is_number(value) and (value is not None or path not in self._changed):
                continue
            if path not in self._changed and not self._differs(path, value):
                continue
            self._changed.add(path)
            is_timestamp = type(value) is float and is_near_unix_time(value)
            if is_saved(path) and not is_timestamp and not self.is_of_one_job(path):
                self._present[path] = self._saved(path, value)

    def _differs(self, path: Path, value: Any) -> bool:
        first = self.first.get(path, MISSING)
        if value is first:
            return path in self._versions and versions([value]) != self._versions[path]
        return is_a(value, Tensor) or not is_same(first, value)

    def _saved(self, path: Path, value: Any) -> _Saved:
        first = self.first.get(path)
        if is_a(value, Tensor):
            return _Saved(value.detach(), None, value.device.type, is_in_place=value is first)
        if is_a(first, Tensor):
            return _Saved(value)
        return _Saved(value, first)

    def first_integers(self) -> dict[str, int]:
        """Return those that may be a position in the data, by label."""
        integers = ((path, value) for path, value in self.first.items() if type(value) is int)
        return {label_of(path): value for path, value in integers if self._scope.is_loops_own(path)}

    @property
    def saved_paths(self) -> Collection[Path]:
        return self._present.keys()

    def changed_labels(self) -> list[str]:
        """Return the labels of the numbers that a checkpoint holds."""
        return list(map(label_of, self._present))

    def stored(self, *, is_quick: bool) -> Stored:
        """is_quick: the result is for a snapshot, which copies small tensors itself."""
        stored: Stored = {}
        for path, saved in self._present.items():
            if saved.device is not None and not is_quick:
                saved = saved._replace(value=saved.value.clone())  # a pickle would hold the whole storage of a view
            stored[path] = tuple(saved)
        return stored

    def write(self, stored: Stored) -> None:
        """Assign a result of `stored`. A variable that the script no longer has is of no use to it."""
        for path, fields in stored.items():
            if not self.is_of_one_job(path):
                self._changed.add(path)
                self._scope.assign(path, self._restored(path, _Saved(*fields)))

    def _restored(self, path: Path, saved: _Saved) -> Any:
        if saved.device is None:
            return saved.value
        first = self.first.get(path)
        if saved.is_in_place and isinstance(first, Tensor) and first.dtype == saved.value.dtype:
            with torch.inference_mode():
                first.copy_(saved.value.reshape(first.shape))
            return first
        return saved.value.to(self._state.device_of_type(saved.device), copy=True)

    def describe_overridden(self, stored: Stored) -> list[str]:
        """Return a phrase for each restored number that this set-up has given another value than the saving one."""
        phrases: list[str] = []
        for path, fields in stored.items():
            saved = _Saved(*fields)
            own = self.first.get(path)
            is_comparable = class_of(own) in _SCALARS and saved.first is not None and saved.device is None
            if is_comparable and not is_same(own, saved.first) and not is_same(own, saved.value):
                phrases.append(override(label_of(path), own, saved.value))
        return phrases
