"""Matches the caller's state to the saved one, and hands the restored data back.

A freshly built state often looks different from the saved one: an optimizer has no moments before its first step, and a
data loader's position may be None. `Target` builds a tree with the saved structure that reuses the caller's tensors
wherever they fit. The restore fills that tree, and `deliver` then updates the caller's state. The rules:

1. A stateful object receives the state dict that it saved, in new tensors: its fresh state dict may refer to anything,
   such as a slice of the dataset. Only the tensors of modules and optimizers are read into directly, to save memory.
   Model parameters, and entries that a module loads by torch's default rule, cannot take another shape or name, so
   they are matched by rule 2, and a misfit is found before anything is changed.
2. Elsewhere, the caller's tensors are filled in place and must fit. Arrays, lists, random generators and attribute
   objects are updated in place if possible. Other values and None are replaced by what was saved. A saved value that
   the state lacks is added. A saved tensor that the state lacks is an error, because the trainer would not notice it,
   except in a top-level dict of scalars, which is a record that training fills.
3. Top-level entries that the state lacks are not restored.
4. If the ranks now divide the state differently, as pipeline stages do after a change of the world size, a rank takes
   the names that it asks for, and leaves the tensors that only some of the saving ranks had to the other ranks.
"""

from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from ..deepspeed_engines import is_engine
from ..format.structure import RECIPE, ListNode, MappingNode, Node, TensorNode, ValueNode, has_tensors
from ..state.attribute_objects import CLASS, AttributeAdapter, References, needs_adapter
from ..state.comparing import is_same_view, overlaps_itself, same_bits
from ..state.dtensors import local_of
from ..state.flatten import Path, flatten, is_one_value, part_name
from ..state.fsdp1 import with_sharded_state_dict
from ..state.kinds import (
    LateState,
    OptionalState,
    entries_of,
    has_default_loading,
    is_attribute_object,
    is_data,
    is_stateful,
)
from ..state.options import INITIAL
from ..state.statefuls import refuse_hidden_state
from ..state.subclasses import address_of, is_sparse, is_wrapper
from ..state.zero import PARTITION, ZeroPartition, is_zero
from .allocate import CannotCreate, TensorFactory, new_key, new_mapping, with_saved_flags
from .loading import Loader, Loading
from .pickled import contains_tensors, merged
from .plan import MismatchReasons
from .saved_state import SavedState, prefixes
from .subclass_target import SubclassTarget

_ABSENT: Any = object()
"""Stands for an entry that the caller's state does not have."""
_COMPILED = "._orig_mod."
"""What the wrapper of `torch.compile` adds to the names of a module's tensors."""


class _Place(NamedTuple):
    """Where an entry is in the state.

    owner: the stateful object whose state dict contains the entry, and `inner` the path inside that state dict.
    flexible: rule 1 applies.
    container, key: where the entry is in the tree that the restore fills.
    """

    path: Path = ()
    owner: Any = None
    inner: Path = ()
    flexible: bool = False
    name: str = ""
    container: Any = None
    key: Any = None

    def get(self) -> Any:
        return self.container[self.key]

    def put(self, entry: object) -> None:
        self.container[self.key] = entry

    def stored_in(self, container: Any, key: Any) -> "_Place":
        return _Place(self.path, self.owner, self.inner, self.flexible, self.name, container, key)

    def child(self, key: str | int) -> "_Place":
        flexible = self.flexible
        if not self.inner and isinstance(self.owner, torch.nn.Module):
            flexible = not has_default_loading(self.owner, str(key))
        name = f"{self.name}.{key}" if self.path else str(key)
        return _Place((*self.path, key), self.owner, (*self.inner, key), flexible, name)


class _Use(NamedTuple):
    """One place in the tree where a tensor of the caller is filled.

    source: the first name of the saved tensor, which is the same for tensors that were tied when they were saved.
    """

    tensor: Tensor
    source: str
    place: _Place


class Target:
    """The tree that a restore fills.

    tree: the saved structure, with the caller's tensors where they fit.
    flat: `tree`, flattened.
    left_out: the names of saved entries that were left out by rule 4 or because of `partial`.
    loader: loads the stateful objects, and has the findings of their checks.
    """

    def __init__(
        self, state: Mapping[str, Any], saved: SavedState, *, partial: bool, keep_objects: bool = False
    ) -> None:
        """partial: keep entries that were not saved, and leave out saved tensors that the state lacks.
        keep_objects: replace pickled attribute objects in the state, and leave the trainer's instances unchanged.

        Raises MismatchReasons, or TypeError or ValueError for a state that could not be saved either. Changes nothing.
        """
        self.left_out: list[str] = []
        self._saved = saved
        self._partial = partial
        self._factory = TensorFactory(state, same_world=saved.same_world)
        self._problems: list[str] = []
        self._lacking: list[str] = []
        """Saved entries that the state has no place for."""
        self._slots: dict[str, _Place] = {}
        """The place of each value."""
        self._steps: deque[Callable[[], object]] = deque()
        """What `deliver` does, in order."""
        self._uses: dict[int, list[_Use]] = {}
        """The caller's tensors in `tree`, by address."""
        self._allocated: dict[str, Tensor] = {}
        self._twins: list[tuple[str, Tensor, str, Tensor]] = []
        """Tensors that share memory in the state but were saved separately, and must turn out equal."""
        self._pickled: dict[str, Any] = {}
        """The caller's values that may contain tensors."""
        self._parameters: dict[int, list[Tensor]] = {}
        # Without their initial values, command-line options look like progress; see `options.py`.
        keep_objects = keep_objects or (INITIAL in state and INITIAL not in saved.root.entries)
        kept = (object,) if keep_objects else () if INITIAL in state else (Namespace,)
        self.loader = Loader(same_world=saved.same_world, same_job=saved.same_job, kept=kept)
        self._loading = Loading("", None)
        """The stateful object that is being matched."""
        self._references = References(state)
        self._subclasses: list[tuple[SubclassTarget, _Place]] = []
        self._late: list[tuple[LateState, _Place]] = []
        """The entries that are loaded after all others."""
        self._reshapes = 0
        """Counts the differences between fresh and saved state dicts."""
        root = _Place(container={})
        try:
            self._entry(state, saved.root, root)
        except RecursionError as error:
            raise ValueError("the state is nested too deeply: check whether it contains itself") from error
        for uses in self._uses.values():
            self._untie(uses)
        self.tree: dict[Any, Any] = root.get()
        self.flat = flatten(self.tree)
        self._refuse_lacking()
        if self._problems:
            raise MismatchReasons(self._problems)

    def check(self, values: Mapping[str, object]) -> None:
        """Raise MismatchReasons if a pickled value cannot fill the tensors of the caller's value. Changes nothing."""
        for name in self._pickled.keys() & values.keys():
            merged(name, self._pickled[name], values[name], None)
        for subclass, _ in self._subclasses:
            subclass.check(values.get(part_name(subclass.name, RECIPE)))

    def deliver(self, values: Mapping[str, object]) -> None:
        """Update the caller's state, once the tensors of `tree` are filled. Raises MismatchReasons."""
        for name, tensor, other_name, other in self._twins:
            if not same_bits(tensor, other):
                raise MismatchReasons(
                    [f"{other_name!r} and {name!r} share memory in the state, but differ in the checkpoint"]
                )
        filled = set(self._uses)
        for subclass, place in self._subclasses:
            place.put(subclass.result())
        for name in filter(self._slots.__contains__, values):
            value = values[name]
            if name in self._pickled:
                value = merged(name, self._pickled[name], value, filled)
            self._slots[name].put(value)
        if self._steps:  # otherwise no code runs that could change a tensor
            self._run_steps()
        for late, place in self._late:
            late.load_state_dict(place.get())

    def _run_steps(self) -> None:
        direct = (use for uses in self._uses.values() for use in uses if use.place.get() is use.tensor)
        with self.loader.checking({use.place.name: use.tensor for use in direct if not use.place.flexible}):
            while self._steps:  # each step releases what only it needed
                self._steps.popleft()()

    # ---- building the tree --------------------------------------------------------------------------------------

    def _entry(self, given: Any, node: Node | None, place: _Place) -> bool:
        """Fill `place` for the caller's `given`. Returns whether `given` itself is filled, not replaced."""
        if given is _ABSENT and place.owner is not None:  # such as all that a fresh optimizer lacks
            self._replacement(given, node, place)
            return False
        if isinstance(given, LateState) and node is not None:
            self._replacement(_ABSENT, node, place._replace(owner=given, inner=()))
            self._late.append((given, place))
            return True
        if isinstance(given, OptionalState) and node is None:
            place.put({})
            return True
        if place.owner is None and is_stateful(given):
            is_partition = is_zero(given) and isinstance(node, MappingNode) and PARTITION in node.entries
            if is_engine(given) and not self._saved.same_world:
                fix = "resume with the world size that saved it"
                raise MismatchReasons([f"{place.name!r} is a DeepSpeed engine, which cannot be resharded; {fix}"])
            stateful = ZeroPartition(given) if is_partition else self._references.stand_in(given, place.name)
            self._stateful(with_sharded_state_dict(stateful), node, place)
            return True
        if place.owner is None and _is_object(given, node):
            adapter = AttributeAdapter(given if is_attribute_object(given) else None, place.name, self._references)
            self._stateful(adapter, node, place)
            self._steps.append(lambda: place.put(adapter.value))
            return adapter.value is not None
        return self._data(given, node, place)

    def _data(self, given: Any, node: Node | None, place: _Place) -> bool:
        """Like `_entry`, for a tensor, a container or a value."""
        if isinstance(given, Tensor) and place.flexible and self._has_parameters(given, place):
            place = place._replace(flexible=False)
        if is_sparse(given) and not isinstance(node, TensorNode):
            if not place.flexible:
                self._pickled[place.name] = given
            self._replacement(given, node, place)
            return False
        if isinstance(given, Tensor) and isinstance(node, TensorNode):
            self.loader.note_fresh(place.name, given, node)
        is_saved_in_parts = isinstance(node, TensorNode) and bool(node.parts)
        if isinstance(given, Tensor) and (is_wrapper(given) or is_saved_in_parts):
            if self._subclass(given, node, place):
                return True
            given = None
        if isinstance(given, Tensor) and (node is None or isinstance(node, TensorNode) or not place.flexible):
            self._tensor(given, node, place)
            return True
        if isinstance(given, Mapping) and (_is_kept(given, node, place) or isinstance(node, MappingNode)):
            self._mapping(cast("Mapping[Any, Any]", given), node, place)
            return True
        is_list = isinstance(given, list) and _is_traversed(cast("list[Any]", given), place)
        if is_list and place.owner is None and node is not None and not self._partial and is_data(given):
            is_list = isinstance(node, ListNode) and len(node.entries) == len(entries_of(given))
        if is_list and (_is_kept(given, node, place) or isinstance(node, ListNode)):
            place.put(self._list(cast("list[Any]", given), node, place))
            return True
        self._replacement(given, node, place)
        return False

    def _stateful(self, given: Any, node: Node | None, place: _Place) -> None:
        reshapes = self._reshapes
        loading = self._loading = Loading(place.name, given)
        fresh = given.state_dict()
        self._entry(fresh, node, place._replace(owner=given, inner=(), flexible=True))
        if self._reshapes > reshapes:
            loading.note_reshaped(fresh, place.get())
        loader = self.loader  # a step that referred to `self` would keep the state alive in a cycle
        add = self._steps.appendleft if isinstance(given, OptionalState) and given.loads_first else self._steps.append
        add(lambda: loader.load(loading, place.get()))

    def _subclass(self, given: Tensor, node: Node | None, place: _Place) -> bool:
        """Match a tensor that is, or was saved as, a subclass. Returns False if a new tensor is needed."""
        subclass = SubclassTarget(place.name, node if isinstance(node, TensorNode) else None)
        misfit = subclass.read_into(given, may_replace=place.flexible)
        if place.flexible and node is not None and (misfit or not self._factory.is_model_state(given)):
            return False
        if misfit:
            self._problems.append(f"{place.name!r} {misfit}")
        place.put(subclass.entry)
        self._subclasses.append((subclass, place))
        return True

    def _new_subclass(self, node: TensorNode, place: _Place) -> None:
        subclass = SubclassTarget(place.name, node)
        try:
            subclass.allocate(self._factory, self._parameter_of(place))
        except CannotCreate as error:
            self._problems.append(f"{place.name!r} {error}")
        place.put(subclass.entry)
        self._subclasses.append((subclass, place))

    def _replacement(self, given: Any, node: Node | None, place: _Place) -> None:
        """Create the entry as it was saved, without regard to `given`."""
        if place.owner is None and given is not _ABSENT:
            refuse_hidden_state(place.name, given)
            if isinstance(given, tuple | list | deque | torch.Generator):
                self._pickled[place.name] = given
        if node is None or isinstance(node, ValueNode):
            # With `partial`, a value that was not saved stays.
            place.put(cast("object", given) if node is None else None)
            self._slots[place.name] = place
            return
        if place.name in self._pickled and contains_tensors(self._pickled[place.name]):
            self._problems.append(f"{place.name!r} is a tuple or generator in the state, and was not saved as one")
        if not place.flexible:
            place = place._replace(flexible=True)
        self._reshapes += 1
        if isinstance(node, TensorNode) and node.parts:
            self._new_subclass(node, place)
        elif isinstance(node, TensorNode):
            place.put(self._allocate(node, place))
        elif isinstance(node, ListNode):
            place.put(self._list([], node, place))
        else:
            self._mapping({}, node, place, fresh=True)

    def _mapping(self, given: Mapping[Any, Any], node: Node | None, place: _Place, fresh: bool = False) -> None:
        saved = node if isinstance(node, MappingNode) else MappingNode({})
        # A state dict is handed over as a new dict: `load_state_dict` may clear the one that the object returned.
        rebuilt = fresh or (place.owner is not None and isinstance(given, dict))
        made = new_mapping(saved, given) if rebuilt else {}
        place.put(made)
        keys = {str(each): each for each in given}
        if len(keys) < len(given):
            flatten({place.name: given})  # raises for two keys with one name
        if not given and place.path and not place.flexible:
            place = place._replace(flexible=True)
        is_record = place.owner is None and len(place.path) == 1 and is_data(given)
        unknown = [name for name in keys if name not in saved.entries]
        kept = [name for name in unknown if self._keeps(given[keys[name]], node, place.child(name))]
        if self._saved.same_world:
            moved = bool(kept) and self._any_is_saved(kept, place)
        else:
            moved = bool(given)
        self._reshapes += len(unknown) > len(kept)
        for name in (
            [*saved.entries, *kept] if rebuilt else [*keys, *(each for each in saved.entries if each not in keys)]
        ):
            inside = place.child(name)
            entry = saved.entries.get(name)
            if name not in keys and not self._adds(
                keys, saved, name, inside, moved=moved, filled=bool(given), is_record=is_record
            ):
                continue
            inside = inside.stored_in(made, keys[name])
            is_filled = self._entry(given.get(keys[name], _ABSENT), entry, inside)
            if not rebuilt and not is_filled:
                self._steps.append(partial(_hand_over, self.loader, given, inside))
        if not rebuilt and place.owner is not None:
            self._steps.append(partial(place.put, given))

    def _keeps(self, given: Any, parent: Node | None, place: _Place) -> bool:
        """Whether an entry of the caller that this rank did not save is still looked up by its name."""
        if not place.flexible or self._partial or parent is None:
            return True
        if self._may_be_unrecorded(given):
            return True
        if self._has_parameters(given, place):
            return True
        return not self._saved.same_world and self._saved.saved_by_any(place.name)

    def _may_be_unrecorded(self, given: Any) -> bool:
        """Whether `given` has only empty mappings, which format 1 and torch's checkpoints do not record."""
        is_container = isinstance(given, Mapping) or (isinstance(given, list) and len(entries_of(given)) > 0)
        entries = entries_of(given).values() if is_container and self._saved.root.keys is None else None
        return entries is not None and all(map(self._may_be_unrecorded, entries))

    def _has_parameters(self, given: Any, place: _Place) -> bool:
        """Whether an object that wraps a model returned any of the model's parameters as, or inside, `given`."""
        if isinstance(place.owner, torch.nn.Module):
            return False
        if isinstance(given, Tensor):
            return self._factory.is_parameter(given)
        return any(self._has_parameters(each, place) for each in entries_of(given).values())

    def _any_is_saved(self, names: list[str], place: _Place) -> bool:
        return bool(place.path) and any(self._saved.saved_by_any(place.child(name).name) for name in names)

    def _adds(
        self,
        keys: dict[str, Any],
        saved: MappingNode,
        name: str,
        place: _Place,
        *,
        moved: bool,
        filled: bool,
        is_record: bool,
    ) -> bool:
        """Decide about a saved entry that the caller's mapping lacks. If it is added, put its key into `keys`."""
        node = saved.entries[name]
        if len(place.path) == 1:
            return False
        if filled and has_tensors(node):
            if self._partial or (moved and not self._saved.saved_by_all(place.name)):
                self.left_out.append(place.name)
                return False
            if not place.flexible and not is_record:
                self._lacking.append(place.name)
                return False
        try:
            keys[name] = new_key(saved, name, numbered=self._is_optimizer_state(place.path[:-1]))
        except CannotCreate as error:
            self._problems.append(f"{place.name!r} {error}")
            return False
        self._reshapes += 1
        return True

    def _is_optimizer_state(self, path: Path) -> bool:
        parent: Any = self._saved.root
        for key in path[:-1]:
            parent = parent.entries[key]
        return path[-1] == "state" and "param_groups" in parent.entries

    def _list(self, given: list[Any], node: Node | None, place: _Place) -> list[Any]:
        saved = node.entries if isinstance(node, ListNode) else []
        follows_saved = place.flexible and node is not None and not self._partial
        follows_saved = follows_saved and not self._may_be_unrecorded(given[len(saved) :])
        if len(given) < len(saved) and not place.flexible:
            self._problems.append(
                f"the list {place.name!r} has {len(given)} entries in the state, and had more when it was saved"
            )
            saved = saved[: len(given)]
        made: list[Any] = [None] * (len(saved) if follows_saved else max(len(given), len(saved)))
        self._reshapes += len(made) != len(given)
        for number in range(len(made)):
            entry = given[number] if number < len(given) else _ABSENT
            inside = saved[number] if number < len(saved) else None
            child = place.child(number).stored_in(made, number)
            is_filled = self._entry(entry, inside, child)
            if not is_filled and not place.flexible and place.owner is None:
                self._steps.append(partial(_hand_over, self.loader, given, child))
        return made

    def _tensor(self, given: Tensor, node: Node | None, place: _Place) -> None:
        """Choose the tensor to read into. The plan reports a tensor of the caller that does not fit."""
        saved = node if isinstance(node, TensorNode) else None
        place.put(given)
        if saved is not None and place.flexible and not _fits(given, saved):
            self._reshapes += 1
            place.put(self._allocate(saved, place))
        elif saved is not None and place.flexible and not self._factory.is_model_state(given):
            separate = with_saved_flags(torch.empty_like(given), saved)
            place.put(self._allocated.setdefault(saved.tied_to or place.name, separate))
            self._loading.shadowed.append((given, place.get()))
        elif (saved is not None or not self._partial) and (address := address_of(given)):
            source = saved.tied_to or place.name if saved is not None else place.name
            self._uses.setdefault(address, []).append(_Use(given, source, place))

    def _untie(self, uses: list[_Use]) -> None:
        """Read tensors separately if they share memory in the state but were saved separately.

        The memory goes to the model, not to an object that merely refers to it, such as a tracker of the best weights.
        """
        while len(uses) > 1:
            tied = [each for each in uses if is_same_view(local_of(each.tensor), local_of(uses[0].tensor))]
            uses = [each for each in uses if not any(each is other for other in tied)]
            first = next((each for each in tied if _is_direct(each.place)), tied[0])
            is_contested = not _is_direct(first.place) and any(e.place.owner is not first.place.owner for e in tied)
            for each in tied if any(each.source != first.source for each in tied) else ():
                if each.source == first.source and not is_contested:
                    continue
                separate = torch.empty_like(each.tensor)
                each.place.put(separate)
                if not is_contested and (_is_direct(each.place) or each.place.owner is first.place.owner):
                    self._twins.append((each.place.name, separate, first.place.name, first.tensor))

    def _allocate(self, node: TensorNode, place: _Place) -> Tensor | None:
        source = node.tied_to or place.name
        try:
            if source not in self._allocated:
                self._allocated[source] = self._factory.empty(node, self._parameter_of(place))
        except CannotCreate as error:
            self._problems.append(f"{place.name!r} {error}")
        return self._allocated.get(source)

    def _parameter_of(self, place: _Place) -> Tensor | None:
        """For an entry in `optimizer.state_dict()["state"][index]`, the parameter with that index."""
        owner = place.owner
        inner = place.inner
        if not isinstance(owner, torch.optim.Optimizer) or len(inner) < 3 or inner[0] != "state":
            return None
        parameters = self._parameters.setdefault(id(owner), [])
        if not parameters:
            parameters += (each for group in owner.param_groups for each in group["params"])
        index = str(inner[1])
        return parameters[int(index)] if index.isdecimal() and int(index) < len(parameters) else None

    def _refuse_lacking(self) -> None:
        """An entry is not lacking if the state has its name with another nesting, as `{"a.b": x}` for `a` and `b`."""
        present = {prefix for name in self.flat.paths for prefix in prefixes(name)} if self._lacking else set[str]()
        lacking = [name for name in self._lacking if name not in present]
        if lacking and (problem := _explain_compilation(lacking, self.flat.paths)):
            self._problems.append(problem)
            return
        self._problems += [
            f"{name!r} is in the checkpoint but not in the state, and would be lost; create it before the"
            " restore, or leave out the whole top-level entry. Objects other than modules may be passed in place of"
            " their state_dict(), and then receive everything that they saved"
            for name in lacking
        ]


def _explain_compilation(lacking: list[str], present: Iterable[str]) -> str | None:
    """Return the problem if only the wrapper of `torch.compile` makes the saved names `lacking` differ."""
    counterparts = {name.replace(_COMPILED, "."): name for name in present}
    if not all(name.replace(_COMPILED, ".") in counterparts for name in lacking):
        return None
    saved = lacking[0]
    now = counterparts[saved.replace(_COMPILED, ".")]
    fix = "wrap the module in torch.compile as that job did; backend='eager' generates no code"
    if now.count(_COMPILED) > saved.count(_COMPILED):
        fix = "compile the module in place, with module.compile() instead of torch.compile(module)"
    return f"{saved!r} is now {now!r}, because torch.compile wraps other modules than in the job that saved it: {fix}"


def refuse_lacking_shards(given: Any, containers: Mapping[str, Any], saved: Node | None, name: str = "") -> None:
    """Raise MismatchReasons if a container held sharded entries of Megatron when it was saved, and now holds none.

    That is the case for an optimizer before its first step. Single entries may be missing, because another pipeline
    stage may have them now. containers, saved: `ShardedState.containers`, now and when the state was saved.
    """
    if not isinstance(saved, MappingNode):
        return
    for key, each in entries_of(given).items():
        inner = saved.entries.get(str(key))
        if inner is not None and str(key) not in containers:
            raise MismatchReasons(
                [
                    f"{name + str(key)!r} was saved as a sharded state dict, but has no sharded entry in the state;"
                    " build it with sharded_state_dict(), and for an optimizer pass is_loading=True"
                ]
            )
        refuse_lacking_shards(each, containers.get(str(key), {}), inner, f"{name}{key}.")


def _is_kept(given: Any, node: Node | None, place: _Place) -> bool:
    """Whether the caller's container is kept although the checkpoint has none of its kind there."""
    return node is None or (bool(given) and not place.flexible)


def _is_traversed(given: list[Any], place: _Place) -> bool:
    if not is_one_value(given):
        return True
    if place.owner is not None or set(map(type, given)) <= {int, float, str}:
        return False
    lists: list[Any] = [each for each in given if issubclass(each.__class__, list)]
    return any(is_stateful(each) or needs_adapter(each) for each in given) or any(
        _is_traversed(e, place) for e in lists
    )


def _hand_over(loader: Loader, given: Any, place: _Place) -> None:
    """Put a restored entry into the caller's container, in place if possible: the trainer may hold the old value."""
    key = place.key
    restored = place.get()
    old = entries_of(given).get(key) if isinstance(place.container, dict) else given[key]
    given[key] = loader.update_value(old, restored) if place.owner is None else restored


def _is_object(given: Any, node: Node | None) -> bool:
    """Whether the entry is an attribute object that is restored attribute by attribute."""
    if isinstance(node, MappingNode) and CLASS in node.entries:
        return given is None or given is _ABSENT or is_attribute_object(given)
    return needs_adapter(given)


def _is_direct(place: _Place) -> bool:
    """Whether the tensor was given as it is or by its module, not through another object."""
    return place.owner is None or isinstance(place.owner, torch.nn.Module)


def _fits(given: Tensor, node: TensorNode) -> bool:
    if is_lazy(given) or given.is_meta or given.layout is not torch.strided or given.is_nested:
        return False
    same = given.shape == node.shape and str(given.dtype) == f"torch.{node.dtype}"
    return same and not overlaps_itself(local_of(given))
