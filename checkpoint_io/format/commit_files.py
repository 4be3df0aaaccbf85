"""Writes the files that a commit adds to the shards: the sidecar bundle, DCP's `.metadata` and the manifest.

All contents except the manifest's timestamp follow from the sidecars, so several processes may write them at once.
"""

from collections.abc import Callable
from typing import NamedTuple

from msgspec import UNSET

from ...protocol.checkpoints import CommitOrder, SaveId
from ..storage.location import Location, storage
from .bundle import new_bundle
from .dcp_metadata import write_metadata
from .extra_files import read_extra_files, read_value, write_extra_files
from .guide import encode_guide
from .names import DCP_METADATA, MANIFEST, MCORE_METADATA
from .pieces import COMMON, is_sharded_object
from .save_index import BadSave, IndexEntry, SaveIndex
from .shards import read_all
from .sidecar import VERSION, Manifest, checkpoint_digest, new_digest, seal_manifest

MCORE = (
    b'{"sharded_backend": "torch_dist", "sharded_backend_version": 1, '
    b'"common_backend": "torch", "common_backend_version": 1}'
)
"""Megatron-Core reads a checkpoint's format from `metadata.json`."""


OnDiffering = Callable[[tuple[str, ...]], None]
"""Receives the names of the state entries whose contents differ between ranks."""


def ignore(_: object) -> None:
    """Discard the argument."""


class CommitFiles(NamedTuple):
    """A checkpoint's manifest, and the entries and file names of its `.metadata`."""

    manifest: Manifest
    entries: list[IndexEntry]
    names: list[str]


def write_commit_files(
    directory: Location, order: CommitOrder, created: float, on_differing: OnDiffering = ignore
) -> CommitFiles:
    """Check the shards in `directory`, and write the files. Each sidecar is verified once, and not kept.

    created: Unix time to record in the manifest.

    Raises OSError, BadSave, BadFormat.
    """
    index = SaveIndex()
    digests: list[bytes] = []
    function = 0
    with new_bundle(directory, order.world_size) as bundle:
        for sidecar, data, digest in read_all(directory, order.save, order.world_size):
            function = sidecar.function
            digests.append(digest)
            index.add(sidecar)
            bundle.add(data, digest)
        digest = checkpoint_digest(digests)
        if digest != order.digest:
            found = f"the sidecars in {directory.name} have the digest {digest.hex()}"
            raise BadSave(f"{found}, the ranks reported {order.digest.hex()}")
        entries = index.entries()
        bundle.guide = encode_guide(index.guide(entries))
        differing = index.checksums.differing()
        names = index.file_names()
        write_extra_files(directory, read_extra_files(directory, (entry.item for entry in entries)))
        entries = _write_common(directory, entries, names)
        metadata_digest = _write_metadata(directory, order.save, entries, names)
    if differing:
        on_differing(differing)
    manifest, manifest_file = seal_manifest(
        Manifest(
            version=VERSION,
            step=order.save.step,
            attempt_id=order.save.attempt_id,
            round=order.save.round,
            world_size=order.world_size,
            nbytes=index.nbytes,
            digest=digest.hex(),
            metadata=metadata_digest,
            created=created,
            function=function or UNSET,
        )
    )
    storage(directory / MCORE_METADATA).write(MCORE)
    storage(directory / MANIFEST).write(manifest_file)
    return CommitFiles(manifest, entries, names)


def _write_metadata(directory: Location, save: SaveId, entries: list[IndexEntry], files: list[str]) -> str:
    """Write DCP's `.metadata`, and return its digest."""
    digest = new_digest()

    def write(data: bytes) -> None:
        digest.update(data)
        file.write(data)

    with storage(directory / DCP_METADATA).new_file() as file:
        write_metadata(write, save, entries, files)
    return digest.hexdigest()


def _write_common(directory: Location, entries: list[IndexEntry], files: list[str]) -> list[IndexEntry]:
    """Write Megatron's common file if the state was a sharded state dict. Return the entries for `.metadata`.

    Megatron takes every name in `.metadata` for a sharded entry, so the contents of the common file are left out.
    """
    common = next((entry for entry in entries if entry.item.fqn == COMMON and entry.item.offsets is None), None)
    if common is None:
        return entries
    data = read_value(directory / files[common.files[0]], common.item)
    storage(directory / COMMON).write(data)
    return [entry for entry in entries if not entry.item.is_per_rank or is_sharded_object(entry.item.fqn)]
