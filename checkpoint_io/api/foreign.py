"""Reads checkpoints that `torch.distributed.checkpoint.save` wrote, through torch and only with `trust=True`.

Their `.metadata` and their contents are pickles, so reading them runs code chosen by their writer. They have no
digests, so corruption is not detected.
"""

import warnings
from collections.abc import MutableMapping
from pathlib import Path
from typing import Any, cast

import torch.distributed as dist
from torch.distributed.checkpoint import default_planner, filesystem, state_dict_loader

from ...protocol.errors import PerdureError
from ..format.names import DCP_METADATA
from ..format.structure import Node, Sharding, TensorNode, ValueNode, from_paths
from ..restore.saved_state import SavedState, prefixes
from ..restore.target import Target
from ..state.sharded import ShardedState
from .foreign_sharded import load_sharded

# Torch's annotations of these are incomplete. The last two are what its own converters to torch.save use.
_load: Any = vars(state_dict_loader)["load"]
_load_into: Any = vars(state_dict_loader)["_load_state_dict"]
_TakeAll: Any = vars(default_planner)["_EmptyStateDictLoadPlanner"]


class NotTrusted(PerdureError, PermissionError):
    """The checkpoint was written by torch, so reading it runs code from its pickles. Pass `trust=True` to allow it."""


def is_foreign(folder: Path) -> bool:
    """Whether `dcp.save` committed this directory. Call this only for a directory without a manifest."""
    return (folder / DCP_METADATA).is_file()


def _require_trust(folder: Path, trust: bool) -> None:
    if not trust:
        raise NotTrusted(
            f"{folder} was not written by perdure: its {DCP_METADATA} is a pickle, and reading it runs code chosen by "
            "its writer. If you trust the writer, pass trust=True"
        )


def load_foreign(folder: Path, state: MutableMapping[str, Any], *, trust: bool, partial: bool = False) -> list[str]:
    """Fill `state` in place, on this rank alone, whether or not a process group exists.

    Returns the names of saved tensors inside the restored entries that the state lacks. torch does not record which
    rank saved a name, so they may be those of another pipeline stage. Raises Misfit, and the errors of torch's `load`.
    """
    _require_trust(folder, trust)
    if (sharded := ShardedState(state)).entries:
        load_sharded(folder, sharded, partial=partial)
        return []
    metadata = filesystem.FileSystemReader(folder).read_metadata()
    paths = cast("dict[str, tuple[str | int, ...]]", metadata.planner_data or {})
    root = from_paths((paths.get(name, (name,)), _leaf(each)) for name, each in metadata.state_dict_metadata.items())
    names = {prefix for name in metadata.state_dict_metadata for prefix in prefixes(name)}
    alone = not dist.is_initialized() or dist.get_world_size() == 1
    target = Target(state, SavedState(root, False, names.__contains__, lambda name: alone), partial=partial)
    flat: dict[str, Any] = {**target.flat.tensors, **dict.fromkeys(target.flat.values)}
    with warnings.catch_warnings():
        # torch warns that it reads in this process alone, which is what was asked for.
        warnings.simplefilter("ignore", UserWarning)
        planner = default_planner.DefaultLoadPlanner(allow_partial_load=partial)
        _load(flat, checkpoint_id=folder, no_dist=True, planner=planner)
    target.deliver({name: flat[name] for name in target.flat.values if name in metadata.state_dict_metadata})
    return [] if partial else target.left_out


def _leaf(described: Any) -> Node:
    if not hasattr(described, "size"):
        return ValueNode()
    dtype = str(described.properties.dtype).removeprefix("torch.")
    return TensorNode(dtype, tuple(described.size), sharding=Sharding() if len(described.chunks) > 1 else None)


def read_foreign(folder: Path, *, trust: bool) -> dict[str, Any]:
    """Return the whole checkpoint as CPU tensors and values, nested as they were saved."""
    _require_trust(folder, trust)
    state: dict[str, Any] = {}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)
        reader = filesystem.FileSystemReader(folder)
        _load_into(state, storage_reader=reader, planner=_TakeAll(), no_dist=True)
    return state
