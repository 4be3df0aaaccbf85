"""Copies a local checkpoint to the durable tier, for a round that has resumed from it and had no step left to train.

That follows a fault during the last save, or a job whose last save has failed on the durable tier. The training loop is
then empty and never calls `save`. The files are copied, because the script may have changed its state since the
restore. The copy is an ordinary checkpoint of the current round.
"""

from contextlib import closing, suppress
from math import inf
from pathlib import Path
from time import monotonic, sleep

from msgspec.structs import replace

from ...protocol.checkpoints import Resume, SaveEvent, SaveId, SaveReport, Tier
from ..directory.catalog import files_of, saving_directory
from ..format.directory_key import NoKey, contents_of, is_seal, read_keys, seal
from ..format.marks import bad_mark
from ..format.names import committed_name, local_name, sidecar_name
from ..format.shards import read_manifest
from ..format.sidecar import BadFormat
from ..settings import CheckpointSettings
from ..state.round_context import RoundContext
from ..storage.commits.stores import checkpoint_at
from ..storage.location import Location, location_of
from ..writer.local_shard import LocalShard
from ..writer.shard_file import DamagedCopy, ShardUnwritable, WrittenShard
from ..writer.transfer import POLL_S, OnReport, Transfer, WriteTimeout

FIX = "call save(step, state, last=True) after the training loop"


def promote_resumed(context: RoundContext, settings: CheckpointSettings, send: OnReport) -> None:
    """Copy this rank's shard of the resumed checkpoint unless that is durable, and report the outcome."""
    resume = context.resume
    local = settings.local
    durable = settings.save
    if resume is None or resume.durable or resume.writing is Tier.DURABLE or local is None or durable is None:
        return
    if resume.is_untracked:  # the framework stores its last step by itself
        return
    save = context.save_id(resume.step)
    began = monotonic()
    own = SaveReport(save, SaveEvent.FAILED, Tier.DURABLE, context.rank, "", context.world_size, alone=True, last=True)
    limit_s = settings.save_timeout
    transfer = Transfer(began, context.world_size, limit_s, limit_s if settings.save_is_total else inf)

    def copy() -> SaveReport | None:
        # A round that has restored from memory may end before the local shard is written. Its sidecar comes last.
        while resume.writing and not Path(local, local_name(resume.save), sidecar_name(context.rank)).exists():
            transfer.check()
            sleep(POLL_S)
            _fetch_if_moved(resume, context, settings, transfer)
        if _holds(location_of(durable) / committed_name(save.step), resume.save):
            return None
        return transfer.written(own, _copy_shard(resume, own, Path(local), location_of(durable), transfer))

    try:
        report = transfer.run(copy, transfer.reporting(own, send))
    except WriteTimeout:
        report = replace(own, why=f"it was not copied within {limit_s:g} s (save_timeout)")
    except (OSError, BadFormat, DamagedCopy, ShardUnwritable) as error:
        report = replace(own, why=f"its local shard could not be copied: {error}")
    if report:
        send(report)


def _fetch_if_moved(resume: Resume, context: RoundContext, settings: CheckpointSettings, transfer: Transfer) -> None:
    """Try to copy the rank's shard to this node, if it is written on another."""
    from ..restore.fetch_client import CannotStore, Fetching  # most ranks never need its imports

    for place in resume.places:
        if place.rank != context.rank or place.node == settings.node:
            continue
        try:
            # A report of this copy could overtake that of the original, which has the shard's digest.
            with closing(Fetching(settings, context, lambda report: None)) as fetching:
                fetching.copy(resume.save, place, lambda _: transfer.advance())
        except CannotStore:
            raise
        except OSError:
            continue  # it may not be written yet
        return


def _holds(directory: Location, resumed: SaveId) -> bool:
    """Whether `directory` is the framework's own checkpoint, or `resumed` has been committed there meanwhile.

    It may instead hold the same step of an abandoned branch, or of another resilient function.
    """
    if checkpoint_at(directory).is_written_by_framework():
        return True
    try:
        directory = files_of(directory)
        return read_manifest(directory).save == resumed and bad_mark(directory) is None
    except (OSError, BadFormat):
        return False


def _copy_shard(resume: Resume, own: SaveReport, local: Path, durable: Location, transfer: Transfer) -> WrittenShard:
    if resume.world_size != own.world_size:
        raise ShardUnwritable(f"{resume.world_size} ranks have saved it; use as many, or {FIX}")
    shard = LocalShard(local / local_name(resume.save), own.rank)
    old = shard.sidecar
    new = replace(shard.share, save=own.save, seal=b"")
    # A seal covers the checkpoint's ID, which changes. Renew only a valid one, or the copy would make untrusted pickles
    # trusted.
    if old.seal:
        with suppress(NoKey):
            keys = read_keys(durable)
            if is_seal(keys, contents_of(old), old.seal):
                new = replace(new, seal=seal(keys[0], contents_of(new)))
    transfer.begin_tier(sum(shard.sizes))
    return shard.copy_to(saving_directory(durable, own.save), new, transfer.check, transfer.advance)
