"""Decides which objects in a loop's own variables are saved, and in which form."""

import enum
from collections import Counter
from collections.abc import Collection, Mapping
from types import FunctionType
from typing import Any, NamedTuple

from torch import nn
from torch.jit import ScriptModule

from ....checkpoint_io.state.kinds import UnsavableState
from ....checkpoint_io.state.objects.nodes import class_of, is_a, is_leaf
from ....checkpoint_io.state.subclasses import address_of
from ....protocol.host.notes import described
from .built_objects import DormantObject, check_savable, entry_for
from .grown_buffers import BuiltBuffers, Grown
from .holdings import (
    CONTAINERS,
    SHORT,
    PassedState,
    is_data,
    is_plain_object,
    is_stateful_object,
    members_of,
    wraps_training,
)
from .numbers import OwnNumbers
from .scope import LoopScope, Path, label_of
from .whole_objects import Surroundings, WholeObject

OBJECTS = "perdure_objects"
"""Begins the name of each object's entry in a state."""
_MOST_EDITS = 4
"""Guarded data that steps change in place more often would slow each step, and is left to `histories.py`."""


class Look(enum.Enum):
    """How closely the objects are examined; see `built_objects.py`."""

    STEP = enum.auto()
    SURVEY = enum.auto()
    CHECKPOINT = enum.auto()


class Listing(NamedTuple):
    """The objects that one rank has saved.

    built: those with a state dict.
    whole: the others, each with whether it is the set-up's object, which a resume fills in place.
    lost: why each of the remaining ones could not be saved.
    grown: the buffers of the first kind that have other shapes than after the set-up.
    """

    built: list[Path]
    whole: dict[Path, bool]
    lost: dict[Path, str]
    grown: Mapping[Path, Grown] = {}


def entry_name(path: Path) -> str:
    return f"{OBJECTS}.{label_of(path)}"


class OwnObjects:
    """Follows the objects from the loop's beginning.

    Attributes:
        entries: What a state must hold, by the path of its variable.
        lost: As in `Listing`.
    """

    def __init__(self, scope: LoopScope, values: Mapping[Path, Any], state: PassedState, numbers: OwnNumbers) -> None:
        self._scope = scope
        self._numbers = numbers
        self._state = state
        self._built_ids = {path: id(value) for path, value in values.items()}
        """Of the variables that still have the value of the set-up."""
        self._built_leaves = list(filter(is_leaf, values.values()))
        """Keeps their IDs from being used again."""
        self._definitions = {path: value for path, value in values.items() if _is_local_definition(value)}
        self._dormant: dict[Path, DormantObject] = {}
        self._built: dict[Path, Any] = {}
        """The objects of the set-up that are saved by their state dicts."""
        self._aliases = set[Path]()
        """The objects of the set-up that need no further look: those whose tensors another one has, and lost ones."""
        self._signs: dict[Path, tuple[int, ...]] = {}
        """Of the values that were examined last, and are not saved."""
        self._guards = set[Path]()
        """The numbers and histories that were saved at that time."""
        self._edits = Counter[Path]()
        self.entries: dict[Path, object] = {}
        self.lost: dict[Path, str] = {}
        self._watch_built(values)
        self._buffers = {path: BuiltBuffers(values[path]) for path in self._dormant if _is_eager_module(values[path])}

    def _watch_built(self, values: Mapping[Path, Any]) -> None:
        """Of several variables with the same tensors, watch only one.

        That is the largest object with a state dict, or else the innermost container, to which others can refer.
        """
        candidates = {path: value for path, value in values.items() if self._is_candidate(path, value)}
        tensors = {path: self._state.own_tensors(value) for path, value in candidates.items()}

        ids = set(map(id, candidates.values()))

        def precedence(path: Path) -> tuple[int, bool, int, str]:
            if is_stateful_object(values[path]):
                return -len(tensors[path]), False, len(path), label_of(path)
            is_outer = not ids.isdisjoint(map(id, members_of(values[path])))
            return len(tensors[path]), is_outer, len(path), label_of(path)

        claimed = set[int]()
        for path in sorted(candidates, key=precedence):
            addresses = {address_of(tensor) or id(tensor) for tensor in tensors[path]}
            if addresses and addresses <= claimed:
                self._aliases.add(path)
            else:
                claimed |= addresses
                self._dormant[path] = DormantObject(values[path], tensors[path], self._state)

    def _is_candidate(self, path: Path, value: object) -> bool:
        """The members of a holder are examined in its place, unless it has a state dict and tensors of its own."""
        if self._state.has(value):
            return False
        if is_a(value, nn.Module):
            return True
        if is_stateful_object(value):
            return not wraps_training(value, self._state) and self._state.has_own_tensors(value)
        return not self._scope.is_holder(path) and self._state.holds_weights(value)

    # ---- saving ---------------------------------------------------------------------------------------------------

    def look(self, values: Mapping[Path, Any], look: Look, histories: Collection[Path]) -> bool:
        """Update `entries`. Return whether they now hold something else. histories: those that are saved."""
        before = dict(self.entries)
        guards = {*self._numbers.saved_paths, *histories}
        if self._guards != guards:
            self._guards = guards
            self._signs.clear()
        has_changed = False
        if look is Look.CHECKPOINT and (self._dormant or self.entries):
            self._state.forget_addresses()
        for path in [path for path in (*self.entries, *self._dormant, *self.lost) if path not in values]:
            self._forget(path)
        for path, value in values.items():
            if self._built_ids.get(path, id(value)) != id(value):
                self._forget(path)
            if (_may_hold_weights(value) or self._is_guarded(path, value)) and not self._is_inside_object(path):
                has_changed |= self._look_at(path, value, values, look)
            elif path in self.entries or path in self.lost:
                self._forget(path)
        return has_changed or before != self.entries

    def _forget(self, path: Path) -> None:
        for known in (self._built_ids, self._dormant, self._built, self._buffers, self._signs, self.entries, self.lost):
            known.pop(path, None)
        self._aliases.discard(path)

    def _is_guarded(self, path: Path, value: object) -> bool:
        """Return whether training has assigned `value`, which is neither a number nor a flag, behind a saved guard."""
        if path in self._built_ids or value is None or type(value) is bool or self._numbers.is_number(value):
            return False
        if path in self._guards and not is_a(value, dict):  # it is a history
            return False
        return self._scope.is_guarded_by(path, self._guards) and not self._scope.is_of_one_job(path)

    def _is_inside_object(self, path: Path) -> bool:
        return any(path[:end] in self.entries or path[:end] in self._dormant for end in range(1, len(path)))

    def _look_at(self, path: Path, value: Any, values: Mapping[Path, Any], look: Look) -> bool:
        """Return whether the stored form of a whole object has changed."""
        if path in self._built and path not in self.entries:  # a restore has left it out
            self._add_built(path, value)
        if path in self._built or path in self._aliases:
            return False
        if path in self._dormant:
            if not self._has_awoken(self._dormant[path], value, look):
                return False
            del self._dormant[path]
            if is_stateful_object(value):
                self._save_built(path, value)
                return False
            return self._save_whole(path, value, values)
        whole = self.entries.get(path)
        if isinstance(whole, WholeObject) and whole.is_current(value) and look is not Look.CHECKPOINT:
            return False
        sign = _sign_of(value)
        if self._signs.get(path) == sign and look is not Look.CHECKPOINT:
            return False
        self.lost.pop(path, None)
        if self._must_store_whole(path, value):
            return self._save_whole(path, value, values)
        self._edits[path] += isinstance(whole, WholeObject) and whole.value is value and not whole.is_current(value)
        if self._edits[path] <= _MOST_EDITS and self._is_guarded(path, value) and is_data(value):
            has_changed = self._save_whole(path, value, values, is_weights=False)
            self.lost.pop(path, None)  # most such data serves only a log
            return has_changed
        self.entries.pop(path, None)
        self._signs[path] = sign
        return False

    def _has_awoken(self, dormant: DormantObject, value: object, look: Look) -> bool:
        if look is Look.CHECKPOINT:
            return dormant.has_changed(value)
        return dormant.has_changed_in_step(value, is_survey=look is Look.SURVEY)

    def _must_store_whole(self, path: Path, value: object) -> bool:
        state = self._state
        if path in self._built_ids and (state.has(value) or self._scope.is_holder(path)):
            return False
        if not state.holds_weights(value):
            return False
        if state.has(value) or class_of(value) in CONTAINERS or path in self.entries:
            return True
        state.forget_addresses()
        return state.has_own_tensors(value)  # a new wrapper of the model is for the script to create again

    def _save_built(self, path: Path, value: object) -> None:
        try:
            check_savable(value, label_of(path))
        except Exception as error:  # the script's own `state_dict` may raise anything
            self._aliases.add(path)
            self.lost[path] = described(error)
            return
        self._add_built(path, value)

    def _add_built(self, path: Path, value: object) -> None:
        self._built[path] = value
        self.entries[path] = entry_for(value, self._state)

    def _save_whole(self, path: Path, value: object, values: Mapping[Path, Any], *, is_weights: bool = True) -> bool:
        whole = self.entries.get(path)
        if not isinstance(whole, WholeObject):
            whole = WholeObject()
            self._state.forget_addresses()
        try:
            has_changed = whole.store(value, self._surroundings(path, values), is_weights=is_weights)
        except Exception as error:  # pickling runs the script's code, which may raise anything
            self.entries.pop(path, None)
            self._signs[path] = _sign_of(value)
            self.lost[path] = described(error)
            return True
        self._signs.pop(path, None)
        self.entries[path] = whole
        return has_changed

    def _surroundings(self, own: Path, values: Mapping[Path, Any]) -> Surroundings:
        """A resume creates the whole objects in the order of `entries`, so each may refer to the earlier ones."""
        built = (path for path in (*self._dormant, *self._built, *self._aliases) if path != own and path in values)
        variables = self._definitions | {path: values[path] for path in built}
        for path, entry in self.entries.items():
            if path == own:
                break
            if isinstance(entry, WholeObject):
                variables[path] = entry.value
        return Surroundings(self._state, variables)

    def listing(self) -> Listing:
        whole = {path: path in self._built_ids for path in self.entries if path not in self._built}
        grown = {path: self._buffers[path].grown() for path in self._built if path in self._buffers}
        return Listing(list(self._built), whole, dict(self.lost), grown)

    def is_saved_whole(self, value: object) -> bool:
        if is_leaf(value):  # other variables may have the same one
            return False
        return any(isinstance(entry, WholeObject) and entry.value is value for entry in self.entries.values())

    def has_saved_member(self, holder: Path) -> bool:
        """Return whether `holder` is saved, or has a member that is."""
        return any(path[: len(holder)] == holder for path in self.entries)

    def find_missed_change(self) -> Path | None:
        """After a fault, return an object that has changed although the latest look has not noticed that."""
        for path, dormant in self._dormant.items():
            if dormant.has_other_sample():
                return path
        for path, entry in self.entries.items():
            if isinstance(entry, WholeObject) and entry.is_outdated():
                return path
        return None

    # ---- restoring ------------------------------------------------------------------------------------------------

    def expect(self, listing: Listing, values: Mapping[Path, Any]) -> Collection[Path]:
        """Make `entries` receive the listed objects. Return those that this set-up has not built."""
        absent = [path for path in listing.built if not is_stateful_object(values.get(path))]
        self.entries = {}
        for path in listing.built:
            if path not in absent and not self._state.has(values[path]):
                self._dormant.pop(path, None)
                if path in self._buffers:
                    self._buffers[path].grow(listing.grown.get(path, {}), self._state.device_of_type)
                self._add_built(path, values[path])
        for path in listing.whole:
            self._dormant.pop(path, None)
            self._built.pop(path, None)
            self.entries[path] = WholeObject()
        return absent

    def assign_whole(self, listing: Listing, paths: Collection[Path]) -> dict[Path, str]:
        """Create those restored whole objects that are in `paths`, and assign them. Return why any has failed."""
        failures: dict[Path, str] = {}
        self._state.forget_addresses()
        for path, is_built in listing.whole.items():
            if path not in paths:
                del self.entries[path]
                continue
            try:
                self._assign(path, is_built=is_built)
            except Exception as error:  # as in `_save_whole`
                self.entries.pop(path, None)
                failures[path] = described(error)
        return failures

    def _assign(self, path: Path, *, is_built: bool) -> None:
        whole = self.entries[path]
        assert isinstance(whole, WholeObject)
        values = self._scope.read()
        surroundings = self._surroundings(path, values)
        present = values.get(path)
        if is_built:
            may_fill = self._built_ids.get(path) == id(present)
        else:  # the code before a batch loop may have created it again
            may_fill = id(present) not in self._built_ids.values() and not self._state.has(present)
        reused = None
        if may_fill and _may_hold_weights(present) and not is_a(present, tuple):
            reused = present
        value = whole.create(surroundings, reused)
        if value is not present and not self._scope.assign(path, value):
            raise UnsavableState("the script has no such variable, or perdure cannot assign to it")
        if self._built_ids.get(path) != id(value):
            self._built_ids.pop(path, None)
        self._aliases.discard(path)
        whole.store(value, surroundings, is_weights=self._state.holds_weights(value))


def _may_hold_weights(value: object) -> bool:
    return class_of(value) in CONTAINERS or is_stateful_object(value) or is_plain_object(value)


def _is_eager_module(value: object) -> bool:
    return is_a(value, nn.Module) and not is_a(value, ScriptModule)


def _sign_of(value: object) -> tuple[int, ...]:
    """Return numbers that differ once a value has other members. A new one may get the `id` of a freed one."""
    members = members_of(value)
    if len(members) > SHORT:
        return id(value), len(members)
    return id(value), *map(id, members), *(id(class_of(member)) for member in members)


def _is_local_definition(value: Any) -> bool:
    return is_a(value, type | FunctionType) and "<" in value.__qualname__
