"""Giving a complete save its final name.

`iter_N.saving-<epoch>-<round>/` gets a bundle of its sidecars, DCP's `.metadata`, Megatron's `metadata.json` and the
manifest, and becomes `iter_N` by one rename: from then on it is published, and no file in it changes. Then the tracker
names it. Every step can be killed and done again, by this process or another one at the same time: files appear by
rename, all content but the time of day in the manifest follows from the sidecars, and whoever finds the folder under
its final name is done.

A step is published once. A second save of a step gives way to the first, unless the first is unusable or the order
names it as the one to be replaced: then that one moves to `iter_N.bad-<epoch>-<round>`.
"""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from msgspec import UNSET

from ...protocol.checkpoints import Publish, SaveId
from ...protocol.errors import PerdureError
from ...protocol.host.files import NEW, delete_tree, new_file, remove_file, sync_folder, write_atomic
from ..format.bundle import new_bundle
from ..format.dcp_metadata import write_metadata
from ..format.names import (
    DCP_METADATA,
    MANIFEST,
    MCORE_METADATA,
    TRACKER,
    bad_name,
    published_name,
    saving_name,
)
from ..format.save_index import BadSave, SaveIndex
from ..format.sidecar import VERSION, BadFormat, Manifest, digest_of_save, new_digest, seal_manifest
from ..format.write_behind import WriteBehind
from .catalog import (
    FoundKind,
    FoundSave,
    look_published,
    mark_bad,
    newest_usable,
    read_all,
    read_manifest,
    whose,
)

MCORE = (
    b'{"sharded_backend": "torch_dist", "sharded_backend_version": 1, '
    b'"common_backend": "torch", "common_backend_version": 1}'
)
"""Megatron-Core reads which format a folder has from `metadata.json`."""

_ATTEMPTS = 5
"""Another publisher of the same save takes the folder away at most once; a sweep may take a temporary file."""


class PublishFailed(PerdureError):
    """The save cannot be published, and trying again will not change that. Says why."""


def _ignore(_: object) -> None:
    """Nobody to be told."""


def publish(
    save_dir: Path,
    order: Publish,
    *,
    created: float,
    tell: Callable[[tuple[str, ...]], None] = _ignore,
    warn: Callable[[str], None] = _ignore,
) -> Manifest:
    """Publish a save whose shards are all written.

    created: seconds since 1970, for people.
    tell: called with the names whose contents differ between ranks, if there are any.
    warn: is told why the tracker is late, if it is. The save is published all the same.

    Returns the manifest of what is published as that step afterwards: another save's, if that came first.

    PublishFailed: another try would end the same.
    OSError: the file system fails.
    """
    ours, final = save_dir / saving_name(order.save), save_dir / published_name(order.save.step)
    publishing = _Publishing(order, ours, final, created, tell)
    for attempt in range(_ATTEMPTS):
        try:
            if (manifest := _publish(publishing)) is not None:
                sync_folder(save_dir)
                try:
                    point_tracker(save_dir, good=manifest.save)
                except OSError as error:
                    warn(f"{save_dir / TRACKER} may name an older step than {manifest.step}: {error}")
                return manifest
        except FileNotFoundError:
            if attempt == _ATTEMPTS - 1:
                raise
        except (BadSave, BadFormat) as error:
            if not ours.exists() and attempt < _ATTEMPTS - 1:
                continue  # another publisher renamed it while it was read
            raise PublishFailed(f"{order.save} cannot be committed: {error}") from error
    raise OSError(errno.EBUSY, f"{order.save} cannot be committed: {final.name} keeps changing")


class _Publishing(NamedTuple):
    """What `publish` was called for.

    ours: the save's folder while it is written.
    final: the same once it is published.
    created, tell: see `publish`.
    """

    order: Publish
    ours: Path
    final: Path
    created: float
    tell: Callable[[tuple[str, ...]], None]


def _publish(publishing: _Publishing) -> Manifest | None:
    """None: somebody else was there first, look again."""
    order, ours, final = publishing.order, publishing.ours, publishing.final
    written = ours.exists()  # looked at before the other: a rename in between is seen at its end
    there = look_published(final) if final.exists() else None
    if there is not None:
        _check_replaceable(there, order.save)
        if there.usable and there.save != order.over:
            delete_tree(ours)
            return read_manifest(final)
    if not written:
        what = f"{final} is unusable ({there.why})" if there is not None else f"{final} does not exist either"
        raise PublishFailed(f"{order.save} cannot be committed: there is no {ours}, and {what}")
    manifest = _complete(publishing)
    if there is not None and (there.kind is FoundKind.PUBLISHED or there.bad) and not _move_away(there, order.save):
        return None
    return manifest if _rename(ours, final) else None


def _rename(folder: Path, target: Path) -> bool:
    """False: there is a folder of that name, and not an empty one, which a rename replaces."""
    try:
        os.rename(folder, target)
    except OSError as error:
        if error.errno in (errno.EEXIST, errno.ENOTEMPTY):
            return False
        raise
    return True


def _check_replaceable(there: FoundSave, save: SaveId) -> None:
    """What is no save of perdure's stays, unless it is marked as bad, or an empty folder."""
    if there.unsure and not there.bad:
        raise OSError(errno.EIO, f"{save} cannot be committed: {there.path} cannot be read now: {there.why}")
    if there.kind is FoundKind.PUBLISHED or there.bad:
        return
    if there.path.is_dir() and not os.listdir(there.path):
        return
    raise PublishFailed(
        f"{save} cannot be committed: {there.path} exists and is not perdure's ({there.why}); move it away, or save "
        "to another directory"
    )


def _complete(publishing: _Publishing) -> Manifest:
    """Write what a published folder has beside its shards. Each sidecar is read once, proven by that, and let go."""
    order, ours = publishing.order, publishing.ours
    index = SaveIndex()
    digests: list[bytes] = []
    function = 0
    with new_bundle(ours, order.world_size) as bundle:
        for sidecar, data, digest in read_all(ours, order.save, order.world_size):
            function = sidecar.function
            digests.append(digest)
            index.add(sidecar)
            bundle(data, digest)
        digest = digest_of_save(digests)
        if digest != order.digest:
            raise BadSave(
                f"the sidecars in {ours.name} have the digest {digest.hex()}, the ranks reported {order.digest.hex()}"
            )
        entries, differing, names = index.entries(), index.checksums.differing(), index.file_names()
        metadata = new_digest()
        # Meanwhile the disk takes the rest of the bundle.
        with new_file(ours / DCP_METADATA) as file, WriteBehind(file, metadata.update) as behind:
            write_metadata(behind.write, order.save, entries, names)
    if differing:
        publishing.tell(differing)
    manifest, manifest_file = seal_manifest(
        Manifest(
            version=VERSION,
            step=order.save.step,
            epoch=order.save.epoch,
            round=order.save.round,
            world_size=order.world_size,
            nbytes=index.nbytes,
            digest=digest.hex(),
            metadata=metadata.hexdigest(),
            created=publishing.created,
            function=function or UNSET,
        )
    )
    write_atomic(ours / MCORE_METADATA, MCORE)
    write_atomic(ours / MANIFEST, manifest_file)
    for name in os.listdir(ours):
        if name.startswith(NEW):
            remove_file(ours / name)  # of a publisher or a writer that was killed
    sync_folder(ours)
    return manifest


def _move_away(there: FoundSave, save: SaveId) -> bool:
    """An unusable published save makes room for `save`, with a note of why. False: look again.

    That its new name is taken may mean that another publisher has moved it already, and that what is published by now
    is `save`: so the move comes before the mark, and what has the new name goes only if that is not so.
    """
    target = there.path.with_name(bad_name(there.save or save))
    if not _rename(there.path, target):
        if whose(there.path) != save:
            delete_tree(target)
        return False
    mark_bad(target, there.why or f"unusable, or from an earlier job: {save} has replaced it")
    return True


def point_tracker(save_dir: Path, *, good: SaveId | None = None) -> None:
    """Let `latest_checkpointed_iteration.txt` name the newest good save. Raises OSError.

    good: a published save that was proven just now: it is not read again.

    Others do the same at the same time: after each write one more look, until what is named is the newest. One that is
    killed between the two can leave the name of an older good save, until the next call.
    """
    tracker = save_dir / TRACKER
    for _ in range(10):
        named = read_tracker(save_dir)
        newest = newest_usable(save_dir, good=good, named=named)
        if newest is None or named == newest:
            return
        write_atomic(tracker, str(newest).encode())
        sync_folder(save_dir)


def read_tracker(save_dir: Path) -> int | None:
    """The step that the tracker names; None if there is no tracker, or it names none."""
    try:
        text = (save_dir / TRACKER).read_bytes().strip()
    except FileNotFoundError:
        return None
    return int(text) if text.isdigit() else None
