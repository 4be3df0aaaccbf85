"""Applies a record to the objects that a new set-up has built, around the loading of their state dicts.

1. `prepare` applies what the state dicts need to fit: layers, parameters, shapes and parameter groups.
2. The state dicts are loaded.
3. `finish` puts back the containers and objects that the loading has replaced by copies, with the loaded contents. The
   trainer may hold references to them, as to an optimizer's `param_groups`.
4. It applies the other changes. A value that a `load_state_dict` has set stays, because that method may have adapted it
   on purpose, such as to another world size.
"""

from collections.abc import Iterator, Mapping
from functools import cached_property
from types import GeneratorType, MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from ....checkpoint_io.state.comparing import overlaps_itself, same_value
from ....checkpoint_io.state.kinds import has_plain_attributes, has_state_dict
from ....checkpoint_io.state.objects.nodes import (
    MISSING,
    SIZED_FORMS,
    Form,
    HasWorkers,
    Keeper,
    Node,
    Part,
    class_of,
    description,
    is_a,
    is_leaf,
    is_same,
    without_empty,
)
from ....checkpoint_io.state.objects.slots import put, refill, slots_of
from ....checkpoint_io.state.secret_texts import with_own_secrets
from ....checkpoint_io.state.subclasses import is_autograd_leaf
from ....protocol.optional.switches import STATE_SEARCH
from .contents import look_at_all
from .decoding import Decoder, Undecodable, copy_into, replace_data
from .failures import lacks_search
from .record import Action, Aspect, Change, Record, Severity, Tag, UnsavedChange, is_tagged
from .severities import REPEAT
from .tracker import Tracker, describe_hooks, hooks_of
from .worker_copies import worker_copy_of

_REPAIRED = (Form.ATTRIBUTES, Form.DICT, Form.SEQUENCE)
_NOTED = (*_REPAIRED, Form.SET)
_NO_ENTRIES: Mapping[Any, Any] = {}


def can_restore(tracker: Tracker, record: Record) -> bool:
    """Return whether the searches of the saving process and of this one have both worked."""
    if STATE_SEARCH.has_failed:  # a restore uses this code too, where its error would count against the checkpoint
        with tracker.guard:
            tracker.scan()
            tracker.changed_tensors(is_thorough=True)
            look_at_all(tracker.contents.values(), is_thorough=True)
    return not tracker.guard.has_failed and not lacks_search(record.unsaved_changes)


class Restoration:
    """One restore of a record.

    Attributes:
        unsaved_changes: The record's unsaved changes, and the changes that could not be applied.
        unknown: The paths of changed objects that this set-up has not built.
    """

    def __init__(self, tracker: Tracker, record: Record) -> None:
        self.unsaved_changes = list(record.unsaved_changes)
        self.unknown: list[str] = []
        self._tracker = tracker
        self._graph = tracker.graph
        self._record = record
        self._decoder = Decoder(self._graph, record.objects, _Free(tracker, record).includes)
        self._before: dict[Node, Mapping[Any, Any]] = {}
        """The attributes and entries before the state dicts are loaded."""
        self._repeated = set[int]()
        """The `id` of each change that the script has made itself."""
        self._merged: dict[Node, Any] = {}
        """The copy whose contents each node has received."""

    def prepare(self) -> None:
        self._repeated = {id(change) for change in self._record.changes if self._is_repeated(change)}
        for change in self._record.changes:
            if change.is_structure:
                self._apply(change)
        self._note_entries()

    def _note_entries(self) -> None:
        nodes = [node for node in self._graph.nodes.values() if node.form in _NOTED]
        self._before = dict.fromkeys(nodes, _NO_ENTRIES)
        self._before.update((node, self._graph.entries(node)) for node in without_empty(nodes))

    def finish(self, tensors: Mapping[str, Tensor], *, is_same_world: bool) -> None:
        """tensors: those that were saved beside the record."""
        self._decoder.receive(tensors)
        loaded = self._adopt_loaded(is_same_world=is_same_world)
        for change in self._record.changes:
            if not change.is_structure and id(change) not in loaded:
                self._apply(change)

    def _adopt_loaded(self, *, is_same_world: bool) -> set[int]:
        """Conclude a load of state dicts, and return the `id` of each change that it has made."""
        self._repair_copies()
        look_at_all(self._tracker.contents.values(), is_thorough=True)
        self.unsaved_changes = [unsaved for unsaved in self.unsaved_changes if not self._has_loaded(unsaved)]
        later = (change for change in self._record.changes if not change.is_structure)
        loaded = [change for change in later if self._was_loaded(change, is_same_world=is_same_world)]
        for change in loaded:
            self._adopt(change)
        self._before = {}
        self._merged = {}
        return set(map(id, loaded))

    # ---- applying changes -----------------------------------------------------------------------------------------

    def _is_repeated(self, change: Change) -> bool:
        """Return whether the script has made the change itself, by the objects before any change is applied."""
        node = self._graph.nodes.get(change.path)
        if node is None or change.was == change.now or is_tagged(change.key):
            return False
        present = node.value
        if change.action == Action.SET:
            present = self._graph.entries(node).get(change.key, MISSING)
        return description(present) == change.now

    def _apply(self, change: Change) -> None:
        node = self._graph.nodes.get(change.path)
        if change.path in self._tracker.dropped and ".param_groups" in change.path:
            return  # a hook has replaced the groups, and the optimizer's state dict has filled the new ones
        if node is None or not _suits(node, change):
            self.unknown.append(change.path)
            return
        try:
            self._change(node, change)
        except Undecodable as error:
            why = f"has changed, and needs {error}, which the script has not created"
            aspect = Aspect.CONTENTS
            name = node.path
            if change.action == Action.SET:
                aspect = Aspect.SLOT
                name = node.name_of(change.key)
            severity = Severity.COMPUTATION.value
            self.unsaved_changes.append(
                UnsavedChange(node.path, aspect, change.key, name, why, REPEAT, severity, change.was, change.now)
            )

    def _change(self, node: Node, change: Change) -> None:
        value = node.value
        if change.action == Action.SET:
            self._set(node, change)
        elif change.action == Action.FILL:
            self._decoder.fill(value, change.value, is_repeated=id(change) in self._repeated)
            if node in self._tracker.contents:
                self._tracker.contents[node].has_changed = True
        elif change.action == Action.ORDER:
            entries = slots_of(value)
            keys = map(with_own_secrets, change.value)
            refill(value, {key: entries[key] for key in keys if key in entries} | dict(entries))
        elif change.action == Action.RESHAPE:
            _reshape(value, *change.value)
        elif change.action == Action.SHARE:
            replace_data(value, self._decoder.decoded(change.value).data)
        elif change.action == Action.REQUIRES_GRAD:
            value.requires_grad_(change.value)
        elif change.action == Action.WORKERS:
            worker_copy_of(value).inherited.append(self._decoder.decoded(change.value))
        elif describe_hooks(hooks_of(self._graph, node)) != change.now:
            self._set_hooks(node, [self._decoder.decoded(hook) for hook in change.value])

    def _set(self, node: Node, change: Change) -> None:
        key = self._decoder.decoded(change.key)
        present = slots_of(node.value).get(key, MISSING)
        value = self._decoder.decoded(change.value, present, is_repeated=id(change) in self._repeated)
        put(node.value, key, value)
        self._tracker.restored.add((node, key))
        if is_leaf(value) and is_same(node.built.get(key, MISSING), value):
            self._tracker.pin(node, key)  # a later job may build it otherwise again

    def _set_hooks(self, node: Node, wanted: list[Any]) -> None:
        hooks = node.value
        for key, hook in list(hooks.items()):
            if not self._graph.locality.is_local(hook) and not any(is_same(hook, kept) for kept in wanted):
                del hooks[key]
        for hook in wanted:
            if not any(is_same(hook, present) for present in hooks.values()):
                hooks[RemovableHandle(hooks).id] = hook

    # ---- what the state dicts have restored -----------------------------------------------------------------------

    def _is_touched(self, node: Node, key: Any = MISSING) -> bool:
        """Return whether the loading has changed a slot of the node, or without a key, anything about the node."""
        if node.place.keeper is Keeper.NOBODY:
            return False
        parent = self._graph.nodes.get(node.parent)
        was_inside = parent is not None and self._before.get(parent, {}).get(node.keys[-1]) is node.value
        if parent is not None and was_inside and self._graph.entries(parent).get(node.keys[-1]) is not node.value:
            return True
        if node in self._merged and node not in self._before:
            return True
        if node not in self._before:
            return node in self._tracker.contents and self._tracker.contents[node].has_changed
        before = self._before[node]
        now = self._graph.entries(node)
        if key is not MISSING:
            return not is_same(before.get(key, MISSING), now.get(key, MISSING))
        return len(before) != len(now) or not all(is_same(before.get(key, MISSING), now[key]) for key in now)

    def _was_loaded(self, change: Change, *, is_same_world: bool) -> bool:
        node = self._graph.nodes.get(change.path)
        if node is None or change.action not in (Action.SET, Action.FILL):
            return False
        if change.action == Action.SET:
            return not is_tagged(change.key) and self._is_touched(node, change.key)
        if node.form in (Form.TENSOR, Form.ARRAY, Form.GENERATOR) and is_same_world:
            return False
        return self._is_touched(node)

    def _adopt(self, change: Change) -> None:
        node = self._graph.nodes[change.path]
        if change.action == Action.SET and change.key in (own := slots_of(node.value)):
            self._decoder.adopt(change.value, own[change.key], self._merge)
        elif change.action == Action.FILL and node.form is Form.SEQUENCE:
            entry = self._record.objects[change.value[1]]
            if type(entry[2]) is list and len(entry[2]) == len(node.value):
                pairs = zip(entry[2], list(node.value), strict=True)
                refill(node.value, [self._decoder.adopt(encoded, item, self._merge) for encoded, item in pairs])

    def _has_loaded(self, unsaved: UnsavedChange) -> bool:
        node = self._graph.nodes.get(unsaved.path)
        if node is None or unsaved.aspect not in (Aspect.SLOT, Aspect.CONTENTS, Aspect.LEFT_TO_LOAD):
            return False
        if node.form is Form.OPTIMIZER_STATE and node.value:
            return True
        if unsaved.aspect != Aspect.SLOT or unsaved.key is None or is_tagged(unsaved.key):
            return self._is_touched(node)
        built = node.built.get(unsaved.key)
        is_filled = unsaved.is_quiet and type(built) is Node and self._is_touched(built)  # as by `copy_`
        return is_filled or self._is_touched(node, unsaved.key)

    # ---- putting originals back -----------------------------------------------------------------------------------

    @cached_property
    def _rebound(self) -> set[tuple[str, Any]]:
        """The slots into which training has put another object, and with MISSING the sequences that it has changed."""
        later = [change for change in self._record.changes if not change.is_structure]
        slots = [(change.path, change.key) for change in later if change.action == Action.SET]
        slots += [
            (unsaved.path, unsaved.key) for unsaved in self._record.unsaved_changes if unsaved.aspect == Aspect.SLOT
        ]
        slots += [(change.path, MISSING) for change in later if change.action == Action.FILL]
        return {(path, key) for path, key in slots if not is_tagged(key)}

    @cached_property
    def _changed(self) -> set[Node]:
        """The nodes in or below which training has changed anything."""
        paths = {item.path for item in (*self._record.changes, *self._record.unsaved_changes)}
        nodes = (self._graph.nodes[path] for path in paths if path in self._graph.nodes)
        return {outer for node in nodes for outer in self._graph.ancestors(node)}

    def _repair_copies(self) -> None:
        for node, before in self._before.items():
            if not before or not _is_repairable(node):
                continue
            for key, loaded in self._graph.entries(node).items():
                if loaded is not before.get(key, loaded):
                    put(node.value, key, self._merge_slot(node, key, loaded))

    def _merge_slot(self, node: Node, key: Any, loaded: Any) -> Any:
        if (node.path, MISSING) in self._rebound or (is_leaf(key) and (node.path, key) in self._rebound):
            return loaded
        return self._merge(self._before.get(node, {}).get(key, MISSING), loaded)

    def _merge(self, original: Any, loaded: Any) -> Any:
        """Return `original` with the contents of its copy `loaded`, or `loaded` if that is to stay."""
        node = self._graph.node_of(original)
        if node is None or type(loaded) is not type(original) or self._graph.node_of(loaded) is not None:
            return loaded
        if is_a(original, nn.Module | Optimizer | nn.Parameter):
            if node.place.has_saved_weights or len(node.keys) == 1:  # it has been loaded from its own state dict
                return original
            return loaded
        if node in self._merged:
            return original
        if not self._may_receive(node, loaded):
            return loaded
        self._merged[node] = loaded
        self._receive(node, loaded)
        return original

    def _may_receive(self, node: Node, loaded: Any) -> bool:
        original = node.value
        if node.form is Form.TENSOR:
            is_alike = (original.shape, original.dtype, original.device) == (loaded.shape, loaded.dtype, loaded.device)
            is_plain = type(original) is Tensor and not original.is_sparse
            return is_alike and is_plain and is_autograd_leaf(original) and not overlaps_itself(original)
        if node.form is Form.ARRAY:
            return (original.shape, original.dtype) == (loaded.shape, loaded.dtype) and original.flags.writeable
        if node.form is Form.ATTRIBUTES:
            if node.only is not None or not has_plain_attributes(class_of(original)):
                return False
            if any(type(inner) in (GeneratorType, MethodType) for inner in slots_of(loaded).values()):
                return False  # a generator or a method would go on using the copy
        elif node.form not in (*SIZED_FORMS, Form.BULK, Form.OPTIMIZER_STATE):
            return False
        if is_a(original, tuple) or getattr(original, "maxlen", None) != getattr(loaded, "maxlen", None):
            return False
        # What training has not changed may be the script's options, which a state dict must not overwrite.
        is_of_optimizer = node.form is Form.OPTIMIZER_STATE or "param_groups" in node.keys
        return node in self._changed or is_of_optimizer or has_state_dict(original) or same_value(original, loaded)

    def _receive(self, node: Node, loaded: Any) -> None:
        original = node.value
        if node.form is Form.TENSOR:
            copy_into(original, loaded)
        elif node.form is Form.ARRAY:
            original[...] = loaded
        elif node.form in (Form.SET, Form.BULK, Form.OPTIMIZER_STATE):
            refill(original, loaded)
        elif node.form is Form.SEQUENCE:
            refill(original, [self._merge_slot(node, index, item) for index, item in enumerate(loaded)])
        else:
            merged = {key: self._merge_slot(node, key, inner) for key, inner in slots_of(loaded).items()}
            if node.form is Form.ATTRIBUTES:  # a pickle may leave attributes out
                merged = {**slots_of(original), **merged}
            refill(original, merged)


def _is_repairable(node: Node) -> bool:
    if node.is_registry or node.only is not None:
        return False
    return node.place.keeper is Keeper.STATE_DICT and node.form in _REPAIRED


def _reshape(tensor: Tensor, shape: tuple[int, ...], dtype: torch.dtype) -> None:
    if tensor.shape != shape:
        replace_data(tensor, torch.zeros(shape, dtype=dtype, device=tensor.device))
    elif tensor.dtype != dtype:
        replace_data(tensor, tensor.detach().to(dtype))


def _suits(node: Node, change: Change) -> bool:
    """Return whether the object at the change's path is of the kind that it was in the saving process."""
    if node.place.part is Part.DATA and _is_other_data(node, change):
        return False
    if change.action == Action.SET:
        return node.form is Form.DICT or (node.form is Form.ATTRIBUTES and type(change.key) is str)
    if change.action == Action.FILL:
        return description(node.value).split()[:2] == change.now.split()[:2]
    if change.action == Action.WORKERS:
        return is_a(node.value, HasWorkers)
    forms = {Action.ORDER: Form.DICT, Action.HOOKS: Form.HOOKS}
    return node.form is forms.get(change.action, Form.TENSOR)


def _is_other_data(node: Node, change: Change) -> bool:
    """Return whether this set-up has built a container of another size, such as a rank's share in another world."""
    built: Any = node
    if change.action == Action.SET and is_leaf(change.key):
        built = node.built.get(change.key)
    elif change.action != Action.FILL:
        return False
    is_sized = type(built) is Node and built.form in (Form.SEQUENCE, Form.BULK, Form.TENSOR, Form.ARRAY)
    return is_sized and bool(change.was) and built.description not in (change.was, change.now)


class _Free:
    """The built objects that have no place once the record is applied, and so may become new objects."""

    def __init__(self, tracker: Tracker, record: Record) -> None:
        self._graph = tracker.graph
        self._record = record
        self._dropped = set(record.dropped)

    def includes(self, value: Any) -> bool:
        node = self._graph.node_of(value)
        if node is None:
            return False
        # A script that replaces a parameter also assigns the new one to its variable, which a resume skips.
        return node.path in self._dropped or (is_a(value, nn.Parameter) and node.path not in self._kept)

    @cached_property
    def _kept(self) -> set[str]:
        changes = self._record.changes
        filled = {change.path for change in changes if change.action == Action.FILL}
        slots = {(change.path, repr(change.key)) for change in changes if change.action == Action.SET}
        kept = set(_built_paths([[change.value for change in changes], self._record.objects]))
        for node in self._graph.nodes.values():
            if node.path in filled or node.path in self._dropped:
                continue
            for key, built in node.built.items():
                if type(built) is Node and not (is_leaf(key) and (node.path, repr(key)) in slots):
                    kept.add(built.path)
        return kept | {root.path for root in self._graph.roots.values()}


def _built_paths(encoded: Any) -> Iterator[str]:
    if not is_tagged(encoded):
        return
    if len(encoded) == 2 and type(encoded[0]) is str and encoded[0] == Tag.BUILT and type(encoded[1]) is str:
        yield encoded[1]
        return
    for inner in encoded:
        yield from _built_paths(inner)
