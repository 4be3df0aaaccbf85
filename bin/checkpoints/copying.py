"""Copies a committed checkpoint to another directory, atomically.

The copy is built under the name of an unfinished checkpoint. Each file is checked against its digest, then the
directory is synced and renamed. Only perdure's own files are copied, and no existing file is changed.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import xxhash

from ...checkpoint_io.directory.catalog import FoundKind, inspect_committed, read_all, read_manifest, read_sidecar
from ...checkpoint_io.format import names
from ...checkpoint_io.format.bundle import NoBundle, write_bundle
from ...checkpoint_io.format.directory_key import NoKey, add_keys, read_keys
from ...checkpoint_io.format.extra_files import read_extra_files, write_extra_files
from ...checkpoint_io.format.pieces import COMMON
from ...checkpoint_io.format.sidecar import CHUNK, BadFormat, DataFile, checkpoint_digest, digest_of
from ...protocol.host.files import delete_tree, rename_durably, sync_directory, write_all, write_atomic

Progress = Callable[[int], object]
"""A callback that receives the number of bytes read since its last call."""


class CopyError(Exception):
    """Copying a checkpoint failed. The message gives the reason and the fix."""


class CommittedSource:
    """A committed checkpoint whose manifest, sidecars and file sizes agree. The constructor raises CopyError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        found = inspect_committed(folder)
        if found is None:
            raise CopyError(f"{folder} does not exist")
        if found.kind is FoundKind.FOREIGN:
            raise CopyError(f"{folder} was not written by perdure and has no digests to verify a copy with; use cp -r")
        if not found.usable:
            raise CopyError(f"{folder} is not a valid checkpoint: {found.why}")
        try:
            self.manifest = read_manifest(folder)
            self.save = self.manifest.save
            sidecars = list(read_all(folder, self.save, self.manifest.world_size))
        except (BadFormat, OSError) as error:
            raise CopyError(f"{folder} is not a valid checkpoint: {error}") from error
        self.sidecars = [each.sidecar for each in sidecars]
        self.digests = [each.digest for each in sidecars]

    def data_files(self) -> Iterator[tuple[str, DataFile]]:
        for sidecar in self.sidecars:
            for number, file in enumerate(sidecar.files):
                yield names.data_name(sidecar.rank, number), file

    def small_files(self) -> Iterator[tuple[str, bytes]]:
        """Yield the name and content of each metadata file of the checkpoint. Raises CopyError, OSError."""
        digests: list[bytes] = []
        for sidecar in self.sidecars:
            name = names.sidecar_name(sidecar.rank)
            content = (self.folder / name).read_bytes()
            digests.append(digest_of(content))
            yield name, content
        if checkpoint_digest(digests).hex() != self.manifest.digest:
            raise CopyError(f"the sidecars in {self.folder} were changed while they were copied")
        content = (self.folder / names.DCP_METADATA).read_bytes()
        if digest_of(content).hex() != self.manifest.metadata:
            raise CopyError(f"{self.folder / names.DCP_METADATA} is damaged: its digest differs from the manifest")
        yield names.DCP_METADATA, content
        common = [COMMON] if (self.folder / COMMON).exists() else []
        for name in (*common, names.MCORE_METADATA, names.MANIFEST):
            yield name, (self.folder / name).read_bytes()


def copy(source: CommittedSource, to: Path, progress: Progress) -> Path:
    """Copy the checkpoint `source` into the directory `to`, and return the path of the copy. Raises CopyError."""
    final = to / names.committed_name(source.save.step)
    unfinished = to / names.saving_name(source.save)
    if to.exists() and not to.is_dir():
        raise CopyError(f"{to} is not a directory; pass the directory in which to create the copy")
    try:
        to.mkdir(parents=True, exist_ok=True)
        if final.exists():
            raise CopyError(f"{final} already exists; choose another directory, or delete it first")
        check_room(source, to)
        unfinished.mkdir()
    except FileExistsError as error:
        raise CopyError(f"{unfinished} is in the way; delete it if no other copy is being made") from error
    except OSError as error:
        raise CopyError(f"{to} cannot be written to: {error}") from error
    try:
        fill(source, unfinished, progress)
        sync_directory(unfinished)
        rename_durably(unfinished, final)
    except (OSError, NoBundle, BadFormat) as error:
        raise CopyError(f"the copy failed and was deleted: {error}") from error
    finally:
        delete_tree(unfinished)
    return final


def take_key(source: CommittedSource, to: Path) -> str:
    """Add the source directory's keys to `to` if the checkpoint has sealed values, which need them to be trusted.

    Returns a warning if that fails, otherwise an empty string.
    """
    if not any(sidecar.seal for sidecar in source.sidecars):
        return ""
    try:
        add_keys(to, read_keys(source.folder.parent))
    except (NoKey, OSError) as error:
        return f"values of the program's own classes need trust=True in the copy: {error}"
    return ""


def check_room(source: CommittedSource, to: Path) -> None:
    free, needed = shutil.disk_usage(to).free, source.manifest.nbytes
    if free < needed:
        raise CopyError(
            f"{to} has {free} bytes free, the checkpoint needs {needed}; free some space, or choose another directory"
        )


def fill(source: CommittedSource, folder: Path, progress: Progress) -> None:
    for name, file in source.data_files():
        copy_data(source.folder / name, folder / name, file, progress)
    for name, content in source.small_files():
        write_atomic(folder / name, content)
    write_extra_files(folder, read_extra_files(folder, read_sidecar(folder, 0).sidecar.items))
    write_bundle(folder, source.digests)


def copy_data(path: Path, target: Path, file: DataFile, progress: Progress) -> None:
    """Copy one data file of a checkpoint, checking each chunk against its digest. Raises CopyError."""
    with open(path, "rb") as reader, open(target, "xb", buffering=0) as writer:
        size = 0
        for number, digest in enumerate(file.digests):
            piece = reader.read(CHUNK)
            if xxhash.xxh3_64_intdigest(piece) != digest:
                at = number * CHUNK
                raise CopyError(f"{path} is damaged: bytes {at} to {at + len(piece)} are not what was written")
            write_all(writer.fileno(), piece)
            size += len(piece)
            progress(len(piece))
        if size != file.size or reader.read(1):
            raise CopyError(f"{path} is damaged: it is not {file.size} bytes long")
        os.fsync(writer.fileno())
