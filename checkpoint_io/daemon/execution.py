"""Executes one order of the controller: a commit, a deletion, a certification, a replication or a copy.

All functions block on the storage. `orders.py` calls them in threads, and decides about retries and timeouts.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from ...protocol.checkpoints import (
    Certify,
    CommitOrder,
    CopyShard,
    Prune,
    Replicate,
    SaveEvent,
    SaveId,
    SaveReport,
    Sweep,
    Tier,
)
from ...protocol.host.files import remove_file
from ...protocol.host.notes import Warn
from ...protocol.messages.agent_daemon import AnOrder, Begin, failures
from ..directory.catalog import committed_directory, saving_directory, update_tracker
from ..directory.commit import commit, mark_certified, mark_extra, mark_to_keep, unmark_extra
from ..directory.prune import prune
from ..fetch.shard_copy import fetch_shard
from ..format.commit_files import OnDiffering
from ..format.keep_mark import CheckpointKept
from ..format.marks import BAD, EXTRA, KEEP, mark_bad
from ..format.names import committed_name, local_name, local_save
from ..format.shards import read_sidecar, save_id_in
from ..storage.commits.rename.delete import delete_unwanted
from ..storage.commits.stores import checkpoint_store
from ..storage.interface import Guard, unguarded
from ..storage.location import Location, location_of, storage
from .shard_copy import copy_shard


class OrderFailed(Exception):
    """The checkpoint daemon cannot execute an order from the controller. The message says why."""


def carry_out(
    order: AnOrder,
    begin: Begin,
    on_differing: OnDiffering,
    warn: Warn,
    cancel_fd: int | None = None,
    guard: Guard = unguarded,
    on_progress: Callable[[int], None] = lambda nbytes: None,
    check_wanted: Guard = unguarded,
) -> tuple[SaveReport, ...]:
    """Execute an order, and return the reports for the controller.

    on_differing: called with the names whose contents differ between ranks.
    warn: called with problems that do not make the order fail.
    cancel_fd: a descriptor that becomes readable to cancel replication.
    guard: called before each commit, replacement or deletion, which it prevents by raising.
    on_progress: see `fetch_shard`.
    check_wanted: called between the chunks of a copy to the durable tier, which it cancels by raising.

    Raises OrderFailed, CommitFailed, FetchError, BadFormat, OSError.
    """
    match order:
        case CommitOrder():
            return _commit(order, begin, on_differing, warn, guard)
        case Prune():
            return (_prune(order, begin, warn, guard),)
        case Certify():
            mark_certified(_durable_root(order, begin), order.save)
            return (SaveReport(order.save, SaveEvent.CERTIFIED, Tier.DURABLE),)
        case Replicate():
            return (_replicate(order, begin, cancel_fd, None if begin.is_total else on_progress),)
        case CopyShard():
            durable_root = location_of(_required(begin.save, "save"))
            return copy_shard(order, begin, _local_root(begin), durable_root, check_wanted, on_progress)


def carry_out_sweep(order: Sweep, begin: Begin, guard: Guard = unguarded) -> None:
    """Delete this job's leftover checkpoints, best effort. The next job deletes whatever remains."""

    def is_unwanted(save: SaveId) -> bool:
        return save.attempt_id == order.attempt_id and save not in order.keep

    with suppress(OSError):
        if order.tier is Tier.LOCAL and begin.local is not None:
            delete_unwanted(Path(begin.local, begin.node), local_save, is_unwanted, guard)
        elif order.tier is Tier.DURABLE and begin.save is not None:
            root = location_of(begin.save)
            for save in order.adopted:
                unmark_extra(root, save, guard)
            checkpoint_store(root).delete_uncommitted(is_unwanted, guard)


def _commit(
    order: CommitOrder, begin: Begin, on_differing: OnDiffering, warn: Warn, guard: Guard
) -> tuple[SaveReport, ...]:
    started = time.monotonic()
    root = _durable_root(order, begin)
    if order.keeps:
        mark_to_keep(root, order.save)
    if order.extra_kind is not None:
        mark_extra(root, order.save, order.extra_kind, is_resume_only=order.is_resume_only)
    is_extra = (saving_directory(root, order.save) / EXTRA).exists()  # an earlier job may have begun this commit
    # The controller may have forgotten the checkpoint that has this name, and decides which of the two to delete.
    manifest = commit(
        root, order, created=time.time(), on_differing=on_differing, warn=warn, guard=guard, discards=False
    )
    committed = SaveReport(
        manifest.save,
        SaveEvent.COMMITTED,
        Tier.DURABLE,
        world_size=manifest.world_size,
        nbytes=manifest.nbytes,
        digest=bytes.fromhex(manifest.digest),
        seconds=time.monotonic() - started,
        free_bytes=storage(root).free_space(),
        is_extra=is_extra,
    )
    if manifest.save == order.save:
        return (*_unmarked(root, order), committed)
    directory = committed_directory(root, manifest.save)
    is_kept = (directory / KEEP).exists()
    other = replace(committed, function=manifest.function or 0, is_kept=is_kept, is_extra=(directory / EXTRA).exists())
    return (other, *failures((order,), begin.node, f"{manifest.save} was committed first"))


def _unmarked(root: Location, order: CommitOrder) -> list[SaveReport]:
    """Report those of the kept checkpoints that have lost their mark."""
    reports: list[SaveReport] = []
    for save in order.kept:
        with suppress(OSError):  # a later commit looks again
            if not (committed_directory(root, save) / KEEP).exists():
                reports.append(SaveReport(save, SaveEvent.UNMARKED, Tier.DURABLE))
    return reports


def _prune(order: Prune, begin: Begin, warn: Warn, guard: Guard) -> SaveReport:
    root: Location
    if order.tier is Tier.LOCAL:
        root = _local_root(begin)
        node = begin.node
    else:
        root = _durable_root(order, begin)
        node = ""
    was_committed = _is_committed(root, order)
    try:
        problems = "; ".join(prune(root, order.save, order.tier, node, warn=warn, guard=guard))
    except CheckpointKept as kept:
        if order.is_distrusted:
            _mark_instead(root, kept.args[0], warn, guard)
        return SaveReport(order.save, SaveEvent.KEPT, order.tier)
    if problems:
        if not was_committed or _is_committed(root, order):
            raise OrderFailed(problems)
        # The controller may withdraw a deletion that it has no answer to, and count on the checkpoint again.
        warn(f"{order.save} is deleted, but some of its files remain: {problems}")
    return SaveReport(order.save, SaveEvent.PRUNED, order.tier, node=node)


def _mark_instead(root: Location, directory: Location, warn: Warn, guard: Guard) -> None:
    """Keep later jobs from resuming from a kept checkpoint that this job has discarded."""
    guard()
    mark_bad(directory, "its job has discarded it, and it stays only because it is kept")
    update_tracker(root, guard=guard)
    warn(f"{directory} is marked as bad instead of being deleted, because it is kept")


def _is_committed(root: Location, order: Prune) -> bool:
    return order.tier is Tier.DURABLE and save_id_in(root / committed_name(order.save.step)) == order.save


def _replicate(
    order: Replicate, begin: Begin, cancel_fd: int | None, on_progress: Callable[[int], None] | None
) -> SaveReport:
    started = time.monotonic()
    node_directory = _local_root(begin) / begin.node
    rank = order.place.rank
    # Time out before the thread is abandoned, so that the error names the address that did not answer.
    limit_s = 0.9 * begin.limit_s
    nbytes = fetch_shard(
        order.place.address,
        begin.keys,
        order.save,
        rank,
        node_directory,
        limit_s,
        wanted=cancel_fd,
        on_progress=on_progress,
        is_optional=begin.home is not None,
    )
    directory = node_directory / local_name(order.save)
    remove_file(directory / f"{BAD}-{rank}")  # the mark applied to the shard that was just replaced
    sidecar, _, digest = read_sidecar(directory, rank)
    seconds = time.monotonic() - started
    return SaveReport(
        order.save, SaveEvent.WRITTEN, Tier.LOCAL, rank, begin.node, sidecar.world_size, nbytes, digest, seconds
    )


def _durable_root(order: CommitOrder | Prune | Certify, begin: Begin) -> Location:
    return location_of(_required(order.directory or begin.save, "save"))


def _local_root(begin: Begin) -> Path:
    return Path(_required(begin.local, "non_persistent_local_ckpt_dir"))


def _required(directory: str | None, setting: str) -> str:
    if directory is None:
        raise OrderFailed(f"the job has no such tier: its setting {setting} is off")
    return directory
