"""Finds the shards on a node's local tier.

A local shard is complete if its sidecar is intact and its files have the recorded sizes. The other rules of
`storage/commits/found.py` apply too.
"""

from functools import partial
from pathlib import Path

from msgspec.structs import replace

from ...protocol.checkpoints import SaveId
from ..format.marks import bad_mark
from ..format.names import local_save, sidecar_name
from ..format.shards import check_sizes, read_sidecar, sidecar_ranks
from ..format.sidecar import BadFormat
from ..storage.commits.found import FoundKind, FoundSave, age_s
from ..storage.commits.rename.scan import scan_entries, why_ignored
from ..storage.location import storage


def scan_local(local_dir: Path, node: str) -> list[FoundSave]:
    """Return every shard of the node, grouped by checkpoint. Raises OSError only if its directory cannot be listed."""
    return scan_entries(local_dir / node, partial(_inspect_entry, node=node))


def _inspect_entry(directory: Path, node: str) -> list[FoundSave]:
    if directory.name.startswith(".perdure-"):
        return []  # keys, claims and markers
    save = local_save(directory.name)
    if save is None:
        return [FoundSave(kind=FoundKind.OTHER, path=directory, node=node, why=why_ignored(directory.name))]
    without_shards = FoundSave(kind=FoundKind.OTHER, path=directory, node=node, save=save, step=save.step)
    try:
        ranks = sidecar_ranks(storage(directory).names())
    except FileNotFoundError:
        return []
    except OSError as error:
        return [without_shards.after_error(error, "cannot be read: ")]
    if not ranks:
        return [replace(without_shards, why="no shard in it is finished")]
    shards = [_inspect_shard(directory, save, rank, node) for rank in ranks]
    return [shard for shard in shards if shard is not None]


def _inspect_shard(directory: Path, save: SaveId, rank: int, node: str) -> FoundSave | None:
    """Inspect one rank's shard. Return None if its directory has been deleted meanwhile."""
    path = directory / sidecar_name(rank)
    found = FoundSave(kind=FoundKind.SHARD, path=path, save=save, step=save.step, node=node, rank=rank)
    try:
        sidecar, _, digest = read_sidecar(directory, rank)
        why = check_sizes(storage(directory).small_file_reader(), sidecar)
        if sidecar.save != save:
            why = f"its sidecar belongs to {sidecar.save}"
        age = age_s(path.stat().st_mtime)
        mark = bad_mark(directory, rank)
    except (OSError, BadFormat) as error:
        if not directory.exists():
            return None
        is_marked = bad_mark(directory, rank) is not None
        return replace(found.after_error(error), bad=is_marked)
    return replace(
        found,
        world_size=sidecar.world_size,
        function=sidecar.function,
        nbytes=sidecar.nbytes,
        digest=digest,
        age=age,
        complete=not why,
        bad=mark is not None,
        why=mark or why,
    )
