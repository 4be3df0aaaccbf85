"""Fills a sharded state dict from a checkpoint that Megatron's `dist_checkpointing.save` wrote.

Unlike Megatron's own `load`, this runs no collective. The caller must trust the checkpoint, which consists of pickles.
"""

import io
from typing import Any

import torch
from torch.distributed.checkpoint import metadata, planner, planner_helpers

from ...protocol.checkpoints import SaveId
from ..format.names import named
from ..format.pieces import COMMON, COMMON_ENTRY, parse_piece
from ..restore.plan import MismatchReasons, RequiredTensor, convert_into, loses, needs_of
from ..restore.saved_state import SavedState, prefixes
from ..restore.target import Target
from ..restore.unrequested_tensors import unasked_keys
from ..state.boxes import Box, intersection
from ..state.describe import describe
from ..state.flatten import flatten
from ..state.sharded import ShardedState
from ..storage.location import Location
from .torch_reader import torch_reader


class TorchReads:
    """The reads from one checkpoint. It has the methods of torch's `LoadPlanner` that `read_data` calls."""

    def __init__(self, saved: dict[str, Any], *, map_location: str | None = None) -> None:
        self.items: list[planner.ReadItem] = []
        self.values: dict[str, Any] = {}
        self._saved = saved
        self._map_location = map_location
        self._needs: dict[int, RequiredTensor] = {}
        """The piece that each read item fills, by the item's `id`."""

    def add_value(self, name: str) -> None:
        index = metadata.MetadataIndex(name)
        zero = torch.Size((0,))
        self.items.append(planner.ReadItem(planner.LoadItemType.BYTE_IO, index, zero, index, zero, zero))

    def add_piece(self, key: str, need: RequiredTensor, *, padded: bool) -> str | None:
        """Add the reads of a piece. Return why the piece does not fit, or None."""
        saved = self._saved[key]
        if not hasattr(saved, "size"):
            return f"{key!r} is a tensor in the state, but was not saved as a tensor"
        shape: tuple[int, ...] = tuple(saved.size)
        if shape != need.shape and not (padded and len(shape) == len(need.shape)):
            return f"{key!r} has shape {list(need.shape)} in the state, and {list(shape)} in the checkpoint"
        if loses(saved.properties.dtype, need.dtype):
            return f"{key!r} is {need.dtype} in the state, and was saved as {saved.properties.dtype}"
        chunk = metadata.ChunkStorageMetadata(torch.Size(need.box.offsets), torch.Size(need.box.sizes))
        items = planner_helpers.create_read_items_for_chunk_list(key, saved, [chunk])
        inside = intersection(need.box, Box((0,) * len(shape), shape))
        if sum(item.lengths.numel() for item in items) != (inside.volume if inside else 0):
            return f"the checkpoint lacks some elements of {key!r}"
        self.items += items
        self._needs.update(dict.fromkeys(map(id, items), need))
        return None

    def load_bytes(self, item: planner.ReadItem, data: io.BytesIO) -> None:
        self.values[item.dest_index.fqn] = torch.load(data, self._map_location, weights_only=False)

    def resolve_tensor(self, item: planner.ReadItem) -> torch.Tensor:
        return torch.empty(item.lengths, dtype=self._saved[item.dest_index.fqn].properties.dtype)

    def commit_tensor(self, item: planner.ReadItem, tensor: torch.Tensor) -> None:
        part = tuple(slice(begin, begin + size) for begin, size in zip(item.dest_offsets, item.lengths, strict=True))
        convert_into(item.dest_index.fqn, self._needs[id(item)].target[part], tensor)


def load_sharded(directory: Location, state: ShardedState, *, partial: bool) -> None:
    """Fill `state` in place. Raises MismatchReasons.

    partial: keep entries that were not saved, and leave out saved tensors that the state lacks.
    """
    reader: Any = torch_reader(directory)
    described = reader.read_metadata()
    saved = described.state_dict_metadata
    targets = state.targets()
    padded = state.padded()
    needs = needs_of(SaveId(0, 0, 0), targets)
    keys = {name: piece[0] for name in needs if (piece := parse_piece(name))}
    reads = TorchReads(saved)
    problems = [reads.add_piece(key, needs[name], padded=name in padded) for name, key in keys.items() if key in saved]
    for name in state.objects.keys() & saved.keys():
        reads.add_value(name)
    unsaved = () if partial else sorted({*keys.values(), *state.objects}.difference(saved))
    if not partial and (lost := unasked_keys(saved, state)):
        problems.append(
            f"{named(lost)}: in the checkpoint but in no rank's state, and would be lost; build the state with"
            " sharded_state_dict() as it was saved, for an optimizer with is_loading=True, or leave out the whole"
            " top-level entry"
        )
    if problems := [*filter(None, problems), *(f"{name!r} is in the state, and was not saved" for name in unsaved)]:
        raise MismatchReasons(problems)
    reader.set_up_storage_reader(described, is_coordinator=True)
    _load_common(_read_common(directory, reader, saved) if state.rest else {}, state.rest, partial=partial)
    for name in padded.intersection(needs):
        if keys[name] in saved:
            targets[name].zero_()
    reader.read_data(planner.LoadPlan(reads.items), reads).wait()
    state.deliver(reads.values)


def _read_common(directory: Location, reader: Any, saved: dict[str, Any]) -> dict[str, Any]:
    """Return the checkpoint's entries that are not sharded. Older versions of Megatron have a file for them."""
    # If there is an entry, such a file is left from an overwritten checkpoint.
    if name := next((name for name in saved if name.startswith(COMMON_ENTRY)), None):
        reads = TorchReads(saved, map_location="cpu")
        reads.add_value(name)
        reader.read_data(planner.LoadPlan(reads.items), reads).wait()
        return reads.values[name][0]
    file = directory / COMMON
    if not file.exists():
        return {}
    return torch.load(io.BytesIO(file.read_bytes()), map_location="cpu", weights_only=False)


def _load_common(entries: dict[str, Any], rest: dict[str, Any], *, partial: bool) -> None:
    """Fill `rest` from the saved `entries` that are not sharded."""
    common = flatten(entries)
    is_saved = {prefix for name in common.paths for prefix in prefixes(name)}.__contains__
    saved = SavedState(describe(common), same_world=True, saved_by_any=is_saved, saved_by_all=is_saved)
    target = Target(rest, saved, partial=partial, keep_objects=True)
    problems = [
        f"{name!r} is in the state, and was not saved in this form"
        for name in target.flat.paths
        if (is_saved(name) or not partial)
        and (
            name not in common.paths
            or getattr(common.tensors.get(name), "shape", None) != getattr(target.flat.tensors.get(name), "shape", None)
        )
    ]
    if problems:
        raise MismatchReasons(problems)
    for name in target.flat.tensors.keys() & common.tensors.keys():
        convert_into(name, target.flat.tensors[name].detach(), common.tensors[name])
    target.deliver({name: common.values[name] for name in target.flat.values if name in common.values})
