"""Reading a published checkpoint without a job: in a script, a test, a tool.

A folder of perdure is read by its manifest and sidecars, none of which is pickle, and every byte is verified. That they
fit each other says that the folder is whole, not who wrote it: so a value of the program's own class needs
`trust=True` here, if it was not saved by the same user (`folder_key`). A folder of `torch.distributed.checkpoint` needs
it for anything, see `foreign`.
"""

import os
import warnings
from collections.abc import MutableMapping
from itertools import pairwise
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist

from ...protocol.checkpoints import Resume
from ...protocol.host.urls import local_path
from ..folder.catalog import newest_usable, read_manifest
from ..format.names import MANIFEST, published_name, published_step
from ..format.sidecar import BadFormat
from ..restore.locate import Shards, dtype_of
from ..restore.restore import RestoreError, Where, read, restore
from ..state.statefuls import Unwrapped
from .foreign import is_foreign, load_foreign, read_foreign

__all__ = ["load", "read_back"]


def load(
    path: str | os.PathLike[str], state: MutableMapping[str, Any], *, trust: bool = False, step: int | None = None
) -> int | None:
    """Fill `state` in place from a checkpoint; its step, or None if nothing says which that is.

    path: one checkpoint (`iter_0000100`), or the folder that they are in: then `step`, or the newest good one. Each
        rank calls this by itself; the world need not be that which saved.
    trust: unpickle whatever is in it.

    Raises FileNotFoundError, BadFormat, StateMismatch, RestoreError, NotTrusted.
    """
    rank, world_size = (dist.get_rank(), dist.get_world_size()) if _in_group() else (0, 1)
    return load_from(_folder(local_path(path, "path"), step), state, rank, world_size, trust=trust)


def load_from(
    folder: Path, state: MutableMapping[str, Any], rank: int, world_size: int, *, trust: bool, partial: bool = False
) -> int | None:
    """`load` from one checkpoint.

    rank, world_size: of those who load.
    partial: what it has not stays as it is.
    """
    given = Unwrapped(state)
    if not (folder / MANIFEST).exists() and is_foreign(folder):
        load_foreign(folder, given.state, trust=trust, partial=partial)
        given.give_back()
        return published_step(folder.name)
    resume = _resume_from(folder)
    where = Where(rank=rank, world_size=world_size, named=folder)
    restored = restore(given.state, resume, where, trust=trust, partial=partial)
    for text in (*restored.notes, *restored.left_out):
        warnings.warn(f"perdure: {folder}: {text}", RuntimeWarning, stacklevel=2)
    given.give_back()
    return resume.step


def read_back(path: str | os.PathLike[str], *, trust: bool = False, step: int | None = None) -> dict[str, Any]:
    """Everything in a checkpoint, as whole CPU tensors and values, nested as it was saved; keys are strings.

    Arguments and errors are those of `load`.
    """
    folder = _folder(local_path(path, "path"), step)
    if not (folder / MANIFEST).exists() and is_foreign(folder):
        return read_foreign(folder, trust=trust)
    resume, where = _resume_from(folder), Where(named=folder)
    paths, tensors = _allocated(resume, where)
    _, values = read(tensors, paths.keys() - tensors.keys(), resume, where, trust=trust)
    state: dict[str, Any] = {}
    for fqn, place in paths.items():
        _nest(state, place, tensors[fqn] if fqn in tensors else values[fqn])
    return state


def _allocated(resume: Resume, where: Where) -> tuple[dict[str, tuple[str | int, ...]], dict[str, torch.Tensor]]:
    """By name, all that a save has: where it is in the nested state, and memory for it if it is a tensor."""
    paths: dict[str, tuple[str | int, ...]] = {}
    tensors: dict[str, torch.Tensor] = {}
    shards = Shards(resume, where)
    for sidecar in shards.look(range(resume.world_size)):
        for item in sidecar.items:
            paths.setdefault(item.fqn, item.path)
            if item.offsets is not None and item.fqn not in tensors:
                tensors[item.fqn] = torch.empty(item.shape, dtype=dtype_of(item.dtype))
    if lost := shards.lost():
        raise RestoreError(resume.save, lost)
    return paths, tensors


def _folder(path: Path, step: int | None) -> Path:
    """Which folder is meant by a path and a step."""
    if (path / MANIFEST).exists() or is_foreign(path):
        if step is not None and path.name != published_name(step):
            raise FileNotFoundError(f"{path} is one checkpoint, and not {published_name(step)}")
        return path
    if step is None:
        step = newest_usable(path)
    if step is None:
        raise FileNotFoundError(f"{path} is no checkpoint, and no complete one is in it")
    folder = path / published_name(step)
    if not (folder / MANIFEST).exists() and not is_foreign(folder):
        raise FileNotFoundError(f"{folder} is no complete checkpoint: it has neither {MANIFEST} nor DCP's .metadata")
    return folder


def _in_group() -> bool:
    return dist.is_available() and dist.is_initialized()


def _resume_from(folder: Path) -> Resume:
    """Raises BadFormat."""
    try:
        manifest = read_manifest(folder)
        digest = bytes.fromhex(manifest.digest)
    except (BadFormat, ValueError) as error:
        raise BadFormat(f"{folder / MANIFEST}: {error}") from error
    save = manifest.save
    return Resume(save, manifest.world_size, digest, durable=True)


def _nest(state: dict[str, Any], path: tuple[str | int, ...], value: object) -> None:
    """Put `value` at `path`; a number counts in a list."""
    inside: Any = state
    for key, following in pairwise(path):
        inside = _enter(inside, key, [] if isinstance(following, int) else {})
    _set(inside, path[-1], value)


def _enter(inside: Any, key: str | int, new: Any) -> Any:
    if isinstance(key, int):
        known = cast("list[Any]", inside)
        found = known[key] if key < len(known) else None
    else:
        found = cast("dict[str, Any]", inside).get(key)
    if found is None:
        found = new
        _set(inside, key, found)
    return found


def _set(inside: Any, key: str | int, value: object) -> None:
    if isinstance(key, int):
        inside.extend([None] * (key + 1 - len(inside)))
    inside[key] = value
