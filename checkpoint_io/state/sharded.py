"""Separates the entries of Megatron's `sharded_state_dict()` from the rest of a state.

The rest is saved and restored like any other state. `format/pieces.py` describes how the sharded entries are stored.
Megatron is never imported here: if the trainer has not imported it, the state has no such entry.
"""

import sys
from collections.abc import Iterator, Mapping
from copy import copy
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from ..format.extra_files import EXTRA_FILES
from ..format.names import LOOP_ENTRY
from ..format.pieces import COMMON, CONTAINERS, PIECES, PiecePlace, piece_name
from .dtensors import is_dtensor
from .flatten import MEGATRON, Flat, OneValue, flatten, is_one_value, joined
from .kinds import UnsavableState
from .statefuls import unwrapped

Wrappers = dict[tuple[int, Any], tuple[Any, Any]]
"""The sharded entries that a restore replaced by their data. The key is the container's `id` and the entry's key. The
value is the container, which keeps that `id` valid, and the entry."""

_GONE: Any = object()
"""Stands for an entry that is sharded throughout."""


class _Entry(NamedTuple):
    """A sharded entry of the state. built: the entry itself, or for a factory the nested entries that it built."""

    container: Any
    key: Any
    given: Any
    built: Any


class KeptEntries:
    """Stands for a container of sharded entries in the states of several saves, so that it is examined only once."""

    def __init__(self, container: Any) -> None:
        sharded = ShardedState({"": container})
        self.is_sharded_throughout = not sharded.rest
        self.pieces = sharded.pieces
        self.objects = sharded.objects
        self.mirror: dict[str, Any] = sharded.containers.get("", {})
        self.flattened: tuple[object, Flat] | None = None
        """For the first one in a state: all else that the state's pieces depend on, and their flattened form."""


class ShardedState:
    """A state with its sharded entries taken out. The caller's state does not change before `deliver`.

    rest: the state without its sharded entries. It is the state itself if there are none.
    containers: nested empty dicts that mirror the containers with sharded entries.
    pieces: for each piece's name, the rank's `ShardedTensor`s of that name.
    objects: the rank's `ShardedObject`s, by their name in a checkpoint.
    """

    def __init__(self, state: Mapping[str, Any], wrappers: Wrappers | None = None) -> None:
        """wrappers: filled by `deliver`, so that a state is still saved as sharded after it was restored."""
        self.containers: dict[str, Any] = {}
        self.pieces: dict[str, list[Any]] = {}
        self.objects: dict[str, Any] = {}
        self.entries: list[_Entry] = []
        self._wrappers: Wrappers = {} if wrappers is None else wrappers
        self._copies: list[tuple[Any, Any]] = []
        """Each container with sharded entries, and its copy in `rest`."""
        self._kept: list[KeptEntries] = []
        self._megatron: Any = sys.modules.get(MEGATRON)
        self.rest: Any = state
        if hasattr(self._megatron, "ShardedTensorFactory"):
            try:
                rest = self._without_sharded(state, self.containers)
            except RecursionError as error:
                raise ValueError("the state is nested too deeply: check whether it contains itself") from error
            self.rest = self._copies[-1][1] if rest is _GONE else rest

    def _without_sharded(self, container: Any, mirror: dict[str, Any]) -> Any:
        kept: dict[Any, Any] = {}
        count = len(self.entries)
        kinds = self._megatron.ShardedBase, self._megatron.LocalNonpersistentObject
        # After a restore, a plain tensor may stand for a sharded entry.
        is_plain = _is_list_of_scalars(container) or (not self._wrappers and _is_dict_of_tensors(container))
        entries = [] if is_plain else _entries_of(container)
        for key, each in entries:
            each = self._rewrapped(container, key, each)
            if isinstance(each, kinds):
                self.entries.append(_Entry(container, key, each, self._add(each)))
                continue
            if isinstance(each, KeptEntries):
                self.entries.append(_Entry(container, key, each, each))
                self._add_kept(each, mirror, key)
                continue
            before = len(self.pieces) + len(self.objects)
            inner = dict[str, Any]()
            if (rest := self._without_sharded(each, inner)) is not _GONE:
                kept[key] = rest
            if len(self.pieces) + len(self.objects) > before:
                mirror[str(key)] = inner
        if len(self.entries) == count:
            return container
        made = [kept.get(index) for index, _ in entries] if issubclass(type(container), list) else kept
        self._copies.append((container, made))
        return made if kept else _GONE

    def _add_kept(self, kept: KeptEntries, mirror: dict[str, Any], key: object) -> None:
        self._kept.append(kept)
        self.pieces.update(kept.pieces)
        self.objects.update(kept.objects)
        if kept.pieces or kept.objects:
            mirror[str(key)] = kept.mirror

    def _rewrapped(self, container: Any, key: Any, data: Any) -> Any:
        _, wrapper = self._wrappers.get((id(container), key), (None, None))
        if wrapper is None or isinstance(data, self._megatron.ShardedBase | self._megatron.LocalNonpersistentObject):
            return data
        wrapper = copy(wrapper)
        setattr(wrapper, "data" if isinstance(wrapper, self._megatron.ShardedBase) else "obj", data)
        return wrapper

    def _add(self, entry: Any) -> Any:
        """Record the pieces and objects of a sharded entry. Return the entry, or what it built if it is a factory."""
        if isinstance(entry, self._megatron.ShardedTensorFactory):
            entry = entry.build()
        for leaf in _leaves_of(entry):
            if isinstance(leaf, self._megatron.ShardedObject):
                self.objects.setdefault(leaf.unique_key, leaf)
            elif isinstance(leaf, self._megatron.ShardedTensor):
                if leaf.flattened_range is not None:
                    raise UnsavableState(
                        f"the ShardedTensor {leaf.key!r} has a flattened_range, which Megatron has deprecated; use the"
                        " optimizer's sharding type dp_reshardable or fully_reshardable"
                    )
                self.pieces.setdefault(piece_name(leaf.key, _place_of(leaf)), []).append(leaf)
            elif not isinstance(leaf, self._megatron.LocalNonpersistentObject):
                raise UnsavableState(
                    f"a sharded state dict has a {type(leaf).__name__} where a ShardedTensor is expected"
                )
        return entry

    # ---- saving -------------------------------------------------------------------------------------------------

    def flatten(self, rank: int, added: Mapping[str, Any] | None = None) -> Flat:
        """Return the whole state, flattened as `rank` saves it. added: further entries. Raises UnsavableState."""
        rest = unwrapped(self.rest)
        if not self.entries:
            # Only perdure's loop may leave DCP's names, because `dcp.load` may read other states.
            return flatten({**rest, **added} if added else rest, packs_records=LOOP_ENTRY in rest)
        values = {name: OneValue([each.data]) for name, each in self.objects.items()}  # Megatron reads a list
        if rank == 0:
            values[COMMON] = OneValue(_without_dtensors({key: rest[key] for key in rest if key != EXTRA_FILES}))
        if not self._kept or len(self.pieces) != sum(len(each.pieces) for each in self._kept):
            return flatten({**rest, **values, **self._stored_pieces()})
        first, *others = self._kept
        if first.flattened is None or first.flattened[0] != (others, self.containers):
            first.flattened = (others, self.containers), flatten(self._stored_pieces())
        return joined(flatten({**rest, **values}), first.flattened[1])

    def _stored_pieces(self) -> dict[str, Any]:
        pieces: dict[str, dict[str, Tensor]] = {}
        for piece, *_ in self.pieces.values():
            if piece.data is None:
                raise UnsavableState(f"the ShardedTensor {piece.key!r} has no data to save")
            if piece.data.numel():
                pieces.setdefault(piece.key, {})[str(_place_of(piece))] = _view_of(piece)
        return {PIECES: pieces, CONTAINERS: self.containers}

    # ---- restoring ----------------------------------------------------------------------------------------------

    def targets(self) -> dict[str, Tensor]:
        """Return the tensor to fill for each piece's name. Allocates the pieces that have no data."""
        for piece in (each for same in self.pieces.values() for each in same):
            piece.init_data("cpu")
        return {name: _view_of(piece) for name, (piece, *_) in self.pieces.items() if piece.data.numel()}

    def padded(self) -> set[str]:
        """Return the pieces whose whole shape may differ from the saved one, as that of a padded vocabulary does."""
        return {name for name, (piece, *_) in self.pieces.items() if piece.allow_shape_mismatch}

    @torch.no_grad()  # pyright: ignore[reportUntypedFunctionDecorator]
    def deliver(self, values: Mapping[str, Any]) -> None:
        """Update the caller's state, once `rest` and `targets` are filled.

        Each sharded entry is replaced by its data, as in the result of Megatron's `dist_checkpointing.load`.
        """
        for first, *others in self.pieces.values():
            for other in others:
                _view_of(other).copy_(_view_of(first))
        split = {id(container) for container, _ in self._copies}
        for container, made in self._copies:
            before = dict(_entries_of(container))
            for key, each in _entries_of(made):
                if id(before.get(key)) not in split:
                    container[key] = each
        for container, key, given, built in self.entries:
            data = self._data_of(built, values)
            if given is not built:
                data = given.merge_fn(data)
                if isinstance(data, Tensor) and isinstance(given.data, Tensor) and data.shape == given.data.shape:
                    data = given.data.copy_(data)
            container[key] = data
            self._wrappers[id(container), key] = container, given

    def _data_of(self, built: Any, values: Mapping[str, Any]) -> Any:
        if isinstance(built, Mapping):
            return {key: self._data_of(each, values) for key, each in _entries_of(built)}
        if isinstance(built, list):
            return [self._data_of(each, values) for _, each in _entries_of(built)]
        if isinstance(built, self._megatron.ShardedObject):
            return values.get(built.unique_key, [built.data])[0]
        return built.data if isinstance(built, self._megatron.ShardedTensor) else built.unwrap()


def _entries_of(container: Any) -> list[tuple[Any, Any]]:
    """Return the keys and entries of a mapping or list, and nothing for any other object."""
    if isinstance(container, Mapping):
        return list(cast("Mapping[Any, Any]", container).items())
    return list(enumerate(cast("list[Any]", container))) if isinstance(container, list) else []


def _is_list_of_scalars(value: object) -> bool:
    """Check each type once, because long lists of numbers are common."""
    return isinstance(value, list) and set(map(type, cast("list[Any]", value))) <= {int, float, str}


def _is_dict_of_tensors(value: object) -> bool:
    return isinstance(value, dict) and set(map(type, cast("dict[Any, Any]", value).values())) <= {Tensor}


def _leaves_of(built: Any) -> Iterator[Any]:
    if isinstance(built, Mapping | list):
        for _, each in _entries_of(built):
            yield from _leaves_of(each)
    else:
        yield built


def _place_of(piece: Any) -> PiecePlace:
    sizes = (1,) * piece.prepend_axis_num + tuple(piece.local_shape)
    return PiecePlace(*(tuple(map(int, each)) for each in (piece.global_offset, sizes, piece.global_shape)))


def _view_of(piece: Any) -> Tensor:
    """Return a piece's data with as many dimensions as the whole tensor, which may stack all layers of a model."""
    return piece.data.detach()[(None,) * piece.prepend_axis_num]


def _without_dtensors(rest: Any) -> Any:
    """Leave out DTensors, which Megatron cannot read from its common file. They are in DCP's `.metadata`."""
    if isinstance(rest, dict):
        return {key: _without_dtensors(each) for key, each in _entries_of(rest) if not is_dtensor(each)}
    if isinstance(rest, list) and not is_one_value(cast("list[Any]", rest)):
        return [_without_dtensors(each) for _, each in _entries_of(rest) if not is_dtensor(each)]
    return cast("Any", rest)
