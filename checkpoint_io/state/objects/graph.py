"""The walk: lists every object that a state's entries refer to, with a path that is the same in every process.

The walk is breadth first, and enters each object once. It calls no `state_dict`, reads no tensor and runs no property
of the trainer. A long container is one node whose items are not entered, so the size of a dataset does not matter.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from types import MethodType
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from ..kinds import SCALARS, attributes_of, has_state_dict, is_attribute_object, is_power_sgd_state
from .classifying import classify
from .nodes import (
    HOOKS,
    MISSING,
    NOT_PERSISTENT,
    REGISTRIES,
    SIZED_FORMS,
    Form,
    Keeper,
    Node,
    Part,
    Place,
    class_of,
    description,
    has_slots,
    is_a,
    is_leaf,
    items_in,
    items_of,
    own_dict,
)
from .process import Locality

_DATA_NODES = 5_000
"""How many objects are entered in the data, and in the entries that a checkpoint holds whole."""
_DATA_ITEMS = 5_000
"""How many items are entered in their containers that are longer than `_SHORT`. Further such containers are bulk."""
_SHORT = 16
_NODES = 1_000_000
_DEPTH = 10_000
"""Deeper objects are not entered. Each node has its whole path, so a chain of this length needs about 600 MB."""
_OWN_CONTAINERS = (
    *((name, Form.DICT, True) for name in REGISTRIES),
    *((name, Form.HOOKS, False) for name in HOOKS),
    (NOT_PERSISTENT, Form.SET, True),
)
"""The name, the form and `is_structure` of the containers that a module may have."""
_EMPTY_DESCRIPTIONS: dict[type, str] = {kind: description(kind()) for kind in (dict, OrderedDict, set)}


class Graph:
    """The nodes of a state's entries.

    Attributes:
        roots: The nodes of the entries, by name.
        nodes: All nodes by their path, in the order of the walk.
        local_classes: The classes of the objects that are defined inside a function, by their qualified name.
    """

    def __init__(
        self,
        locality: Locality | None = None,
        *,
        is_shallow: bool = False,
        is_foreign: Callable[[object], bool] | None = None,
    ) -> None:
        """is_shallow: list only the containers and attribute objects that a checkpoint holds whole.
        is_foreign: selects the objects that get a path but are not entered, because they belong to something else.
        """
        self.locality = locality or Locality()
        self.roots: dict[str, Node] = {}
        self.nodes: dict[str, Node] = {}
        self.local_classes: dict[str, type] = {}
        self._by_id: dict[int, Node] = {}
        self._is_shallow = is_shallow
        self._is_foreign = is_foreign
        self._counts = dict[object, int]()
        self._data_items = 0
        self._whole = deque[Node]()
        """Nodes to enter first, so that an object that is also an entry gets the path and the keeper of that."""
        self._others = deque[Node]()

    def node_of(self, value: object) -> Node | None:
        return self._by_id.get(id(value))

    def node_at(self, address: int) -> Node | None:
        """Return the node of the object whose `id` is `address`."""
        return self._by_id.get(address)

    def ancestors(self, node: Node) -> Iterator[Node]:
        """Yield `node` and the nodes on its path, from the innermost one."""
        found: Node | None = node
        while found is not None:
            yield found
            found = self.nodes.get(found.parent)

    def add(
        self, entries: Mapping[str, Any], keeper: Keeper = Keeper.CHECKPOINT, part: Part = Part.OTHER
    ) -> list[Node]:
        """Walk these entries, and return the new nodes."""
        known = len(self.nodes)
        for name in sorted(entries, key=lambda name: self._precedence(entries[name])):
            root = self._reach(entries[name], str(name), None, name, Place(part, keeper))
            if type(root) is Node:
                self.roots[name] = root
        return self._finish_walk(known)

    def add_inside(self, node: Node, key: Any, value: Any) -> list[Node]:
        """Take `value` as what an attribute or entry of `node` was built with, and return the new nodes."""
        known = len(self.nodes)
        node.built[key] = self._reach(value, node.name_of(key), node, key, self._place_inside(node, key))
        return self._finish_walk(known)

    def _finish_walk(self, known: int) -> list[Node]:
        while self._whole or self._others:
            self._enter((self._whole or self._others).popleft())
        return list(islice(self.nodes.values(), known, None))

    def _precedence(self, entry: object) -> int:
        """A model that is also passed without its wrapper must be reached through that."""
        if not is_a(entry, nn.Module):
            return 2
        return int(not self.locality.traits(type(entry)).is_manager)

    def forget(self, node: Node) -> None:
        """Drop the reference to a node's object. Every slot that was built with it then counts as changed."""
        self._by_id.pop(id(node.value), None)
        self.nodes.pop(node.path, None)
        node.value = MISSING
        node.built = {}

    def entries(self, node: Node) -> dict[Any, Any]:
        """Return the present attributes or entries of a node's object."""
        value = node.value
        if node.form is Form.ATTRIBUTES:
            return _attributes(node)
        if node.form in (Form.DICT, Form.OPTIMIZER_STATE):
            return items_of(value)
        if node.form is Form.SET:
            return dict.fromkeys(value)
        if node.form is Form.HOOKS:
            return dict(enumerate(self.locality.effective_hooks(list(value.values()))))
        if class_of(value) is partial:
            return {"func": value.func, "args": value.args, "keywords": value.keywords}
        if class_of(value) is MethodType:
            return {"self": value.__self__}
        if node.form in (Form.SEQUENCE, Form.FIXED):
            return dict(enumerate(items_in(value)))
        return {}

    # ---- walking --------------------------------------------------------------------------------------------------

    def _reach(self, value: Any, path: str, parent: Node | None, key: Any, place: Place) -> Any:
        """Return what stands for `value` in `Node.built`, and add its node if it is new."""
        if is_leaf(value):
            return value
        address = id(value)  # only once, because each call runs the process's audit hooks
        known = self._by_id.get(address)
        if known is not None:
            return known
        if self._is_shallow and not is_a(value, dict | list | tuple | deque) and not is_attribute_object(value):
            return MISSING
        if self._wraps_one_module(value):  # so that a later job may add or remove the wrapper
            path += "(wrapper)"
        while path in self.nodes:
            path += "'"
        node = Node(value, Form.OPAQUE, path, "", (key,), place, description(value), {})
        if parent is not None:
            node.parent = parent.path
            node.keys = (*parent.keys, key)
        self.nodes[path] = node
        self._by_id[address] = node
        if self._is_foreign is None or not self._is_foreign(value):
            self._schedule(node, parent, key)
        return node

    def _schedule(self, node: Node, parent: Node | None, key: Any) -> None:
        """Classify a new node, and decide when it is entered."""
        value = node.value
        place = node.place
        try:
            classify(node, parent, key, self.locality)
        except Exception:  # a proxy or a lazy container may raise any error, which must not end a job
            node.form = Form.OPAQUE
        if self._is_shallow:
            node.place = place
        if is_a(value, nn.Module) or node.is_registry:
            self._enter_layers(node)
        elif node.place.keeper is Keeper.CHECKPOINT:
            self._whole.append(node)
        else:
            self._others.append(node)

    def _wraps_one_module(self, value: Any) -> bool:
        if not is_a(value, nn.Module) or is_a(value, torch.jit.ScriptModule):
            return False
        return self.locality.is_local(value) and len(value._modules) == 1

    def _enter_layers(self, node: Node) -> None:
        """Reach a module's layers and tensors at once, so that their paths lead through it and not its optimizer."""
        if node.is_registry:
            self._enter(node)
        elif is_a(node.value, torch.jit.ScriptModule):
            self._others.append(node)
        elif node.form is Form.ATTRIBUTES:
            self._reach_own_containers(node)
            self._others.append(node)

    def _reach_own_containers(self, module: Node) -> None:
        """A shortcut of `_reach` for the empty containers of a module, which are most of a model's nodes."""
        attributes = own_dict(module.value)
        for name, form, is_structure in _OWN_CONTAINERS:
            value = attributes.get(name)
            if value is None or (module.only is not None and name not in module.only and not is_structure):
                continue
            path = f"{module.path}.{name}"
            if len(value) or (address := id(value)) in self._by_id or path in self.nodes:
                self._reach(value, path, module, name, module.place)
                continue
            text = _EMPTY_DESCRIPTIONS.get(value.__class__) or description(value)
            node = Node(value, form, path, module.path, (*module.keys, name), module.place, text, {})
            node.is_structure = is_structure
            self.nodes[path] = node
            self._by_id[address] = node

    def _enter(self, node: Node) -> None:
        if len(node.keys) > _DEPTH and not node.is_structure:
            node.form = Form.OPAQUE
            return
        if node.form is Form.OPTIMIZER_STATE or (not node.is_structure and self._is_exhausted(node)):
            return
        try:
            entries = self.entries(node)
        except Exception:  # as in `_schedule`
            node.form = Form.OPAQUE
            return
        if node.form is Form.SET:
            node.built = entries
            return
        kind = class_of(node.value)
        if "<" in kind.__qualname__:
            self.local_classes[kind.__qualname__] = kind
        pickled = _pickled_attributes(node)
        for position, (key, value) in enumerate(entries.items()):
            if type(value) in SCALARS:
                node.built[key] = value
                continue
            if (known := self._by_id.get(id(value))) is not None:
                node.built[key] = known
                continue
            place = self._place_inside(node, key)
            if key in pickled and pickled[key] is value:
                place = place._replace(keeper=Keeper.CHECKPOINT)
            node.built[key] = self._reach(value, self._path_inside(node, key, position), node, key, place)

    def _is_exhausted(self, node: Node) -> bool:
        """Count a node that is about to be entered. Beyond the limit for its kind, make it opaque instead."""
        is_data = node.place.part is Part.DATA or node.place.keeper is Keeper.CHECKPOINT
        group = (is_data, node.place.part)
        limit = _NODES
        if is_data:
            limit = _DATA_NODES
        if node.place.part is Part.DATA and self._has_too_many_items(node):
            node.form = Form.BULK
            return True
        if (count := self._counts.get(group, 0)) < limit:
            self._counts[group] = count + 1
            return False
        if node.form in (Form.ATTRIBUTES, *SIZED_FORMS) and not has_state_dict(node.value):
            node.form = Form.OPAQUE
            return True
        return False

    def _has_too_many_items(self, node: Node) -> bool:
        if node.form not in (Form.DICT, Form.SEQUENCE) or len(node.value) <= _SHORT:
            return False
        self._data_items += len(node.value)
        return self._data_items > _DATA_ITEMS

    def _path_inside(self, node: Node, key: Any, position: int) -> str:
        if node.is_registry and node.keys[-1] == "_modules" and node.parent.endswith("(wrapper)"):
            return node.parent.removesuffix("(wrapper)")
        is_address = type(key) is int and key in self._by_id
        if is_address or not is_leaf(key):
            return f"{node.path}[#{position}]"
        return node.name_of(key)

    def _place_inside(self, node: Node, key: Any) -> Place:
        """Only registries, an optimizer's state and wrappers pass on that their weights are saved."""
        place = node.place
        if not place.has_saved_weights:
            return place
        if node.is_registry:
            is_saved = key not in own_dict(self.nodes[node.parent].value).get(NOT_PERSISTENT, ())
        elif is_a(node.value, Optimizer) and node.only is None:
            is_saved = key == "state"
        else:
            is_saved = node.only is not None
        if is_saved:
            return place
        return Place(place.part, place.keeper, has_saved_weights=False, is_managed=place.is_managed)


def _attributes(node: Node) -> dict[str, Any]:
    if is_a(node.value, torch.jit.ScriptModule):  # its attributes are in C++
        return {"training": node.value.training, **dict(node.value.named_children())}
    if has_slots(class_of(node.value)):
        found = attributes_of(node.value)
    else:
        found = dict(own_dict(node.value))
    if node.only is not None:
        found = {name: value for name, value in found.items() if name in node.only}
    for name in node.ignored:
        found.pop(name, None)
    return found


def _pickled_attributes(node: Node) -> Mapping[Any, Any]:
    """Return what an entry that chooses its pickled attributes has chosen. The checkpoint holds those."""
    if node.place.keeper is not Keeper.NOBODY or not is_attribute_object(node.value) or len(node.keys) > 2:
        return {}
    if is_power_sgd_state(node.value):
        return attributes_of(node.value)
    try:
        chosen = node.value.__getstate__()
    except Exception:  # the save reports what cannot be pickled
        return {}
    if type(chosen) is dict:
        return items_of(chosen)
    return {}
