"""The work in Megatron's directories before and after one of its saves. Only rank 0 does any of it.

`guarded_saves.py` decides when, and `save_record.py` what to keep. A method raises `OSError` unless it says otherwise.
"""

import errno
import os
import shutil
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse
from pathlib import Path
from time import monotonic, sleep

from .....checkpoint_io.format.marks import ABANDONED, KEEP
from .....checkpoint_io.format.names import DCP_METADATA, TRACKER, committed_name, data_name
from .....checkpoint_io.storage.commits.tracker import point_trackers, read_tracker, remove_trackers
from .....protocol.checkpoints import is_milestone
from .....protocol.divergence import Spared
from .....worker_runtime import Round
from .....worker_runtime.training.boundary.files import is_url
from .....worker_runtime.training.job_requests import report_unfinished_checkpoint
from ...protocols import CheckpointOptions
from ..directory import (
    LAST_FILES,
    beyond_most_recent,
    delete_checkpoints,
    delete_unless_kept,
    is_abandoned,
    is_complete,
    is_kept,
    is_perdures,
    retire,
    save_roots,
    set_aside,
    steps_in,
    tracked_step,
    tracker_digest,
    whole_root,
    without_plain,
)
from ..divergence import without_last_good
from ..native_format import UNCOMMITTED, MegatronFormat, store_origin
from ..origin import Origin, ResumeCandidate
from .rollback import abandon_branch, replaced_in, set_aside_abandoned
from .save_record import Save, SaveRecord
from .unfinished import read_uncommitted, record_uncommitted, set_aside_unfinished, unfinished_in
from .write_errors import WriteGuard

DISPENSABLE = ".perdure-dispensable"
"""Marks a checkpoint in `whole_root` that the end of the training deletes."""
VISIBLE_S = 5.0
"""How long a commit waits for the file of another node to become visible."""


@dataclass(eq=False)
class DurableSave(Save):
    """A save, with what its commit needs.

    is_for_resume: see `MegatronSaves.save_durably`.
    fire: runs the user's callbacks.
    reports: Megatron's reports to its loggers that wait for the commit.
    is_kept: an operator has asked to exempt it from retention.
    is_prepared: on rank 0, the checkpoint's own directory holds no earlier checkpoint any more.
    is_scheduled: Megatron has passed it to a worker.
    """

    is_for_resume: bool
    origin: Origin
    guard: WriteGuard
    fire: Callable[[], None]
    began: float = field(default_factory=monotonic)
    reports: list[Callable[[], None]] = field(default_factory=list[Callable[[], None]])
    is_kept: bool = False
    is_prepared: bool = False
    is_scheduled: bool = False

    @property
    def root(self) -> Path | None:
        """None for a URL, where Megatron commits by itself."""
        if is_url(self.directory):
            return None
        return Path(self.directory)


class SaveFiles:
    """The directories of one round.

    Attributes:
        unrecorded_base: On rank 0, the step to which `perdure rollback` has gone back, until `record_rollback`.
    """

    def __init__(self, round: Round, config: CheckpointOptions, origin: Origin) -> None:
        self.unrecorded_base: int | None = None
        self._round = round
        self._config = config
        self._origin = origin
        self._format = MegatronFormat(round, config, origin)
        self._save: Path | None = None
        """The directory in which this rank keeps the records, if it keeps any."""
        self._lowered: dict[Path, int] = {}
        """The step to which `_untrack` has pointed a directory's tracker files, until the next commit there."""
        if round.rank == 0 and config.save and not is_url(config.save):
            self._save = Path(config.save)

    def follow_tracker(self) -> None:
        """Record the tracker files in the origin, for the checkpoints outside of them."""
        if self._save is not None:
            self._origin.tracker = tracker_digest(self._save)

    def record_rollback(self, pending: Collection[int]) -> None:
        """Make the directories continue from `unrecorded_base`, if there is one. pending: the new branch's saves."""
        if self._save is None or self.unrecorded_base is None:
            return
        abandon_branch(self._config, self.unrecorded_base, pending)
        self.unrecorded_base = None
        self._lowered.clear()
        self.follow_tracker()

    def update_record(self) -> None:
        """Record that saves have ended. An error is harmless, because only an unfinished step is ever set aside."""
        if self._save is not None:
            with suppress(OSError):
                record_uncommitted(self._save, self._origin)

    def clear_interrupted(self, chosen: ResumeCandidate | None) -> None:
        """Set aside the saves that an earlier round or job has not finished. `chosen` is the round's checkpoint."""
        if self._save is None:
            return
        if (recorded := read_uncommitted(self._save)) is not None:
            self.set_aside(recorded)
            self.update_record()
        elif chosen is not None and chosen.origin is not None:  # an earlier release has kept no record
            self.set_aside(chosen.origin)

    def set_aside(self, origin: Origin) -> None:
        """Move the checkpoints of `origin.uncommitted` that are still unfinished. Raises no `OSError`."""
        if self._save is None:
            return
        for root in filterfalse(is_url, save_roots(self._config)):
            try:
                moved = set_aside_unfinished(Path(root), origin.uncommitted)
            except OSError as error:
                self._round.log(f"cannot move the unfinished checkpoints in {root} aside: {error}", "warning")
                continue
            for step, path in moved.items():
                fate = "is deleted, because the disk is full" if path is None else f"is moved to {path}"
                self._round.log(f"the checkpoint of step {step} was never finished, and {fate}", "warning")
                if origin.attempt == self._origin.attempt:  # and not an earlier job
                    report_unfinished_checkpoint(step)

    def prepare(self, save: DurableSave) -> None:
        """Make room for a save, and record it."""
        if self._round.rank != 0:
            return
        for root in filterfalse(is_url, save_roots(self._config)):
            delete_checkpoints(unfinished_in(Path(root)))  # under a quota, this save needs their space
        if self._save is not None:
            record_uncommitted(self._save, self._origin)
        root = save.root
        if root is None:
            return
        # Megatron writes in place, and would later read stale files of an earlier checkpoint of the same step.
        remove_trackers(root, UNCOMMITTED)
        checkpoint = root / committed_name(save.step)
        if checkpoint.exists() and tracked_step(root) == save.step:
            self._untrack(root, save.step)
        was_perdures = is_perdures(checkpoint)
        if self._is_left_behind(save, checkpoint) and not is_kept(checkpoint):
            moved = set_aside_abandoned(checkpoint)
            self._round.log(f"moved the abandoned checkpoint of step {save.step} to {moved}")
        elif checkpoint.is_dir() and not retire(checkpoint):
            moved = set_aside(root, save.step, save.retain_interval)
            self._round.log(f"moved the kept checkpoint of step {save.step} to {moved}")
        elif was_perdures:
            delete_checkpoints([checkpoint])
        for name in (*LAST_FILES, ABANDONED):
            (checkpoint / name).unlink(missing_ok=True)
        save.is_prepared = True
        checkpoint.mkdir(parents=True, exist_ok=True)  # if this failed in Megatron, the other ranks would not learn it

    def _is_left_behind(self, save: DurableSave, checkpoint: Path) -> bool:
        """Whether the directory of `save` holds a checkpoint of another branch that must outlast this save."""
        if is_abandoned(checkpoint):
            return True
        if save.is_for_resume and is_milestone(save.step, save.retain_interval):
            # `ckpt_step` marks nothing as abandoned. An older Megatron-LM by itself writes none of `LAST_FILES`.
            return is_complete(checkpoint) or (checkpoint / DCP_METADATA).exists()
        return self.unrecorded_base is not None and is_complete(checkpoint)

    def _untrack(self, root: Path, step: int) -> None:
        """Point the tracker files away from a checkpoint that is about to be overwritten, as after a rollback."""
        paths = {each: root / committed_name(each) for each in steps_in(root) if each < step}
        earlier = [each for each, path in paths.items() if is_complete(path) and not is_abandoned(path)]
        options = self._origin.options
        if "load" not in options and ("finetune" in options or not earlier):
            return  # the training loads from here, so after a fault it would silently start from other weights
        if earlier:
            point_trackers(root, earlier[0])
            self._lowered[root] = earlier[0]
        else:
            remove_trackers(root)
        self.follow_tracker()

    def require_shards(self, checkpoint: Path, ranks: list[int]) -> None:
        """Check that this node sees the shards of `ranks`, each of which sees its own."""
        if self._round.rank != 0:
            return
        missing = {data_name(rank, 0): rank for rank in ranks}
        deadline = monotonic() + VISIBLE_S
        while missing:
            for name in os.listdir(checkpoint):
                missing.pop(name, None)
            # A listing may be cached for longer than the lookup of a name.
            missing = {name: rank for name, rank in missing.items() if not (checkpoint / name).exists()}
            if missing and monotonic() >= deadline:
                raise OSError(errno.ENOENT, f"the shard of rank {min(missing.values())} is missing")
            if missing:
                sleep(VISIBLE_S / 10)

    def commit(
        self,
        save: DurableSave,
        root: Path,
        record: SaveRecord,
        keep: int,
        spared: Spared,
        bases: Collection[int] = (),
        *,
        spares_plain: bool,
    ) -> None:
        """Make a checkpoint the one that Megatron loads, as far as `record` allows, and then delete older ones.

        keep: how many checkpoints to leave, or 0 for all.
        bases: the steps to leave too, because a rollback may go back to them.
        spares_plain: leave those that were written without perdure.
        """
        # Megatron writes this file last. A script's own `save_checkpoint` may write it under its usual name.
        if not (root / (TRACKER + UNCOMMITTED)).exists() and read_tracker(root) != save.step:
            raise OSError(errno.ENOENT, f"Megatron's save has ended without writing {TRACKER} there")
        checkpoint = ResumeCandidate(save.step, save.origin, str(root))
        if save.is_kept:
            (checkpoint.path / KEEP).touch()
        if save.is_for_resume:
            self.record_rollback(record.pending_steps)
        if save.is_for_resume and record.is_overtaken(save):
            store_origin(checkpoint)
            remove_trackers(root, UNCOMMITTED)
            return
        tracked = tracked_step(root)
        if tracked == self._lowered.pop(root, None):
            tracked = save.step  # Megatron would not have taken that earlier checkpoint for its previous one
        retention = record.retention(save, tracked)
        replaces_retained = save.is_for_resume and retention.missing_step is not None
        if replaces_retained:
            (checkpoint.path / KEEP).touch()  # later rounds and jobs must spare it too
        self._format.commit(checkpoint)
        if replaces_retained:
            retained = f"step {retention.missing_step}, which save_retain_interval = {save.retain_interval} would keep"
            self._round.log(f"there is no checkpoint of {retained}; step {save.step} is kept in its place", "warning")
        try:
            old = beyond_most_recent(root, save.step, keep, retain_interval=save.retain_interval)
            if retention.deleted_step is not None and keep <= 0:
                old.append(root / committed_name(retention.deleted_step))
            old = without_last_good(without_steps(old, bases), spared)
            if spares_plain:
                old = without_plain(old)
            old += replaced_in(root, save.step, keep, save.retain_interval)
        except OSError as error:  # the new checkpoint is committed all the same
            self._round.log(f"cannot delete the old checkpoints in {root}: {error.strerror}", "warning")
            return
        if old and save.is_scheduled:
            threading.Thread(target=delete_unless_kept, args=(old,)).start()
        else:
            delete_unless_kept(old)

    def release_whole(self, save: DurableSave, *, is_last: bool) -> None:
        """Delete the checkpoint in `whole_root` if the commit of `save` makes it unnecessary. Raises no `OSError`."""
        if self._save is None or not save.is_persistent:
            return
        root = Path(whole_root(self._config))
        if not save.origin.lacks or (is_last and any(root.glob(f"*/{DISPENSABLE}"))):
            delete_whole(root)

    def discard(self, save: DurableSave) -> None:
        """Give back the space of a save that has failed. Raises no `OSError`."""
        root = save.root
        if root is None or not save.is_prepared:
            return
        with suppress(OSError):
            remove_trackers(root, UNCOMMITTED)
            if tracked_step(root) != save.step:  # the error may have come after the tracker was moved
                delete_checkpoints([root / committed_name(save.step)])


def delete_whole(root: Path) -> None:
    """Delete the directory `whole_root`, if there is one."""
    with suppress(OSError):
        remove_trackers(root)  # first, so that a partly deleted checkpoint is not taken for a damaged one
        shutil.rmtree(root)


def without_steps(checkpoints: list[Path], steps: Collection[int]) -> list[Path]:
    names = {committed_name(step) for step in steps}
    return [checkpoint for checkpoint in checkpoints if checkpoint.name not in names]
