"""What the arguments of `torch.distributed.checkpoint`'s functions ask of ours: a folder, a group, a part of a state.

Each is either honoured or refused by its name, with what to do instead. Those that can make no difference here are
taken and have none: nothing is sent by collectives anyway, and another process writes, whichever was asked for.
"""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner, DefaultSavePlanner
from torch.distributed.checkpoint.filesystem import FileSystemReader, FileSystemWriter

from ...protocol.host.urls import local_path

_store_of: Any = vars(distributed_c10d)["_get_process_group_store"]


@dataclass(frozen=True, slots=True)
class Group:
    """Who saves or loads together.

    store: by which they speak; None for a process alone.
    ranks: see `RoundContext.group`.
    """

    store: Any
    rank: int
    world_size: int
    ranks: tuple[int, ...] = ()


def _in_greater_world() -> bool:
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def group_of(process_group: Any, *, no_dist: bool) -> Group:
    """Raises ValueError in a process that is not of the group."""
    if no_dist or not (dist.is_available() and dist.is_initialized()):
        if process_group is not None:
            raise ValueError(
                "process_group with no_dist=True: one process alone has no group; leave one of them out"
                if no_dist
                else "process_group without torch.distributed's process groups: call init_process_group before"
            )
        return Group(None, 0, 1, (dist.get_rank(),) if no_dist and _in_greater_world() else ())
    group = process_group if process_group is not None else dist.group.WORLD
    rank, size = dist.get_rank(group), dist.get_world_size(group)
    if rank < 0:
        raise ValueError("process_group: this process is no member of it; only its ranks call this")
    ranks = tuple(dist.get_process_group_ranks(group))
    return Group(_store_of(group), rank, size, () if ranks == tuple(range(dist.get_world_size())) else ranks)


def folder_to_save(checkpoint_id: str | os.PathLike[str] | None, storage_writer: Any) -> tuple[Path, bool]:
    """The folder, and whether a checkpoint that is there may be replaced. Raises ValueError, TypeError."""
    if storage_writer is None:
        return _folder(checkpoint_id, None, "storage_writer=FileSystemWriter(path)"), True
    if type(storage_writer) is not FileSystemWriter:
        raise TypeError(
            f"storage_writer={type(storage_writer).__name__}: perdure writes files by itself; give checkpoint_id=PATH,"
            " or torch's own FileSystemWriter, of which the path and overwrite count"
        )
    return _folder(checkpoint_id, storage_writer, ""), bool(getattr(storage_writer, "overwrite", True))


def folder_to_load(checkpoint_id: str | os.PathLike[str] | None, storage_reader: Any) -> Path:
    """Raises ValueError, TypeError."""
    if storage_reader is not None and type(storage_reader) is not FileSystemReader:
        raise TypeError(
            f"storage_reader={type(storage_reader).__name__}: perdure reads files by itself; give checkpoint_id=PATH,"
            " or torch's own FileSystemReader, of which the path counts"
        )
    return _folder(checkpoint_id, storage_reader, "storage_reader=FileSystemReader(path)")


def _folder(checkpoint_id: str | os.PathLike[str] | None, storage: Any, else_: str) -> Path:
    if checkpoint_id is None and storage is None:
        raise ValueError(f"no folder is named: give checkpoint_id=PATH, or {else_}")
    if checkpoint_id is None:
        return Path(os.path.abspath(local_path(storage.path, f"the path of {type(storage).__name__}")))
    # As in torch, checkpoint_id overrides the path of the storage.
    return Path(os.path.abspath(local_path(checkpoint_id, "checkpoint_id")))


def check_save_planner(planner: Any) -> None:
    """Raises TypeError, ValueError."""
    if planner is None:
        return
    if type(planner) is not DefaultSavePlanner:
        raise TypeError(
            f"planner={type(planner).__name__}: perdure plans by itself; leave planner out, and change the state"
        )
    if not planner.flatten_state_dict:
        raise ValueError("planner: flatten_state_dict=False cannot be had; names are always flattened, as by default")


def allows_partial_load(planner: Any) -> bool:
    """Raises TypeError, ValueError."""
    if planner is None:
        return False
    if type(planner) is not DefaultLoadPlanner:
        raise TypeError(
            f"planner={type(planner).__name__}: perdure plans by itself; leave planner out. All that is in a folder is"
            " had by perdure.checkpoint_io.read_back(path)"
        )
    if not planner.flatten_state_dict:
        raise ValueError("planner: flatten_state_dict=False cannot be had; names are always flattened, as by default")
    return bool(getattr(planner, "allow_partial_load", False))


def refuse_stager(async_stager: Any) -> None:
    if async_stager is not None:
        raise TypeError(
            f"async_stager={type(async_stager).__name__}: perdure copies the state by itself, into memory that it uses"
            " again; leave async_stager out"
        )
