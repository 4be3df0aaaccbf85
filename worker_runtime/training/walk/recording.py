"""Decides for each difference from the set-up whether it is saved, left to something else, or lost.

- The contents of an entry that a checkpoint holds whole are left to it, and so are the tensors in a state dict.
- The position of a sampler or stream is left to its loader, which reads it again and checks the result.
- What belongs to the process is left to the next process. So are the flags that were set together with it, as in
  `if not self.is_open:`, because the next process would otherwise skip that set-up. See also `caches.py`.
- A hook is never added, because scripts add theirs again. torch's own for pruning and weight normalization are the
  exception, because they belong to the parameters that they compute.
- Everything else is saved if it can be encoded, and is otherwise an `UnsavedChange`.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from ....checkpoint_io.state.comparing import is_same_view
from ....checkpoint_io.state.dtensors import is_dtensor
from ....checkpoint_io.state.garbage import collection_paused
from ....checkpoint_io.state.kinds import has_state_dict
from ....checkpoint_io.state.objects.classifying import is_structure_slot
from ....checkpoint_io.state.objects.iterators import has_own_position, is_iterator
from ....checkpoint_io.state.objects.nodes import (
    MISSING,
    NOT_PERSISTENT,
    SIZED_FORMS,
    Form,
    Keeper,
    Node,
    Part,
    Slot,
    class_of,
    description,
    is_a,
    is_leaf,
    is_same,
)
from ....checkpoint_io.state.subclasses import PLAIN_TENSOR_TYPES, address_of, is_autograd_leaf
from .caches import Followers
from .contents import ITEMS, BoundarySamples, BulkContents, Contents, are_same, look_at_all, sample_items
from .encoding import Coverage, Encoder, Obstacle, Purpose, Unencodable, pickled_data
from .following import Following, switched
from .lazy_setup import LazySetup
from .record import Action, Aspect, Change, Record, Severity, Tag, UnsavedChange, is_tagged, packed_modes
from .severities import REPEAT, RESTART_WORKERS, lost_contents, lost_position, lost_slot
from .tracker import Difference, TensorFacts, Tracker, describe_hooks, hooks_of
from .worker_copies import Outdated, worker_copy_of

OPTIONAL_INTERNALS = ("_tensor_name", "_backward_hooks")


class Recorded(NamedTuple):
    """A record, and the tensors that are saved beside it."""

    record: Record
    tensors: dict[str, Tensor]


class _FullScan(NamedTuple):
    """What the steps take over from the latest full scan.

    modes: the recorded `training` of each module by its path, and `packed_modes` the same as changes.
    followed_modes: see `Following.modes`.
    """

    modes: dict[str, bool]
    packed_modes: list[Change]
    followed_modes: dict[Node, Any]
    samples: BoundarySamples


class _Boundary(NamedTuple):
    """What a quick record has covered. A checkpoint that follows it may find more.

    nodes: those that it has compared.
    altered: the tensors whose facts it has.
    settled: the watched nodes whose contents it has, or that are known to have changed only after it.
    """

    scan: _FullScan
    nodes: Collection[Node]
    altered: set[Node]
    settled: set[Node]
    samples: list[Tensor]


def is_reparametrization(hook: object) -> bool:
    return str(type(hook).__module__).startswith("torch.nn.utils.")


class Recorder:
    """Makes the records of one tracker.

    Attributes:
        at_boundary: The state is saved only between two steps. Otherwise a whole model in evaluation mode is probably
            followed by a `train()` that a resume skips, so that mode is not recorded.
        stands_alone: No checkpoint belongs to the records. They then include the entries that a checkpoint holds
            whole, and omit all that is large.
        most_items: See `Encoder`.
    """

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        self.at_boundary = False
        self.stands_alone = False
        self.most_items = ITEMS
        self.known_slots = set[Slot]()
        """The slots that had changed in the previous record."""
        self.lazy: dict[Slot, Any] = {}
        """The flags that were set together with something that cannot be saved, and their values at that time."""
        self.followers = Followers(tracker.graph)
        self.lazy_setup = LazySetup(tracker.graph)
        self.positions: set[Slot] | None = None
        """The slots of samplers and streams that the first step has changed. Their iteration owns them."""
        self.pickles: dict[Node, tuple[list[Any], Any]] = {}
        """For a changed bulk container, a sample of its items and its pickle, which quick records use again."""
        self.covered = set[Node]()
        """The watched nodes that the latest record has left to a state dict."""
        self.sharing: dict[Node, Node] = {}
        """The watched tensors that have the memory of another parameter, as after `weight.data = copy.data`."""
        self._addresses: dict[int, bool] | None = None
        self._following = Following(tracker)
        self._scan = _FullScan({}, [], {}, BoundarySamples(()))
        self._boundary: _Boundary | None = None

    def copy(self) -> "Recorder":
        """Return a recorder that decides like this one, and whose records do not affect it."""
        other = Recorder(self.tracker)
        other.at_boundary = self.at_boundary
        other.positions = self.positions
        other.lazy = dict(self.lazy)
        other.known_slots = self.known_slots
        return other

    @collection_paused()
    def record(self, saved: object, *, is_quick: bool, is_thorough: bool) -> Recorded:
        """Return what has changed. saved: the rest of the checkpoint. See `Encoder` and `contents.py` for the flags.

        A record that is quick and not thorough usually covers only the followed nodes; see `missed_change`.
        """
        nodes = self._following.nodes
        differences = None
        if is_thorough:
            self._addresses = None
        elif is_quick:
            differences = self._following.scan()
        is_full = differences is None
        if differences is None:
            differences = self.tracker.scan()
            nodes = dict.fromkeys(self.tracker.graph.nodes.values())
        recording = _Recording(self, saved, nodes, is_quick=is_quick, is_thorough=is_thorough, is_full=is_full)
        recorded = recording.run(differences)
        watched = self.uncovered(nodes)
        if is_full:
            self._following.note_full_scan(differences, recorded.record)
            modes = recording.modes
            self._scan = _FullScan(modes, packed_modes(modes), self._following.modes, BoundarySamples(watched))
        recorded.record.changes.extend(self._scan.packed_modes)
        if is_quick:
            settled = {contents.node for contents in watched if contents.has_changed}
            self._boundary = _Boundary(self._scan, nodes, set(self.tracker.altered), settled, self._scan.samples.take())
        return recorded

    def uncovered(self, nodes: Iterable[Node]) -> list[Contents]:
        """Return the watched contents of those nodes that are not left to a state dict."""
        watched = self.tracker.contents
        return [watched[node] for node in _among(nodes, watched) if node not in self.covered]

    def note_first_step(self, differences: dict[Node, Difference] | None = None) -> None:
        """Set `positions` if anything has been read yet."""
        if self.positions is not None:
            return
        if differences is None:
            differences = self.tracker.scan()
        iterated = (node for node in differences if node.place.keeper is Keeper.ITERATION)
        slots = {(node, key) for node in iterated for key in differences[node].keys}
        found = slots - self.tracker.restored
        if found:
            self.positions = found

    def lazily_filled(self) -> set[Slot]:
        """Return the flags in `lazy`, and the empty slots beside them that have received an object."""
        found = set(self.lazy)
        for node in {node for node, _ in self.lazy if node.value is not MISSING}:
            objects = (key for key, value in self.tracker.graph.entries(node).items() if not is_leaf(value))
            found.update((node, key) for key in objects if node.built.get(key) is None)
        return found

    def _built_addresses(self) -> dict[int, bool]:
        """Return whether each built tensor, or tensor of an optimizer, is a parameter, by its address."""
        if self._addresses is None:
            tensors = [node.value for node in self.tracker.tensors]
            states = (node.value for node in self.tracker.graph.nodes.values() if node.form is Form.OPTIMIZER_STATE)
            tensors += (tensor for state in states for entry in list(state.values()) for tensor in _tensors_in(entry))
            self._addresses = {address_of(tensor): False for tensor in tensors}
            self._addresses.update((address_of(tensor), True) for tensor in tensors if is_a(tensor, nn.Parameter))
            self._addresses.pop(0, None)
        return self._addresses

    def is_original(self, address: int) -> bool:
        return address in self._built_addresses()

    def is_weight(self, address: int) -> bool:
        """The addresses may be outdated, so a match is confirmed."""
        if not self._built_addresses().get(address):
            return False
        self._addresses = None
        return self._built_addresses().get(address, False)

    def find_sharing(self) -> dict[Node, Node]:
        """Pair each watched parameter with an earlier one that has the same memory, which no state dict restores."""
        tensors = self.tracker.tensors
        copies = list(filter(_is_plain_parameter, _among(tensors, self.tracker.contents)))
        if not copies:
            return {}
        owners = {address_of(node.value): node for node in filter(_is_plain_parameter, reversed(tensors))}
        pairs = ((node, owners[address_of(node.value)]) for node in copies)
        return {node: owner for node, owner in pairs if owner is not node and _is_shared(node, owner)}

    # ---- after a fault --------------------------------------------------------------------------------------------

    @collection_paused()
    def missed_change(self) -> str | None:
        """Scan fully, and return the path of a change that the latest quick record may lack, or None.

        A change outside of what that record has compared counts even if the interrupted step has made it, because
        nothing shows its time.
        """
        boundary = self._boundary
        if boundary is None:
            return None
        paths = [node.path for node in (*self._missed_contents(boundary), *self._missed_facts(boundary))]
        paths += self._missed_slots(boundary)
        return min(paths, default=None)

    def _missed_slots(self, boundary: _Boundary) -> Iterator[str]:
        graph = self.tracker.graph
        others = [node for node in graph.nodes.values() if node not in boundary.nodes]
        recording = _Recording(self.copy(), None, others, is_quick=True, is_thorough=False, is_full=True)
        yield from recording.record_objects(self.tracker.scan(others))
        # The interrupted step has called `train` or `eval` on these, and will do so again after the resume.
        overwritten = switched(boundary.scan.followed_modes)
        for path, _ in recording.modes.items() ^ boundary.scan.modes.items():
            node = graph.nodes.get(path)
            if node is not None and node not in boundary.nodes and overwritten.isdisjoint(graph.ancestors(node)):
                yield node.name_of("training")

    def _missed_facts(self, boundary: _Boundary) -> Iterator[Node]:
        for node in set(self.tracker.changed_tensors(is_thorough=True)) - boundary.altered:
            if _is_reshaped(node, self.tracker.tensors[node]):
                yield node

    def _missed_contents(self, boundary: _Boundary) -> Iterator[Node]:
        samples = boundary.scan.samples
        earlier = set(samples.changed(boundary.samples)) - boundary.settled
        due = _due_in_step(self.uncovered(boundary.nodes))
        look_at_all(due, is_thorough=False)  # the record has looked too, so what this finds has happened since
        later = {contents.node for contents in due if contents.has_changed}
        later.update(samples.changed(samples.take()))
        boundary.settled.update(later - earlier)
        unknown = self.uncovered(self.tracker.contents.keys() - boundary.settled)
        look_at_all(unknown, is_thorough=True)
        yield from earlier
        yield from (contents.node for contents in unknown if contents.has_changed)
        yield from self.find_sharing().keys() - self.sharing.keys()
        for node, (sample, data) in self.pickles.items():
            is_stale = node.value is not MISSING and are_same(sample, sample_items(node.value))
            if is_stale and _as_bytes(data) != pickled_data(node.value, is_quick=False):
                yield node


def _among(nodes: Iterable[Node], known: Collection[Node]) -> Iterator[Node]:
    """Select without a Python statement for each node, because a large model has a million."""
    return filter(known.__contains__, nodes)


def _is_plain_parameter(node: Node) -> bool:
    return type(node.value) is nn.Parameter and not _is_managed(node)


def _due_in_step(watched: list[Contents]) -> list[Contents]:
    return [contents for contents in watched if contents.is_due_in_step()]


def _is_reshaped(node: Node, built: TensorFacts) -> bool:
    return (node.value.shape, node.value.dtype) != (built.shape, built.dtype) and not _is_managed(node)


def _is_left_alone(node: Node) -> bool:
    """Return whether all changes of a node are those of an iteration, or of a library that wraps an optimizer."""
    if node.place.keeper is Keeper.ITERATION:
        return node.form is not Form.ATTRIBUTES
    return node.place.is_managed and node.place.part is Part.OPTIMIZER


def _is_managed(node: Node) -> bool:
    """Return whether a library decides on the shape of a tensor, as DeepSpeed does when it gathers one."""
    tensor = node.value
    return node.place.is_managed or hasattr(tensor, "ds_tensor") or type(tensor) not in PLAIN_TENSOR_TYPES


def _as_bytes(data: Any) -> bytes | None:
    if isinstance(data, Tensor):
        return data.numpy().tobytes()
    return data


class _Recording:
    """One call of `Recorder.record`."""

    def __init__(
        self,
        recorder: Recorder,
        saved: object,
        nodes: Collection[Node],
        *,
        is_quick: bool,
        is_thorough: bool,
        is_full: bool,
    ) -> None:
        """nodes: those to compare. is_full: they are not only the followed ones."""
        self.modes: dict[str, bool] = {}
        self._nodes = nodes
        self._is_full = is_full
        self._recorder = recorder
        self._tracker = recorder.tracker
        self._graph = recorder.tracker.graph
        self._is_quick = is_quick
        self._is_thorough = is_thorough
        self._coverage = Coverage(saved, recorder.is_original)
        self._encoder = Encoder(self._graph, self._coverage, recorder.is_weight, is_quick=is_quick)
        self._encoder.omits_large = recorder.stands_alone
        self._encoder.most_items = recorder.most_items
        self._changes: list[Change] = []
        self._unsaved_changes: list[UnsavedChange] = []
        self._flags: dict[Slot, Any] = {}
        """The changed attributes that may be flags of a lazy set-up."""
        self._lazy_owners = set[Node]()
        self._unsaved = set[Slot]()
        """The attributes whose new value or contents cannot be saved."""
        self._slots = set[Slot]()
        self._evaluating: dict[Node, bool] = {}

    def run(self, differences: dict[Node, Difference]) -> Recorded:
        tracker = self._tracker
        self._recorder.note_first_step(differences)
        self._recorder.followers.observe(differences)
        self.record_objects(differences)
        if self._is_full:  # otherwise `Following.scan` has just looked
            tracker.changed_tensors(is_thorough=self._is_thorough)
        for node in tracker.altered:
            self._record_facts(node)
        self._record_contents()
        for node in tracker.optimizer_states:
            self._record_optimizer_state(node)
        self._leave_out_followers()
        if self._recorder.stands_alone:
            self._record_contents_of_entries()
        else:
            for node in tracker.loaders:
                self._record_workers(node)
        changes = self._recorder.lazy_setup.marked(self._changes, differences)
        record = Record(changes, self._encoder.objects, self._unsaved_changes, sorted(tracker.dropped))
        return Recorded(record, self._encoder.tensors)

    def record_objects(self, differences: dict[Node, Difference]) -> list[str]:
        """Record the slots, hooks and classes, and return the paths of the objects with any change but of the mode."""
        tracker = self._tracker
        for node, difference in differences.items():
            self._record_difference(node, difference)
        self._record_flags()
        self._recorder.known_slots = self._slots
        for node in _among(self._nodes, tracker.tensors):
            if node.value._backward_hooks or node in tracker.tensor_hooks:
                self._record_tensor_hooks(node)
        for node in _among(self._nodes, tracker.classes):
            if type(node.value) is not tracker.classes[node]:
                self._record_class(node)
        return [item.path for item in (*self._changes, *self._unsaved_changes)]

    def _is_in_checkpoint(self, node: Node) -> bool:
        return node.place.keeper is Keeper.CHECKPOINT and not self._recorder.stands_alone

    # ---- attributes and entries -----------------------------------------------------------------------------------

    def _record_difference(self, node: Node, difference: Difference) -> None:
        entries = difference.entries
        if node.form is Form.HOOKS:
            self._record_hooks(node)
        elif _is_left_alone(node):
            return
        elif entries is None or node.form in (Form.SEQUENCE, Form.SET):
            if not self._is_in_checkpoint(node) or (entries is not None and self._has_new_holders(node, entries)):
                self._record_filling(node)
        else:
            recorded = len(self._changes)
            for key in difference.keys:
                value = entries.get(key, MISSING)
                if type(value) is bool and key == "training" and is_a(node.value, nn.Module):
                    self._record_mode(node)
                elif self._is_ours(node, key, value):
                    self._record_slot(node, key, value)
            is_ours = not self._is_in_checkpoint(node) and (len(self._changes) > recorded or not difference.keys)
            if difference.is_reordered and is_ours:
                self._changes.append(
                    Change(node.path, Action.ORDER, None, self._encoder.keys(entries), node.is_structure)
                )

    def _has_new_holders(self, node: Node, entries: dict[Any, Any]) -> bool:
        return any(_is_new_holder(node.built.get(key, MISSING), value) for key, value in entries.items())

    def _is_ours(self, node: Node, key: Any, value: Any) -> bool:
        """Return whether a changed slot is for the record, and not for a loader, a wrapper or the checkpoint itself."""
        built = node.built.get(key, MISSING)
        place = node.place
        if node.only is not None:
            return key == "collate_fn"
        if key == "state" and is_a(node.value, Optimizer) and self._is_loaded_state(node, value):
            return False
        if self._is_in_checkpoint(node):
            is_reference = not is_leaf(value) and self._graph.node_of(value) is not None
            return is_reference or _is_new_holder(built, value) or _is_closure(value)
        if place.keeper is Keeper.ITERATION:
            is_switch = type(value) in (bool, float, str) or callable(value)
            if type(value) is int:  # a loader saves the counters of a stream without a state dict
                is_switch = has_state_dict(node.value)
            return is_switch and (node, key) not in (self._recorder.positions or ())
        if node.is_registry and node.keys[-1] == "_parameters":  # FSDP2 swaps its shards with gathered parameters
            return not place.is_managed and not is_dtensor(value) and not is_dtensor(getattr(built, "value", None))
        if place.is_managed and not node.is_structure:
            return is_leaf(value)
        return not (is_a(value, Tensor) and self._is_computed(node, key))

    def _is_loaded_state(self, optimizer: Node, state: Any) -> bool:
        """Return whether an optimizer has a new `state` that its state dict holds, as after `load_state_dict`."""
        if not is_a(state, dict) or self._graph.node_of(state) is not None:
            return False
        return optimizer.place.has_saved_weights or self._is_in_state_dict(state)

    def _record_mode(self, node: Node) -> None:
        if self._is_full and (self._recorder.at_boundary or not self._is_evaluating(node)):
            self.modes[node.path] = node.value.training

    def _is_evaluating(self, node: Node) -> bool:
        *_, model = (outer for outer in self._graph.ancestors(node) if is_a(outer.value, nn.Module))
        if model not in self._evaluating:
            self._evaluating[model] = not any(layer.training for layer in model.value.modules())
        return self._evaluating[model]

    def _is_computed(self, node: Node, key: Any) -> bool:
        """Return whether one of torch's hooks computes this weight before each forward pass."""
        if not is_a(node.value, nn.Module):
            return False
        hooks = filter(is_reparametrization, node.value._forward_pre_hooks.values())
        is_computed = any(key in (getattr(hook, "name", None), getattr(hook, "_tensor_name", None)) for hook in hooks)
        return is_computed and key in node.built

    def _record_slot(self, node: Node, key: Any, value: Any) -> None:
        built = node.built.get(key, MISSING)
        self._slots.add((node, key))
        is_empty = built is None or built is MISSING or built is False
        if is_empty and node.form is Form.ATTRIBUTES and is_leaf(value) and (node, key) not in self._tracker.restored:
            self._flags[node, key] = value
        else:
            self._set(node, key, value)

    def _record_flags(self) -> None:
        lazy = self._recorder.lazy
        for slot, value in self._flags.items():
            node, key = slot
            if node in self._lazy_owners and slot not in self._recorder.known_slots:
                lazy[slot] = value
            if slot not in lazy or not is_same(lazy[slot], value):
                lazy.pop(slot, None)
                self._set(node, key, value)
            else:
                self._unsaved_changes.append(self._left_out(node, key))

    def _leave_out_followers(self) -> None:
        followers = self._recorder.followers
        leaders = followers.of(self._unsaved)
        if not leaders:
            return
        kept: list[Change] = []
        for change in self._changes:
            node = self._graph.nodes[change.path]
            slot = followers.slot_of(node, change.key)
            if slot not in leaders:
                kept.append(change)
            elif node.form is Form.ATTRIBUTES:
                unsaved = self._left_out(node, change.key)
                self._unsaved_changes.append(
                    unsaved._replace(severity=Severity.COMPUTATION.value, leaders=leaders[slot])
                )
        self._changes = kept

    def _left_out(self, node: Node, key: Any) -> UnsavedChange:
        """Any value that the first step of a resume gives the attribute counts as a repetition."""
        now = description(self._graph.entries(node).get(key, MISSING))
        why = f"was set to {now} together with something that cannot be saved"
        unsaved = UnsavedChange(node.path, Aspect.SLOT, key, node.name_of(key), why, REPEAT, Severity.WARNING.value)
        return unsaved._replace(was=description(None), now=now, is_quiet=True)

    def _set(self, node: Node, key: Any, value: Any) -> None:
        built = node.built.get(key, MISSING)
        is_weight = self._is_in_checkpoint(node) and _is_new_holder(built, value)
        is_structure = is_weight or node.is_structure or is_structure_slot(node, key)
        has_saved_weights = is_weight or (node.is_registry and node.place.has_saved_weights)
        if node.is_registry and key in vars(self._graph.nodes[node.parent].value)[NOT_PERSISTENT]:
            is_structure = False
            has_saved_weights = False
        is_filling = built is None or built is MISSING
        purpose = Purpose(node.name_of(key), node.place.part, is_filling, is_structure, has_saved_weights)
        if is_filling and node.form is Form.DICT and node.place.part is Part.DATA:
            purpose = purpose._replace(name=node.path)  # the entries of a cache share one limit
        try:
            stored_key = self._encoder.encoded(key, purpose)
            encoded = self._encoder.encoded(value, purpose)
        except Unencodable as error:
            self._lose_slot(node, key, value, purpose, error)
            return
        # A reference is set early too, so that a load fills the right object.
        is_reference = is_tagged(encoded) and encoded[0] == Tag.BUILT
        change = Change(node.path, Action.SET, stored_key, encoded, is_structure or is_reference)
        if not is_leaf(value):
            change = change._replace(was=description(built), now=description(value))
        self._changes.append(change)

    def _lose_slot(self, node: Node, key: Any, value: Any, purpose: Purpose, error: Unencodable) -> None:
        if is_iterator(value) and self._is_lost_position(node, value):
            self._unsaved_changes.append(lost_position(node.name_of(key), node.place.part))
            return
        self._unsaved.add(self._recorder.followers.slot_of(node, key))
        is_new = (node, key) not in self._recorder.known_slots
        if is_new and error.obstacle is not Obstacle.SAVED and (purpose.is_filling or callable(value)):
            self._lazy_owners.add(node)
        if error.obstacle is Obstacle.LOCAL and self._graph.locality.is_local(value) and not purpose.is_structure:
            return
        is_cache = node.place.part is Part.DATA and purpose.is_filling and not callable(value)
        if node.form is Form.DICT and (is_cache or not is_leaf(key)) and not purpose.is_structure:
            self._lose_contents(node, error)  # the first step of a resume adds other keys
            return
        self._unsaved_changes.append(lost_slot(node, key, value, purpose, error))

    # ---- contents -------------------------------------------------------------------------------------------------

    def _record_contents(self) -> None:
        recorder = self._recorder
        if self._is_thorough:
            recorder.covered = set(filter(self._is_covered, self._tracker.contents))
            recorder.sharing = recorder.find_sharing()
        self._record_sharing()
        watched = recorder.uncovered(self._nodes)
        due = watched
        if not self._is_full:
            due = _due_in_step(watched)
        look_at_all(due, is_thorough=self._is_thorough)
        for contents in watched:
            node = contents.node
            if not contents.has_changed:
                continue
            if node.form is Form.ITERATOR:
                self._record_position(node)
            elif not self._is_covered(node):
                self._record_filling(node)

    def _record_contents_of_entries(self) -> None:
        """Record the contents that the tracker does not watch, whether or not they have changed."""
        for node in self._graph.nodes.values():
            has_contents = node.form in (Form.TENSOR, Form.ARRAY, Form.GENERATOR)
            if has_contents and node.place.keeper is Keeper.CHECKPOINT:
                self._record_filling(node)

    def _record_position(self, node: Node) -> None:
        holder = self._graph.nodes.get(node.parent)
        if holder is not None and self._is_lost_position(holder, node.value):
            self._unsaved_changes.append(lost_position(node.path, node.place.part))

    def _is_lost_position(self, holder: Node, iterator: object) -> bool:
        """An owner with a state dict of its own is trusted to continue its iterator."""
        owners = (outer.value for outer in self._graph.ancestors(holder) if outer.form is Form.ATTRIBUTES)
        owner = next(owners, None)
        is_trusted = has_state_dict(owner) and not is_a(owner, nn.Module)
        return not is_trusted and has_own_position(iterator)

    def _record_sharing(self) -> None:
        for node, owner in self._recorder.sharing.items():
            if _is_shared(node, owner):
                self._recorder.covered.add(node)
                self._changes.append(Change(node.path, Action.SHARE, None, [Tag.BUILT, owner.path]))
            else:
                self._recorder.covered.discard(node)

    def _is_covered(self, node: Node) -> bool:
        """A generator is never left to a state dict, because it is small."""
        return node.form is not Form.GENERATOR and self._coverage.holds(node.value)

    def _record_optimizer_state(self, node: Node) -> None:
        if node.value and not self._is_in_state_dict(node.value):
            self._record_filling(node)

    def _is_in_state_dict(self, optimizer_state: Any) -> bool:
        entries = list(optimizer_state.values())
        tensors = (tensor for entry in entries for tensor in _tensors_in(entry))
        first = next((tensor for tensor in tensors if tensor.ndim), None)
        if first is None:
            return any(map(self._coverage.holds, entries))
        return self._coverage.holds(first)

    def _record_filling(self, node: Node) -> None:
        is_weight = self._is_in_checkpoint(node)
        is_structure = node.is_structure or is_weight
        is_filling = not node.built and node.form in SIZED_FORMS
        purpose = Purpose(node.path, node.place.part, is_filling, is_structure, has_saved_weights=is_weight)
        try:
            encoded = self._pickled_again(node) or self._encoder.contents(node.value, purpose)
        except Unencodable as error:
            self._lose_contents(node, error)
            return
        now = description(node.value)
        self._changes.append(Change(node.path, Action.FILL, None, encoded, is_structure, node.description, now))

    def _pickled_again(self, node: Node) -> Any:
        """Return the encoded items of a bulk container. Quick records pickle it only if its sample has changed."""
        pickles = self._recorder.pickles
        if node.form is not Form.BULK or not self._is_quick:
            return None
        sample = sample_items(node.value)
        if self._is_thorough or node not in pickles or not are_same(pickles[node][0], sample):
            pickles[node] = sample, pickled_data(node.value, is_quick=True)
        _, data = pickles[node]
        return data is not None and self._encoder.pickled(data)

    def _is_cache(self, node: Node) -> bool:
        contents = self._tracker.contents.get(node)
        return isinstance(contents, BulkContents) and contents.was_empty

    def _lose_contents(self, node: Node, error: Unencodable) -> None:
        self._unsaved.add(self._recorder.followers.slot_of(node, MISSING))
        if self._unsaved_changes and self._unsaved_changes[-1].name == node.path:
            return
        self._unsaved_changes.append(lost_contents(node, error, is_cache=self._is_cache(node)))

    # ---- what a loader's workers have not seen ---------------------------------------------------------------------

    def _record_workers(self, loader: Node) -> None:
        copy = worker_copy_of(loader.value)
        if not copy.is_in_use:
            return
        contents = copy.outdated_contents(self._may_be_changed_data, is_thorough=self._is_thorough)
        for outdated in (*copy.outdated_slots(self._is_compared), *contents, *copy.inherited):
            self._record_outdated(loader, outdated)

    def _is_compared(self, value: object) -> bool:
        node = self._graph.node_of(value)
        return node is None or node in self._nodes

    def _may_be_changed_data(self, value: object) -> bool:
        node = self._graph.node_of(value)
        if node is None:
            return True
        if node.place.part is not Part.DATA or self._is_cache(node):
            return False
        if node in self._tracker.contents:
            return self._tracker.contents[node].has_changed
        return node.place.keeper is Keeper.CHECKPOINT

    def _record_outdated(self, loader: Node, outdated: Outdated) -> None:
        owner, contents, _ = outdated
        node = self._graph.node_of(owner)
        name = f"{description(owner)} in {loader.path}"
        if node is not None:
            name = node.path
            if node.place.part in (Part.MODEL, Part.OPTIMIZER):  # the dataset refers to the trainer
                return
        if contents is not None:
            with suppress(Unencodable):
                encoded = self._encoder.encoded(outdated, Purpose(f"{name} in {loader.path}", Part.DATA))
                self._changes.append(Change(loader.path, Action.WORKERS, None, encoded))
                return
        why = f"has changed since the workers of {loader.path} copied it, and their copy cannot be saved"
        self._unsaved_changes.append(
            UnsavedChange(name, Aspect.WORKERS, None, name, why, RESTART_WORKERS, Severity.STRUCTURE.value)
        )

    # ---- tensors, hooks and classes -------------------------------------------------------------------------------

    def _record_facts(self, node: Node) -> None:
        tensor = node.value
        built = self._tracker.tensors[node]
        if _is_reshaped(node, built):
            form = tuple(tensor.shape), tensor.dtype
            self._changes.append(Change(node.path, Action.RESHAPE, None, form, is_structure=True))
        has_changed = tensor.requires_grad != built.requires_grad or node in self._tracker.pinned_flags
        if has_changed and is_autograd_leaf(tensor):
            self._changes.append(Change(node.path, Action.REQUIRES_GRAD, None, tensor.requires_grad))

    def _record_hooks(self, node: Node) -> None:
        hooks = hooks_of(self._graph, node)
        added = [hook for hook in hooks if not any(is_same(built, hook) for built in node.built.values())]
        was = describe_hooks(node.built.values())
        if all(map(is_reparametrization, added)):
            try:
                encoded = [self._encoder.encoded(hook, Purpose(node.path, node.place.part)) for hook in hooks]
            except Unencodable:
                pass
            else:
                now = describe_hooks(hooks)
                self._changes.append(
                    Change(node.path, Action.HOOKS, None, encoded, is_structure=True, was=was, now=now)
                )
                return
        self._lose_hooks(node, node.parent, hooks, was)

    def _record_tensor_hooks(self, node: Node) -> None:
        hooks = hooks_of(self._graph, node)
        built = self._tracker.tensor_hooks.get(node, [])
        if not are_same(built, hooks):
            self._lose_hooks(node, node.path, hooks, describe_hooks(built))

    def _lose_hooks(self, node: Node, owner: str, hooks: list[Any], was: str) -> None:
        now = describe_hooks(hooks)
        why = f"has other hooks ({now}) than before the first step"
        self._unsaved_changes.append(
            UnsavedChange(node.path, Aspect.HOOKS, None, owner, why, REPEAT, Severity.COMPUTATION.value, was, now)
        )
        self._slots.add((node, MISSING))
        if (node, MISSING) not in self._recorder.known_slots:
            self._lazy_owners.update(self._graph.ancestors(node))

    def _record_class(self, node: Node) -> None:
        kind = class_of(node.value)
        if str(kind.__module__).startswith("torch.distributed."):
            return
        now = description(node.value)
        why = f"has become {now}"
        severity = Severity.STRUCTURE.value
        self._unsaved_changes.append(
            UnsavedChange(node.path, Aspect.CLASS, None, node.path, why, REPEAT, severity, node.description, now)
        )


def _is_new_holder(built: Any, value: Any) -> bool:
    """Return whether a container among the entries has a tensor or an object that its saved state would not fit."""
    if has_state_dict(value):
        return not is_same(built, value) and description(built) != description(value)
    if type(value) not in PLAIN_TENSOR_TYPES or is_same(built, value):
        return False
    if type(value) is nn.Parameter:
        return True
    return type(built) is Node and built.form is Form.TENSOR and built.description != description(value)


def _is_shared(node: Node, owner: Node) -> bool:
    if node.value is MISSING or owner.value is MISSING or not address_of(owner.value):
        return False
    return address_of(node.value) == address_of(owner.value) and is_same_view(node.value, owner.value)


def _is_closure(value: Any) -> bool:
    return callable(value) and "<" in getattr(value, "__qualname__", "") and not is_a(value, type)


def _tensors_in(state: Any) -> Iterable[Tensor]:
    if not is_a(state, dict):
        return ()
    return (value for value in state.values() if isinstance(value, Tensor))
