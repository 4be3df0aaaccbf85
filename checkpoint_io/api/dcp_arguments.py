"""Interprets the arguments that the drop-in functions share with `torch.distributed.checkpoint`.

Each argument is either honoured, or refused with an error that names it and the alternative. Arguments that cannot
matter are ignored: perdure never uses collectives, and always writes in a separate process.
"""

import os
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner, DefaultSavePlanner
from torch.distributed.checkpoint.filesystem import FileSystemReader, FileSystemWriter

from ..migrations import misplaced_save
from ..storage.location import Location, absolute_location, location_of

_store_of: Any = vars(distributed_c10d)["_get_process_group_store"]


CheckpointId = str | os.PathLike[str] | None
"""torch's argument `checkpoint_id`: a directory or URL."""


@dataclass(frozen=True, slots=True)
class Group:
    """The ranks that save or load together.

    store: the store through which they communicate; None for a single process.
    ranks: see `RoundContext.group`.
    """

    store: Any
    rank: int
    world_size: int
    ranks: tuple[int, ...] = ()


def is_distributed() -> bool:
    return dist.is_available() and dist.is_initialized()


def group_of(process_group: Any, *, no_dist: bool) -> Group:
    """Return the ranks that save or load together. Raises ValueError if this process is not one of them."""
    if no_dist or not is_distributed():
        if process_group is not None:
            raise ValueError(
                "process_group cannot be combined with no_dist=True; leave one of them out"
                if no_dist
                else "process_group needs an initialized torch.distributed: call init_process_group first"
            )
        return Group(None, 0, 1, (dist.get_rank(),) if is_distributed() and dist.get_world_size() > 1 else ())
    group = process_group if process_group is not None else dist.group.WORLD
    rank = dist.get_rank(group)
    size = dist.get_world_size(group)
    if rank < 0:
        raise ValueError(
            "process_group: this process is not a member of the group; call this only on the group's ranks"
        )
    ranks = tuple(dist.get_process_group_ranks(group))
    return Group(_store_of(group), rank, size, () if ranks == tuple(range(dist.get_world_size())) else ranks)


def directory_to_save(checkpoint_id: CheckpointId, storage_writer: Any) -> tuple[Location, bool]:
    """Return the directory to save to, and whether a checkpoint there may be replaced. Raises ValueError, TypeError."""
    if storage_writer is None:
        given = _given_path(checkpoint_id, None, "storage_writer=FileSystemWriter(path)")
        return location_of(absolute_location(given)), True
    if type(storage_writer) is not FileSystemWriter:
        raise TypeError(
            f"storage_writer={type(storage_writer).__name__}: perdure writes the files itself; pass "
            "checkpoint_id=PATH, or torch's FileSystemWriter, of which only path and overwrite are used"
        )
    given = _given_path(checkpoint_id, storage_writer, "")
    return location_of(absolute_location(given)), bool(getattr(storage_writer, "overwrite", True))


def directory_to_load(checkpoint_id: CheckpointId, storage_reader: Any) -> Location:
    """Return the checkpoint directory that the arguments of torch's `load` name. Raises ValueError, TypeError."""
    if storage_reader is not None and type(storage_reader) is not FileSystemReader:
        raise TypeError(
            f"storage_reader={type(storage_reader).__name__}: perdure reads the files itself; pass "
            "checkpoint_id=PATH, or torch's FileSystemReader, of which only the path is used"
        )
    given = _given_path(checkpoint_id, storage_reader, "storage_reader=FileSystemReader(path)")
    directory = location_of(absolute_location(given))
    return misplaced_save(given, directory) or directory


def _given_path(checkpoint_id: CheckpointId, storage: Any, else_: str) -> str:
    if checkpoint_id is None and storage is None:
        raise ValueError(f"no checkpoint directory was given: pass checkpoint_id=PATH, or {else_}")
    # As in torch, checkpoint_id overrides the path of the storage.
    if checkpoint_id is None:
        found = location_of(storage.path, f"the path of {type(storage).__name__}")
    else:
        found = location_of(checkpoint_id, "checkpoint_id")
    return str(found.absolute())


def check_save_planner(planner: Any) -> None:
    """Raise TypeError or ValueError unless `planner` is None or torch's default save planner, with flattening on."""
    _check_planner(planner, DefaultSavePlanner, "leave planner out, and transform the state before saving it")


def allows_partial_load(planner: Any) -> bool:
    """Whether torch's load planner lets a state have entries that a checkpoint lacks. Raises TypeError, ValueError."""
    fix = "leave planner out. To read a whole checkpoint, use perdure.checkpoint_io.read_back(path)"
    _check_planner(planner, DefaultLoadPlanner, fix)
    return bool(getattr(planner, "allow_partial_load", False))


def _check_planner(planner: Any, default: type, fix: str) -> None:
    if planner is None:
        return
    if type(planner) is not default:
        raise TypeError(f"planner={type(planner).__name__}: custom planners are not supported; {fix}")
    if not planner.flatten_state_dict:
        raise ValueError("planner: flatten_state_dict=False is not supported; names are always flattened")


def refuse_stager(async_stager: Any) -> None:
    if async_stager is not None:
        raise TypeError(
            f"async_stager={type(async_stager).__name__}: perdure stages the state itself, in reusable buffers; leave "
            "async_stager out"
        )
