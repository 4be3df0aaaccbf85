"""Copies a checkpoint into a directory. The copy is built under the name of an unfinished checkpoint, and renamed."""

from itertools import chain
from pathlib import Path

from .....protocol.host.files import delete_tree, rename_durably, sync_directory, write_atomic
from ....format.bundle import NoBundle, write_bundle
from ....format.extra_files import read_extra_files, write_extra_files
from ....format.names import committed_name, saving_name
from ....format.shards import read_sidecar
from ....format.sidecar import BadFormat
from ...directory import free_space_below, write_new_file
from ..copy_source import CopyError, CopySource, Progress


def add_copy(root: Path, source: CopySource, progress: Progress) -> Path:
    """See `CheckpointStore.add_copy`."""
    final = root / committed_name(source.manifest.step)
    unfinished = root / saving_name(source.manifest.save)
    if root.exists() and not root.is_dir():
        raise CopyError(f"{root} is not a directory; pass the directory in which to create the copy")
    try:
        root.mkdir(parents=True, exist_ok=True)
        if final.exists():
            raise CopyError(f"{final} already exists; choose another directory, or delete it first")
        _check_room(root, source.manifest.nbytes)
        unfinished.mkdir()
    except FileExistsError as error:
        raise CopyError(f"{unfinished} is in the way; delete it if no other copy is being made") from error
    except OSError as error:
        raise CopyError(f"{root} cannot be written to: {error}") from error
    try:
        _fill(unfinished, source, progress)
        sync_directory(unfinished)
        rename_durably(unfinished, final)
    except (OSError, NoBundle, BadFormat) as error:
        raise CopyError(f"the copy failed and was deleted: {error}") from error
    finally:
        delete_tree(unfinished)
    return final


def _check_room(root: Path, needed: int) -> None:
    free = free_space_below(root, needed)
    if free is not None:
        fix = "free some space, or choose another directory"
        raise CopyError(f"{root} has {free} bytes free, the checkpoint needs {needed}; {fix}")


def _fill(directory: Path, source: CopySource, progress: Progress) -> None:
    for file in source.data_files(progress, reuses_memory=True):
        write_new_file(directory / file.name, file.chunks)
    for name, content in chain(source.small_files(), source.side_files()):
        write_atomic(directory / name, content)
    items = read_sidecar(directory, 0).sidecar.items
    write_extra_files(directory, read_extra_files(directory, items))
    write_bundle(directory, source.digests, source.guide())
