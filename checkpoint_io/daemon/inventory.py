"""Cleans up and scans the directory of each tier for the controller. All functions block on the storage."""

import os
import time
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from ...protocol.host.files import may_pass
from ...protocol.host.private_tier import secure
from ...protocol.host.text import first_few
from ...protocol.messages.agent_daemon import Begin
from ...protocol.training import TrainingScan, training_id_of
from ..directory.abandonment import complete_marks
from ..directory.catalog import reports_of
from ..directory.local_scan import scan_local
from ..directory.prune import sweep
from ..directory.training_file import trainings_on_node
from ..directory.unconfirmed import is_unconfirmed
from ..fetch.shard_copy import sweep as sweep_fetches
from ..format.names import ORIGIN_FILE
from ..format.shards import is_unsure, read_uncommitted
from ..format.sidecar import BadFormat
from ..storage.commits.found import FoundKind, FoundSave
from ..storage.commits.rename.delete import rename_earlier
from ..storage.commits.rename.untracked import scan_untracked
from ..storage.commits.stores import checkpoint_store
from ..storage.location import Location, location_of
from .candidates import scan_candidates
from .training import scan_home, scan_node

IGNORED_SHOWN = 4
LOCAL_PAUSES_S = (1.0, 2.0, 4.0)
"""The pauses before a local scan is repeated after an error that may pass. Then the job uses other copies."""


class Inventory(NamedTuple):
    """The inventory of a checkpoint directory.

    remark: a warning about entries that look like checkpoints but are ignored; may be empty.
    """

    reports: tuple[SaveReport, ...] = ()
    remark: str | None = None
    training: TrainingScan | None = None


def local_inventory(begin: Begin) -> Inventory:
    """Remove the leftovers of killed processes from this node's directory, and scan it. Raises OSError."""
    if begin.local is None:
        return Inventory()
    directory = Path(begin.local) / begin.node
    try:
        secure(directory)
    except OSError:
        return Inventory()  # the test of the directory has reported that
    os.makedirs(directory, exist_ok=True)
    sweep(directory)
    sweep_fetches(directory)
    founds = scan_local(Path(begin.local), begin.node)
    for pause_s in LOCAL_PAUSES_S:
        if any(found.may_pass for found in founds):
            time.sleep(pause_s)
            founds = scan_local(Path(begin.local), begin.node)
    # The marker is only created in an empty directory, so a training that joins others relies on its own file.
    is_marked = is_unconfirmed(directory)
    had_checkpoint = {file.training.id: file.had_checkpoint for file in trainings_on_node(directory)}
    reports: list[SaveReport] = []
    for report in reports_of(founds):
        is_confirmed = had_checkpoint.get(training_id_of(report.save.attempt_id), True)
        reports.append(replace(report, unconfirmed=is_marked or not is_confirmed))
    return Inventory(tuple(reports), training=scan_node(begin, directory))


def durable_inventory(begin: Begin, *, has_begun: bool = False, has_waited: bool = False) -> Inventory:
    """Remove half-deleted directories from the durable tier, and scan it. Raises OSError.

    Uncommitted checkpoints are reported too, because only the controller knows whether they are still being written.

    has_waited: the wait for an unreadable newest checkpoint is over.
    """
    training = replace(scan_home(begin), included_step=begin.ckpt_step)
    if begin.save is None:
        return Inventory(training=training)
    store = checkpoint_store(location_of(begin.save))
    if training.stored is not None and not has_begun:  # later, the ranks may be saving
        complete_marks(store.root, training.stored)
    rename_earlier(store.root)
    founds = scan_candidates(store, begin, training.stored, has_begun=has_begun, has_waited=has_waited)
    uncommitted = _report_uncommitted(founds)
    remark = None
    if begin.trainer_save_dir != begin.save:  # otherwise they are the trainer's own checkpoints
        remark = _ignored_warning(begin.save, founds)
    unreadable = [found for found in founds if found.is_unreadable]
    if unreadable and has_waited:
        newest = unreadable[0]
        remark = (
            f"checkpoint daemon: step {newest.step} still cannot be read ({newest.why}); "
            f"continuing with the older checkpoints, and keeping {newest.path}"
        )
    elif unreadable and not remark:
        remark = f"checkpoint daemon: ignoring checkpoints that cannot be read, such as: {unreadable[0].why}"
    return Inventory((*reports_of(founds), *uncommitted, *_report_untracked(store.root)), remark, training)


def _report_untracked(root: Location) -> list[SaveReport]:
    founds = scan_untracked(root)
    return [replace(report, is_untracked=True) for report in (*reports_of(founds), *_report_uncommitted(founds))]


def _usable_commits(founds: list[FoundSave]) -> list[FoundSave]:
    return [found for found in founds if found.kind is FoundKind.COMMITTED and found.usable]


def _report_uncommitted(founds: list[FoundSave]) -> list[SaveReport]:
    """Report the uncommitted checkpoints, so that the newest complete one of each step is committed."""
    newest_of_step = {found.save.step: found.save for found in _usable_commits(founds) if found.save is not None}
    saving = {found.save: found.path for found in founds if found.kind is FoundKind.SAVING and found.save is not None}
    reports: list[SaveReport] = []
    for save in sorted(saving, reverse=True):
        if newest_of_step.get(save.step, save) > save:  # committing it would replace a newer checkpoint
            reports.append(_never_to_commit(save, "a newer checkpoint of the same step exists"))
            continue
        shards = _report_shards(saving[save], save, is_newest=save.step > max(newest_of_step, default=-1))
        reports += shards
        if any(report.event is SaveEvent.WRITTEN for report in shards):
            newest_of_step[save.step] = save
    return reports


def _report_shards(directory: Location, save: SaveId, *, is_newest: bool) -> list[SaveReport]:
    """Report an uncommitted checkpoint: as written shards if all exist, so that it is committed, or as unfinished.

    Report nothing if in doubt, because unfinished checkpoints are deleted. If the newest checkpoint meets an error
    that may pass, raise it, so that the scan is repeated.
    """
    try:
        return read_uncommitted(directory, save)
    except (OSError, BadFormat) as error:
        if is_newest and may_pass(error):
            raise
        if is_unsure(error) or not directory.exists():  # it may have been committed meanwhile
            return []
        return [_never_to_commit(save, f"unfinished: {error}")]


def _never_to_commit(save: SaveId, why: str) -> SaveReport:
    return SaveReport(save, SaveEvent.COMMIT_FAILED, Tier.DURABLE, why=why)


def _ignored_warning(directory: str, founds: list[FoundSave]) -> str | None:
    """Return a warning about `iter_N` directories that are not perdure's and are newer than its best checkpoint."""
    newest = max((found.step for found in _usable_commits(founds)), default=-1)
    ignored = [
        f"{found.path.name} ({found.why})"
        for found in founds
        if found.kind in (FoundKind.FOREIGN, FoundKind.OTHER) and found.save is None and found.step > newest
        if not _is_megatrons_own(found)
    ]
    if not ignored:
        return None
    return f"checkpoint daemon: ignoring in {directory}: {first_few(ignored, IGNORED_SHOWN)}"


def _is_megatrons_own(found: FoundSave) -> bool:
    """Whether Megatron has written it in a job of perdure. This scan may precede the script's `trainer_save_dir`."""
    return found.kind is FoundKind.FOREIGN and (found.path / ORIGIN_FILE).exists()
