"""Copies a checkpoint into an object store. The copy is uploaded and committed like a new checkpoint.

An object store holds no keys, so the sidecars are sealed again, and the commit writes the files that follow from them.
"""

from contextlib import suppress

from msgspec.structs import replace

from .....protocol.checkpoints import CommitOrder
from ....format.directory_key import NoKey, contents_of, is_seal, make_key, read_keys, seal
from ....format.names import committed_name
from ....format.sidecar import checkpoint_digest, decode_sidecar, digest_of, encode_sidecar
from ...location import Location
from ...objects import ObjectPath
from ..copy_source import CopyError, CopySource, Progress
from ..interface import CheckpointStore, CommitFailed, CommitRequest
from ..tracker import point_tracker
from .delete import delete
from .layout import data_directory, read_commit
from .scan import inspect_record


def add_copy(store: CheckpointStore, root: ObjectPath, source: CopySource, progress: Progress) -> ObjectPath:
    """See `CheckpointStore.add_copy`. root: that of `store`."""
    save = source.manifest.save
    final = root / committed_name(save.step)
    directory = data_directory(final, save)
    if problem := root.check():
        raise CopyError(problem)
    if inspect_record(final, read_commit(final)) is not None:
        raise CopyError(f"{final} already exists; choose another directory, or delete it first")
    if directory.exists():
        raise CopyError(f"{directory} is in the way; delete it if no other copy is being made")
    try:
        order = _upload(source, root, directory, progress)
        committed = store.commit(CommitRequest(order, created=source.manifest.created))
        with suppress(OSError):
            point_tracker(store, good=committed.save)
        if committed.save != save:
            raise CopyError(f"another process has written {final} meanwhile; choose another directory")
    except BaseException as error:
        outcome = "was deleted"
        try:
            delete(final, save)
        except OSError:
            outcome = f"{directory} remains"
        if isinstance(error, OSError | CommitFailed):
            raise CopyError(f"the copy failed and {outcome}: {error}") from error
        raise
    return final


def _upload(source: CopySource, root: ObjectPath, directory: ObjectPath, progress: Progress) -> CommitOrder:
    """Upload the shards into `directory`, and return the order that commits them."""
    for file in source.data_files(progress, reuses_memory=False):
        (directory / file.name).upload(file.chunks, file.size, is_new=True)
    for name, content in source.side_files():
        (directory / name).write(content)
    digests: list[bytes] = []
    for name, original in source.sidecar_files():
        content = _sealed_for(root, original, source.directory.parent)
        (directory / name).write(content)
        digests.append(digest_of(content))
    return CommitOrder(source.manifest.save, source.manifest.world_size, checkpoint_digest(digests))


def _sealed_for(root: ObjectPath, content: bytes, origin: Location) -> bytes:
    """Return a sidecar with the seal of `root`, if it has a valid one of `origin`, whose key other hosts may lack."""
    sidecar = decode_sidecar(content)
    if not sidecar.seal:
        return content
    with suppress(NoKey):  # the command warns of that
        keys = read_keys(origin)
        about = contents_of(sidecar)
        if is_seal(keys, about, sidecar.seal):
            return encode_sidecar(replace(sidecar, seal=seal(make_key(root), about)))
    return content
