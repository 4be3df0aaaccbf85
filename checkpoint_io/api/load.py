"""Reads a committed checkpoint outside of a job, for example in a script or a test.

perdure's checkpoints are read through their manifest and sidecars, which are not pickles, and every byte is verified.
That proves integrity but not authorship, so objects of the program's own classes need `trust=True` unless the same user
saved them (`directory_key`). Checkpoints written by torch always need it (`foreign`).
"""

import os
import warnings
from collections.abc import MutableMapping
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist

from ...protocol.checkpoints import Resume, SaveId
from ..directory.abandonment import abandonment_notice
from ..directory.catalog import files_of, newest_usable
from ..format.names import MANIFEST, committed_name, committed_step, named
from ..format.overwritten import has_own_manifest
from ..format.pieces import COMMON, as_chunk
from ..format.shards import read_manifest
from ..format.sidecar import BadFormat, Item, KeyPath, Sidecar
from ..format.structure import ARRAYS
from ..restore.locate import Shards, dtype_of
from ..restore.plan import MismatchReasons
from ..restore.restore import ShardLocations, StateMismatch, read, restore
from ..storage.commits.tracker import read_tracker
from ..storage.location import Location, location_of, storage
from .dcp_arguments import is_distributed
from .foreign import is_foreign, load_foreign, read_foreign

__all__ = ["load", "read_back"]


def load(
    path: str | os.PathLike[str],
    state: MutableMapping[str, Any],
    *,
    trust: bool = False,
    step: int | None = None,
    rank: int | None = None,
) -> int | None:
    """The form `load(path, state)` of `drop_in.load`, which documents the arguments, the result and the errors."""
    directory = _chosen(path, step)
    if rank is not None:
        return load_from(directory, state, rank, _saving_world(files_of(directory), rank), trust=trust)
    rank, world_size = (dist.get_rank(), dist.get_world_size()) if is_distributed() else (0, 1)
    return load_from(directory, state, rank, world_size, trust=trust)


def load_from(
    directory: Location,
    state: MutableMapping[str, Any],
    rank: int,
    world_size: int,
    *,
    trust: bool,
    partial: bool = False,
) -> int | None:
    """Fill `state` from the checkpoint called `directory`, as `rank` of `world_size`. For `partial`, see `restore`."""
    directory = files_of(directory)
    if not has_own_manifest(directory) and is_foreign(directory):
        step = committed_step(directory.name)
        try:
            left_out = load_foreign(directory, state, trust=trust, partial=partial)
        except MismatchReasons as misfit:
            raise StateMismatch(SaveId(step or 0, 0, 0), misfit.reasons) from misfit.__cause__
        notes = [f"{named(left_out)}: in the checkpoint but not in this rank's state"] if left_out else []
    else:
        resume = _resume_from(directory)
        where = ShardLocations(rank=rank, world_size=world_size, named=directory)
        step = resume.step
        notes = restore(state, resume, where, trust=trust, partial=partial).notes
    for text in notes:
        warnings.warn(f"perdure: {directory}: {text}", RuntimeWarning, stacklevel=2)
    return step


def read_back(
    path: str | os.PathLike[str], *, trust: bool = False, step: int | None = None, rank: int | None = None
) -> dict[str, Any]:
    """Return the contents of a checkpoint without needing a state to fill.

    Args:
        path: One checkpoint (`iter_0000100`), or the directory that contains the checkpoints. Either may be a URL.
        trust: Unpickle whatever the checkpoint contains, which runs code chosen by its writer.
        step: The step to read from a directory of checkpoints. Default: the newest good one.
        rank: Read what this rank saved. Default: the entries of all ranks, with rank 0's version of the values and
            small tensors that differ between ranks.

    Returns:
        Whole CPU tensors and values, nested as they were saved. Keys are strings.

    Raises:
        FileNotFoundError: There is no such checkpoint.
        StateMismatch: Ranks saved conflicting data under one name. Pass `rank`.
        RestoreError, BadFormat: The checkpoint is damaged.
        Untrusted: Reading the checkpoint would run code, and `trust` is False.
        ValueError: The checkpoint has no such rank.

    Example:
        weights = perdure.checkpoint_io.read_back("/shared/run", step=100)["model"]
    """
    directory = files_of(_chosen(path, step))
    where = ShardLocations(named=directory)
    if rank is not None:
        where = ShardLocations(rank=rank, world_size=_saving_world(directory, rank), named=directory)
    elif not has_own_manifest(directory) and is_foreign(directory):
        return read_foreign(directory, trust=trust)
    resume = _resume_from(directory)
    items = {fqn: item for fqn, item in _items(resume, where).items() if not fqn.startswith(ARRAYS)}
    tensors = {
        fqn: torch.empty(item.shape, dtype=dtype_of(item.dtype))
        for fqn, item in items.items()
        if item.offsets is not None
    }
    found = read(tensors, items.keys() - tensors.keys(), resume, where, trust=trust) | tensors
    state: dict[str, Any] = {}
    for fqn, item in items.items():
        _nest(state, item.path, found[fqn])
    return state


def _items(resume: Resume, where: ShardLocations) -> dict[str, Item]:
    """Return one sidecar item per name that any rank saved in a checkpoint, or that `where.rank` saved if given."""
    items: dict[str, Item] = {}
    own: Sidecar | None = None
    shards = Shards(resume, where)
    for sidecar in shards.locate(range(resume.world_size)):
        own = sidecar if sidecar.rank == where.rank else own
        whole = sidecar.items if where.rank >= 0 else map(as_chunk, sidecar.items)
        items.update({item.fqn: item for item in whole if item.fqn not in items or sidecar is own})
    if COMMON in items and items[COMMON].offsets is None and own is None:
        del items[COMMON]  # a copy of other entries
    shards.raise_if_lost()
    if own is not None:
        shards = Shards(resume, where)
        writers = dict(zip(own.held, own.writers, strict=False))
        for sidecar in shards.locate({*writers.values()} - {-1}):
            items.update({item.fqn: item for item in sidecar.items if writers.get(item.fqn) == sidecar.rank})
        return {fqn: items[fqn] for fqn in (*(item.fqn for item in own.items), *own.held)}
    containers = {item.path[:end] for item in items.values() for end in range(len(item.path))}
    if both := [fqn for fqn, item in items.items() if item.path in containers]:
        raise StateMismatch(resume.save, [f"the ranks nested {named(both)} differently; read one rank with rank=N"])
    return items


def _saving_world(directory: Location, rank: int) -> int:
    if not has_own_manifest(directory):
        raise ValueError(f"rank={rank}: {directory} was written by torch, which keeps no data per rank; leave rank out")
    world_size = _resume_from(directory).world_size
    if not 0 <= rank < world_size:
        raise ValueError(f"rank={rank}: {directory} was saved by ranks 0 to {world_size - 1}")
    return world_size


def _chosen(path: str | os.PathLike[str], step: int | None) -> Location:
    """Like `_directory`, with a warning for an abandoned checkpoint."""
    directory = _directory(location_of(path), step)
    if notice := abandonment_notice(directory):
        warnings.warn(f"perdure: {notice}", RuntimeWarning, stacklevel=3)
    return directory


def _directory(path: Location, step: int | None) -> Location:
    """Return the name of the checkpoint that `path` and `step` select."""
    if (path / MANIFEST).exists() or is_foreign(path):
        if step is not None and path.name != committed_name(step):
            raise FileNotFoundError(f"{path} is a single checkpoint, and is not {committed_name(step)}")
        return path
    if step is None:
        step = newest_usable(path)
    if step is None and storage(path).can_list():
        step = _tracked_foreign_step(path)
    if step is None:
        raise FileNotFoundError(f"{path} is not a checkpoint and contains no complete checkpoint")
    directory = path / committed_name(step)
    if not (directory / MANIFEST).exists() and not is_foreign(directory):
        raise FileNotFoundError(
            f"{directory} is not a complete checkpoint: it has neither {MANIFEST} nor DCP's .metadata"
        )
    return directory


def _tracked_foreign_step(directory: Location) -> int | None:
    """Return the step that the tracker file names in Megatron's own directory of checkpoints, or else None."""
    step = read_tracker(directory)
    if step is None:
        return None
    checkpoint = directory / committed_name(step)
    if is_foreign(checkpoint) and not has_own_manifest(checkpoint):
        return step
    return None


def _resume_from(directory: Location) -> Resume:
    """Return a `Resume` that names the committed checkpoint in `directory`, from its manifest. Raises BadFormat."""
    try:
        manifest = read_manifest(directory)
        digest = bytes.fromhex(manifest.digest)
    except (BadFormat, ValueError) as error:
        raise BadFormat(f"{directory / MANIFEST}: {error}") from error
    return Resume(manifest.save, manifest.world_size, digest, durable=True)


def _nest(state: dict[str, Any], path: KeyPath, value: object) -> None:
    """Put `value` at `path`. An integer key is a list index."""
    inside: Any = state
    for key, following in pairwise(path):
        _make_place(inside, key)
        if inside[key] is None:
            inside[key] = [] if isinstance(following, int) else {}
        inside = inside[key]
    _make_place(inside, path[-1])
    inside[path[-1]] = value


def _make_place(inside: Any, key: str | int) -> None:
    if isinstance(key, int):
        inside.extend([None] * (key + 1 - len(inside)))
    else:
        inside.setdefault(key, None)
