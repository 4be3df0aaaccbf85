"""Applies a record in a framework's own order, which alternates between building, loading and running hooks.

Lightning loads the model before it creates the optimizers, for example. So each load is prepared with the changes whose
objects exist by then. All other changes wait for `complete`, which follows the hooks that a resume repeats. Those hooks
therefore see the attributes that they saw in the first round, and set up their files and handles again.
"""

from collections.abc import Collection, Generator, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from ....checkpoint_io.state.objects.nodes import MISSING, Slot, description
from .record import Action, Change, Record, Shape, Tag, is_tagged
from .repeats import LoadedWeights
from .restoring import Restoration
from .tracker import Tracker

_EMPTY = (description(None), description(MISSING))


class PhasedRestoration(Restoration):
    """Call `receive`, `loading` around each load, and `complete` at the end.

    Attributes:
        postpones_layers: New and replaced layers and parameters wait, because the optimizers have yet to be built.
    """

    def __init__(self, tracker: Tracker, record: Record) -> None:
        super().__init__(tracker, record)
        self._unprepared = [change for change in record.changes if change.is_structure]
        self.postpones_layers = False
        self._loaded = set[int]()
        """The `id` of each change that a `load_state_dict` has made."""

    def prepare(self) -> None:
        """Do nothing, because each load is prepared by itself."""

    def lacks_layers(self) -> bool:
        """Return whether the model has yet to get layers or parameters that its state dict needs."""
        return any(self._sets_layer(change) and not self._is_repeated(change) for change in self._unprepared)

    def _sets_layer(self, change: Change) -> bool:
        node = self._graph.nodes.get(change.path)
        return node is not None and node.is_registry and node.keys[-1] != "_buffers"

    def _prepare_load(self) -> None:
        ready = [change for change in self._unprepared if self._is_ready(change)]
        done = set(map(id, ready))
        self._unprepared = [change for change in self._unprepared if id(change) not in done]
        self._repeated.update(id(change) for change in ready if self._is_repeated(change))
        for change in ready:
            self._apply(change)

    def _is_ready(self, change: Change) -> bool:
        node = self._graph.nodes.get(change.path)
        if node is None or (self.postpones_layers and self._sets_layer(change)):
            return False
        if _is_reference(change) and change.was in _EMPTY and not node.is_structure:
            return False  # a hook may take the reference for a sign that it has run before
        return all(path in self._graph.nodes for path in self._needed_paths(change))

    def _needed_paths(self, change: Change) -> Iterator[str]:
        """Yield the paths of the built objects that a change refers to."""
        pending = [change.key, change.value]
        if change.action == Action.HOOKS:
            pending = list(change.value)
        seen = set[int]()
        while pending:
            encoded = pending.pop()
            if not is_tagged(encoded):
                continue
            if encoded[0] in (Tag.BUILT, Tag.ADDRESS):
                yield encoded[1]
            elif encoded[0] == Tag.NEW and encoded[1] not in seen:
                seen.add(encoded[1])
                pending += _encoded_values(self._record.objects[encoded[1]])

    def receive(self, tensors: Mapping[str, Tensor]) -> None:
        """Take the tensors that were saved beside the record."""
        self._decoder.receive(tensors)

    @contextmanager
    def loading(self, *, is_same_world: bool) -> Generator[None]:
        """Wrap a block that loads state dicts."""
        self._prepare_load()
        self._note_entries()
        yield
        self._loaded |= self._adopt_loaded(is_same_world=is_same_world)

    def values(self) -> dict[Slot, Any]:
        """Return the encoded value of each slot that the record sets."""
        slots = ((self._slot_of(change), change) for change in self._record.changes if change.action == Action.SET)
        return {slot: change.value for slot, change in slots if slot is not None}

    def loaded_weights(self, entries: Collection[str]) -> LoadedWeights:
        return LoadedWeights(self._tracker, self._record, entries)

    def unfrozen(self) -> list[Tensor]:
        """Return the frozen tensors that training had made trainable, even if only for some time."""
        changes = (change for change in self._record.changes if change.action == Action.REQUIRES_GRAD)
        nodes = (self._graph.nodes.get(change.path) for change in changes)
        return [node.value for node in nodes if node in self._tracker.tensors and not node.value.requires_grad]

    def complete(self, *, overwritten: Collection[Slot], kept: Collection[Slot], filled: Collection[Slot]) -> None:
        """Apply the remaining changes.

        overwritten: the slots that the repeated hooks have changed, and with MISSING their nodes.
        kept: the slots that keep their present value.
        filled: the slots whose present object receives the saved contents.
        """
        unprepared = set(map(id, self._unprepared))
        for change in self._record.changes:
            slot = self._slot_of(change)
            is_applied = id(change) in self._loaded or (change.is_structure and id(change) not in unprepared)
            if slot in kept or (is_applied and not (slot in overwritten and _may_be_repeated(change))):
                continue
            if slot in filled:
                self._repeated.add(id(change))
            self._apply(change)
            if slot is not None and change.action == Action.REQUIRES_GRAD:
                self._tracker.pin_requires_grad(slot[0])

    def _slot_of(self, change: Change) -> Slot | None:
        node = self._graph.nodes.get(change.path)
        if node is None:
            return None
        if change.action == Action.SET and not is_tagged(change.key):
            return node, change.key
        return node, MISSING


def _is_reference(change: Change) -> bool:
    return change.action == Action.SET and is_tagged(change.value) and change.value[0] == Tag.BUILT


def _may_be_repeated(change: Change) -> bool:
    """New layers and parameters are decoded only once, because their state dicts have been loaded into them."""
    return not change.is_structure or change.action == Action.HOOKS or _is_reference(change)


def _encoded_values(entry: list[Any]) -> list[Any]:
    shape, _, data, *_ = entry
    if shape in (Shape.OBJECT, Shape.DICT):
        return [encoded for pair in data for encoded in pair]
    if shape in (Shape.SEQUENCE, Shape.TUPLE, Shape.METHOD, Shape.PARTIAL):
        return data
    return []
