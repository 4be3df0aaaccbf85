"""The *histories* in a loop's own variables: the lists, deques and dicts of plain data that training changes.

A dict may also hold options and flags, so only its changed entries are saved, and no flag. A resume replaces the
contents of a list and never adds to them, so a script may also load its history from a file.

These stay as the set-up leaves them:

- Those that `history_facts` finds in the source, and one that guards the opening of a file or the like.
- A list that the set-up fills with other items than in the saving job. It may be an option, or this rank's data.
- A list whose entries the set-up has loaded into another list, as for `json.dump(earlier + losses, file)`.
- A variable that names a checkpoint file which is gone. A repeated step may try to delete that file again.
- A list of samples, such as labels, if something that starts over may have as many rows.
- The *partners* of a list that does not come back. They grow in the same code and at the same pace.
  They do come back if a condition reads one of them and not that list, as early stopping does.

A *recorder* is a helper object that the set-up leaves with only options, numbers and empty lists, like an early
stopper. Its class may be in another file, so its lists come back only if all of them hold numbers.
"""

import os
import re
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from copy import copy
from typing import Any, NamedTuple

from numpy import ndarray
from torch import Tensor
from xxhash import xxh3_64_intdigest

from ....checkpoint_io.format.names import named
from ....checkpoint_io.state.clocks import is_timer_start
from ....checkpoint_io.state.objects.nodes import MISSING, class_of, is_same
from ....checkpoint_io.state.objects.slots import refill
from ....checkpoint_io.state.options import override
from ....protocol.host.credentials import secret_variables
from ...rank.rescue.watching import versions
from ..data.resizing import is_later_job, log_once
from ..job_requests import report_warning
from .history_copies import (
    ATOMS,
    CONTAINERS,
    DICTS,
    MUTABLE,
    Copier,
    NotPlain,
    are_same,
    created,
    is_number,
    is_short,
    is_small_array,
    is_small_tensor,
    items_in,
    length_of,
    sample_of,
    texts_in,
)
from .history_facts import WHOLE
from .holdings import PassedState, is_inert, is_plain_object, members_of
from .scope import LoopScope, Path, label_of

_WATCHED = 32
"""How many containers inside a value of the set-up each step compares."""
_DEPTH = 3
_CHECKED = 16
"""Of a recorder's longer list, each step checks only both ends."""
_MOST_BATCHES = 64
"""Of how many new items of a list each step counts the rows."""
_CHECKPOINT_NAME = re.compile(
    r"\.(pt|pth|pth\.tar|ckpt|safetensors)$|checkpoint-\d+$|/\w*(step|epoch|iter|ckpt)[-_]?\d+$"
)

Histories = dict[Path, tuple[Any, ...]]
"""The fields of a `_Saved` for each variable."""


class _Saved(NamedTuple):
    """A variable, or an entry of a dict. It has either `contents` or `entries`.

    is_in_place: the value is that of the set-up, to which others may refer.
    first: a hash of the number or the items after the set-up, or None if there were none.
    entries: the fields of a `_Saved` for each changed entry of a short dict, or None for a removed one.
    """

    is_in_place: bool
    first: int | None = None
    contents: Any = None
    entries: dict[Any, Any] | None = None


class _Built:
    """A value as the set-up has left it. Once it has changed, this keeps none of its items alive."""

    def __init__(self, value: Any, is_foreign: Callable[[object], bool], depth: int = 0) -> None:
        self.id = id(value)
        self.has_changed = False
        self._value = value
        self._samples: list[tuple[Any, int, list[Any]]] = []
        self._tensors: list[Tensor] = []
        self._arrays: list[tuple[Any, bytes]] = []
        self.entries: dict[Any, _Built] | None = None
        if depth == 0 or not is_foreign(value):
            self._watch(value, is_foreign)
            if _has_entries(value) and depth < _DEPTH:
                self.entries = {key: _Built(entry, is_foreign, depth + 1) for key, entry in value.items()}
        self._versions = versions(self._tensors)
        self.size = sum(length for _, length, _ in self._samples)
        self.first = None
        if self.size:
            atoms = [item for _, _, sample in self._samples for item in sample if class_of(item) in ATOMS]
            self.first = xxh3_64_intdigest(ascii(atoms).encode(), self.size)
        elif class_of(value) in (int, float):
            self.first = xxh3_64_intdigest(ascii(value).encode())

    def _watch(self, value: Any, is_foreign: Callable[[object], bool]) -> None:
        found = [value]
        for each in found:
            if is_small_tensor(each):
                self._tensors.append(each)
            elif is_small_array(each):
                self._arrays.append((each, each.tobytes()))
            elif class_of(each) in CONTAINERS and len(self._samples) < _WATCHED:
                sample = sample_of(each, len(each))
                self._samples.append((each, len(each), sample))
                if is_short(each):
                    found += (item for item in sample if not is_foreign(item))

    def vectors(self) -> Iterator[Tensor]:
        """Yield the watched tensors that have several elements."""
        yield from (tensor for tensor in self._tensors if not is_number(tensor))
        for entry in (self.entries or {}).values():
            yield from entry.vectors()

    def differs_from(self, value: object) -> bool:
        if not self.has_changed and not (is_same(self._value, value) and self._is_untouched()):
            self.note_change()
        return self.has_changed

    def _is_untouched(self) -> bool:
        for container, length, sample in self._samples:
            if len(container) != length or not are_same(sample, sample_of(container, length)):
                return False
        if any(array.tobytes() != contents for array, contents in self._arrays):
            return False
        return not self._tensors or versions(self._tensors) == self._versions

    def note_change(self) -> None:
        self.has_changed = True
        self._value = None
        self._samples = []
        self._tensors = []
        self._arrays = []


class _Course:
    """How a list has grown.

    Attributes:
        lengths: A hash of the lengths that it has had.
        rows: Its length, if each batch in it counts with its rows.
        has_samples: A step has added several rows.
    """

    def __init__(self, value: object) -> None:
        self.lengths = 0
        self.rows = 0
        self._length = 0
        self.note(value)
        self.has_samples = False

    def note(self, value: Any) -> None:
        length = len(value) if class_of(value) in MUTABLE else 0
        if length < self._length:
            self._length = 0
            self.rows = 0
        if length > self._length and class_of(value) not in DICTS:
            start = max(self._length, length - _MOST_BATCHES)
            rows = start - self._length + sum(map(_rows_in, items_in(value, start, length)))
            self.rows += rows
            if rows > 1:
                self.has_samples = True
        self._length = length
        self.lengths = hash((self.lengths, length))

    def follows(self, other: "_Course") -> bool:
        return self._length > 0 and self.lengths == other.lengths


class OwnHistories:
    """Follows the histories from the loop's beginning.

    Attributes:
        present: The result of the latest `read`.
        recorders: Those whose lists come back.
    """

    def __init__(self, scope: LoopScope, values: Mapping[Path, Any], state: PassedState) -> None:
        self._scope = scope
        self._state = state
        self.recorders = {path for path, value in values.items() if scope.is_holder(path) and _is_recorder(value)}
        members = (path for path in values if path[:-1] in self.recorders and not scope.is_loops_own(path))
        self._recorded = {path: values[path] if is_inert(values[path]) else MISSING for path in members}
        """The attributes of the recorders, with the values of their options."""
        own = (path for path in values if path in self._recorded or scope.is_loops_own(path))
        self._ids = {path: id(values[path]) for path in own if _may_change(values[path])}
        """Of the variables that still have the value of the set-up. Another container only refers to such a value."""
        self._shared = set(self._ids.values())
        lists = {path: values[path] for path in self._ids if class_of(values[path]) in MUTABLE}
        omitted = {id(value) for path, value in lists.items() if self._is_of_one_process(path, value)}
        self._vectors: dict[int, Tensor] = {}
        """The set-up may have taken these from a model, whose memory a restored copy would no longer share."""
        self._built = {path: _Built(value, self._is_foreign) for path, value in lists.items() if not state.has(value)}
        self._vectors = {id(tensor): tensor for built in self._built.values() for tensor in built.vectors()}
        self._courses = {path: _Course(values[path]) for path in self._built}
        self._first_rows = _rows_of(values)
        secrets = secret_variables(os.environ)
        followed = (path for path in self._built if self._ids[path] not in omitted)
        self._copiers = {path: Copier(secrets, self._is_foreign) for path in followed}
        self.present: Histories = {}

    def _is_of_one_process(self, path: Path, value: object) -> bool:
        timed_keys = self._scope.timed_keys(path)
        if timed_keys and (WHOLE in timed_keys or class_of(value) not in DICTS):
            return True
        return str(path[-1]).startswith("__") or self._scope.is_of_one_process(path)

    def _is_foreign(self, value: Any) -> bool:
        if id(value) in self._shared or id(value) in self._vectors or self._state.has(value):
            return True
        return is_small_tensor(value) and self._state.shares_memory_with(value)

    # ---- saving ---------------------------------------------------------------------------------------------------

    def read(self, values: Mapping[Path, Any], *, is_thorough: bool) -> bool:
        """Note the present contents. Return whether a thorough read has found a change that the steps have missed."""
        self._ids = {path: address for path, address in self._ids.items() if id(values.get(path)) == address}
        self._shared = set(self._ids.values())
        self.present = {}
        changed = [path for path, built in self._built.items() if built.differs_from(values.get(path))]
        changed = [path for path in changed if class_of(values.get(path)) in MUTABLE]
        for path in changed:
            is_alias = path not in self._ids and self._is_foreign(values[path])
            if path in self._copiers and not is_alias and not self._guards_resource(path, values):
                self._read_variable(path, values[path], is_thorough=is_thorough)
        for path, course in self._courses.items():
            course.note(values.get(path))
        self._omit_samples(values)
        self._omit_partners(values, changed)
        self._omit_other_helpers(values)
        return any(self._copiers[path].has_missed_change for path in self.present)

    def _omit_partners(self, values: Mapping[Path, Any], changed: Collection[Path]) -> None:
        courses = self._courses
        lists = [path for path in changed if class_of(values[path]) not in DICTS]
        for unsaved in [path for path in changed if path not in self.present]:
            alike = [path for path in lists if path in self.present and courses[path].follows(courses[unsaved])]
            for path in self._starting_over_with(unsaved, alike):
                del self.present[path]

    def _omit_samples(self, values: Mapping[Path, Any]) -> None:
        """Omit each list of samples, such as labels, if a value that starts over may have a row for each of them."""
        samples = [path for path in self.present if self._courses[path].has_samples]
        if not samples:
            return
        unsaved = _rows_of({path: value for path, value in values.items() if path not in self.present})
        others = [rows for path, rows in unsaved.items() if rows != self._first_rows.get(path)]
        for path in samples:
            if any(self._courses[path].rows in rows for rows in others):
                del self.present[path]

    def _omit_other_helpers(self, values: Mapping[Path, Any]) -> None:
        """Give up each recorder of which only a part would come back."""
        if not self._recorded:
            return
        for path, value in values.items():
            if path[:-1] in self.recorders and not self._is_recorded(path, value):
                self.recorders.remove(path[:-1])
        for path in self._recorded:
            if path[:-1] not in self.recorders:
                self.present.pop(path, None)
                self._copiers.pop(path, None)

    def _is_recorded(self, path: Path, member: Any) -> bool:
        if class_of(member) not in (list, deque):
            is_unchanged = self._recorded.get(path, MISSING) is member
            return is_unchanged or (is_number(member) and not is_timer_start(member))
        sample = sample_of(member, len(member), compared=_CHECKED)
        return not sample or (path in self.present and all(map(is_number, sample)))

    def _starting_over_with(self, path: Path, equally_long: list[Path]) -> list[Path]:
        """Return all or none of the partners among `equally_long`, because a script may need equal lengths.

        A list that only rank 0 fills is no partner of one that all ranks fill, which may decide their collectives.
        """
        partners = [other for other in equally_long if self._scope.are_filled_together(path, other)]
        results = (other for other in partners if not self._courses[other].has_samples)
        if any(map(self._scope.is_tested, results)) and not self._scope.is_tested(path):
            return []
        return partners

    def _guards_resource(self, path: Path, values: Mapping[Path, Any]) -> bool:
        guarded = (values[other] for other in self._scope.guarded_by(path, values))
        is_local = self._state.graph.locality.is_local
        return any(is_local(value) and getattr(value, "closed", None) is not True for value in guarded)

    def _read_variable(self, path: Path, value: object, *, is_thorough: bool) -> None:
        self._copiers[path].begin(is_thorough=is_thorough)
        with suppress(NotPlain):  # most such variables are caches or buffers of data
            self.present[path] = self._saved(path, value, self._built[path])

    def _saved(self, path: Path, value: Any, built: _Built | None) -> tuple[Any, ...]:
        copier = self._copiers[path]
        if built is None:
            return tuple(_Saved(is_in_place=False, contents=copier.copy(value)))
        is_in_place = id(value) == built.id
        if built.entries is None or not _has_entries(value):
            return tuple(_Saved(is_in_place, built.first, copier.copy(value)))
        entries: dict[Any, Any] = dict.fromkeys(key for key in built.entries if key not in value)
        for key, entry in value.items():
            inner = built.entries.get(key)
            if (inner is None or inner.differs_from(entry)) and not self._starts_over(path, key, entry):
                copier.check_key(key)
                entries[key] = self._saved(path, entry, inner)
        return tuple(_Saved(is_in_place, entries=entries))

    def _starts_over(self, path: Path, key: object, entry: object) -> bool:
        return type(entry) is bool or is_timer_start(entry) or key in self._scope.timed_keys(path)

    def unchanged_sizes(self) -> dict[Path, int]:
        return {path: built.size for path, built in self._built.items() if not built.has_changed and self.present}

    def find_missed_change(self) -> Path | None:
        """After a fault, return a variable that may have changed although the latest read has not noticed that."""
        return next((path for path in self.present if self._copiers[path].is_outdated()), None)

    # ---- restoring ------------------------------------------------------------------------------------------------

    def write(self, histories: Histories, sizes: Mapping[Path, int]) -> None:
        """Restore a value of `present`. sizes: the `unchanged_sizes` of that time."""
        values = self._scope.read()
        grown = (path for path, size in sizes.items() if path in self._built and self._built[path].size > size)
        reloaded = [values.get(path) for path in grown]
        outdated = self._outdated(histories)
        for path, fields in histories.items():
            present = values.get(path)
            if path not in self._copiers or path in outdated or class_of(present) not in MUTABLE:
                continue
            value = self._restored(path, _Saved(*fields), present, self._built[path], reloaded)
            self._courses[path] = _Course(value)
            if value is not present:
                self._scope.assign(path, value)

    def _outdated(self, histories: Histories) -> set[Path]:
        """Return the variables that name a deleted checkpoint, with their partners."""
        histories = {path: fields for path, fields in histories.items() if path in self._copiers}
        lengths = {path: length_of(_Saved(*fields).contents) for path, fields in histories.items()}
        outdated = set[Path]()
        for path, fields in histories.items():
            file = next(filter(_is_deleted_checkpoint, _added_texts(_Saved(*fields))), None)
            if file is None:
                continue
            alike = [other for other, length in lengths.items() if other != path and 0 < length == lengths[path]]
            paths = [path, *self._starting_over_with(path, alike)]
            outdated.update(paths)
            report_warning(
                f"restore: {label_of(path)} names {file}, which does not exist, so this resume does not restore "
                f"{named(list(map(label_of, paths)))}. To restore a variable in any case, pass it to the loop"
            )
        return outdated

    def _restored(self, path: Path, saved: _Saved, present: Any, built: _Built | None, reloaded: list[Any]) -> Any:
        """Return `present` with the saved contents, or else a new value."""
        may_fill = saved.is_in_place or not (self._is_foreign(present) or (built and built.id == id(present)))
        if saved.entries is None:
            value = created(saved.contents, self._placed)
            if built is not None and class_of(value) in MUTABLE and saved.first not in (None, built.first):
                return present
            if any(_has_first_entry(other, value) for other in reloaded):
                return present
            value = _filled(present, value, may_fill=may_fill)
        else:
            value = present
            if class_of(present) not in DICTS:
                value = dict[Any, Any]()
            if not may_fill:
                value = copy(value)
            self._restore_entries(path, saved.entries, value, built, reloaded)
        if built is not None:
            built.note_change()
            built.first = saved.first
        return value

    def _restore_entries(
        self, path: Path, entries: dict[Any, Any], value: Any, built: _Built | None, reloaded: list[Any]
    ) -> None:
        inner = (built and built.entries) or {}
        for key in [key for key in value if key not in inner and key not in entries]:  # from an epoch's preamble
            if not self._starts_over(path, key, value[key]):
                del value[key]
        for key, fields in entries.items():
            if fields is None:
                value.pop(key, None)
                continue
            saved = _Saved(*fields)
            is_container = class_of(saved.contents) is tuple
            if class_of(value) is defaultdict and value.default_factory and is_container:
                value[key]
            others = [other.get(key) for other in reloaded if class_of(other) in DICTS]
            are_numbers = class_of(value.get(key)) in (int, float) and class_of(saved.contents) in (int, float)
            is_new_option = are_numbers and key in inner and saved.first not in (None, inner[key].first)
            entry = self._restored(path, saved, value.get(key, MISSING), inner.get(key), others)
            if is_new_option and entry != value[key] and is_later_job():
                phrase = override(label_of((*path, key)), value[key], entry)
                log_once(f"restore: {phrase}; to apply a new value, assign it at the top of the loop's body", "warning")
            if entry is not MISSING:
                value[key] = entry

    def _placed(self, tensor: Tensor) -> Tensor:
        return tensor.to(self._state.device_of_type(tensor.device.type), copy=True)


def _may_change(value: object) -> bool:
    return class_of(value) in MUTABLE or is_small_tensor(value) or is_small_array(value)


def _is_recorder(value: object) -> bool:
    others = [member for member in members_of(value) if not is_inert(member) and not is_number(member)]
    has_only_empty_lists = bool(others) and all(class_of(member) in (list, deque) and not member for member in others)
    return is_plain_object(value) and has_only_empty_lists and not any(map(is_timer_start, members_of(value)))


def _has_entries(value: object) -> bool:
    return class_of(value) in DICTS and is_short(value)


def _rows_in(item: Any) -> int:
    if class_of(item) is ndarray or (class_of(item) is Tensor and not item.is_nested):
        return item.shape[0] if item.ndim else 1
    return 1


def _rows_of(values: Mapping[Path, Any]) -> dict[Path, range]:
    """Return how many rows each array and list may have, also inside a dict."""
    dicts = ((path, value) for path, value in values.items() if _has_entries(value))
    entries = {(*path, key): entry for path, value in dicts for key, entry in value.items()}
    rows: dict[Path, range] = {}
    for path, value in (*values.items(), *entries.items()):
        if class_of(value) in (Tensor, ndarray):
            rows[path] = range(_rows_in(value), _rows_in(value) + 1)
        elif class_of(value) in (list, deque) and value:
            largest = max(_rows_in(value[0]), _rows_in(value[-1]))  # the items may be batches
            rows[path] = range(len(value), len(value) * largest + 1)
    return rows


def _added_texts(saved: _Saved) -> Iterator[str]:
    """A list that the set-up has filled is left out, because it may name data in another directory."""
    if saved.first is None:
        yield from texts_in(saved.contents)
    for key, fields in (saved.entries or {}).items():
        if fields is not None:
            yield str(key)
            yield from _added_texts(_Saved(*fields))


def _is_deleted_checkpoint(text: str) -> bool:
    if not _CHECKPOINT_NAME.search(text):
        return False
    return os.path.isdir(os.path.dirname(text) or os.curdir) and not os.path.lexists(text)


def _filled(present: Any, value: Any, *, may_fill: bool) -> Any:
    """A new value keeps the factory of a `defaultdict`, which may be a function of the script."""
    kind = class_of(value)
    if kind not in MUTABLE or class_of(present) is not kind:
        return value
    if kind is defaultdict and not may_fill:
        value.default_factory = value.default_factory or present.default_factory
    if not may_fill or getattr(present, "maxlen", None) != getattr(value, "maxlen", None):
        return value
    if kind in DICTS:
        present.clear()
        present.update(value)
    else:
        refill(present, value)
    return present


def _has_first_entry(other: Any, history: Any) -> bool:
    """Compare texts, because a file has turned tuples into lists."""
    if class_of(other) is not list or class_of(history) is not list or not history:
        return False
    return _as_text(history[0]) in map(_as_text, other)


def _as_text(entry: Any) -> str:
    if class_of(entry) in (list, tuple):
        return str(list(map(_as_text, entry)))
    return str(entry)
