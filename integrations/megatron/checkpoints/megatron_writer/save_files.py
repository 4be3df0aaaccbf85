"""The work in Megatron's directories before and after one of its saves. Only rank 0 does any of it.

`guarded_saves.py` decides when. A method raises `OSError` unless it says otherwise.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse
from pathlib import Path
from time import monotonic
from typing import Any

from .....checkpoint_io.format.extra_files import TRAIN_STATE_TRACKER
from .....checkpoint_io.format.names import TRACKER, committed_name
from .....worker_runtime import Round
from .....worker_runtime.training.boundary.files import is_url
from .....worker_runtime.training.job_requests import report_unfinished_checkpoint
from ..directory import (
    LAST_FILES,
    beyond_most_recent,
    delete_checkpoints,
    is_kept,
    is_perdures,
    save_roots,
    set_aside,
    tracked_step,
    tracker_digest,
)
from ..divergence import without_last_good
from ..native_format import UNCOMMITTED, MegatronFormat
from ..origin import Origin, ResumeCandidate
from .unfinished import read_uncommitted, record_uncommitted, set_aside_unfinished, unfinished_in


@dataclass(slots=True)
class DurableSave:
    """One durable save of Megatron.

    is_trainings: see `MegatronSaves.save_durably`.
    directory: the directory or URL that gets the checkpoint.
    retain_interval: `save_retain_interval`, if it applies.
    keeps_one: it replaces all other checkpoints in the round's `save`, because `most_recent_k` is 1.
    fire: runs the user's callbacks.
    reports: Megatron's reports to its loggers that wait for the commit.
    is_prepared: on rank 0, the checkpoint's own directory holds no earlier checkpoint any more.
    is_scheduled: Megatron has passed it to a worker.
    """

    step: int
    is_trainings: bool
    is_persistent: bool
    directory: str
    origin: Origin
    retain_interval: int | None
    keeps_one: bool
    fire: Callable[[], None]
    began: float = field(default_factory=monotonic)
    reports: list[Callable[[], None]] = field(default_factory=list[Callable[[], None]])
    is_prepared: bool = False
    is_scheduled: bool = False

    @property
    def root(self) -> Path | None:
        """None for a URL, where Megatron commits by itself."""
        if is_url(self.directory):
            return None
        return Path(self.directory)

    @property
    def checkpoint(self) -> Path | None:
        if self.root is None:
            return None
        return self.root / committed_name(self.step)


class SaveFiles:
    """The directories of one round. `config` has Megatron's checkpoint options.

    Attributes:
        keep: How many checkpoints to keep, by directory.
    """

    def __init__(self, round: Round, config: Any, origin: Origin) -> None:
        self.keep: dict[Path, int] = {}
        self._round = round
        self._config = config
        self._origin = origin
        self._save = config.save
        self._format = MegatronFormat(round, config, origin)

    @property
    def _records(self) -> bool:
        """Whether this rank keeps the records in `save`."""
        return self._round.rank == 0 and bool(self._save) and not is_url(self._save)

    def follow_tracker(self) -> None:
        """Record the tracker files in the origin, for the checkpoints outside of them."""
        if self._records:
            self._origin.tracker = tracker_digest(Path(self._save))

    def update_record(self) -> None:
        """Record that saves have ended. An error is harmless, because only an unfinished step is ever set aside."""
        if self._records:
            with suppress(OSError):
                record_uncommitted(Path(self._save), self._origin)

    def clear_interrupted(self, chosen: ResumeCandidate | None) -> None:
        """Set aside the saves that an earlier round or job has not finished. `chosen` is the round's checkpoint."""
        if not self._records:
            return
        if (recorded := read_uncommitted(Path(self._save))) is not None:
            self.set_aside(recorded)
            self.update_record()
        elif chosen is not None and chosen.origin is not None:  # an earlier release has kept no record
            self.set_aside(chosen.origin)

    def set_aside(self, origin: Origin) -> None:
        """Move the checkpoints of `origin.uncommitted` that are still unfinished. Raises no `OSError`."""
        if not self._records:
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
        if self._records:
            record_uncommitted(Path(self._save), self._origin)
        root = save.root
        if root is None:
            return
        # Megatron writes in place, and would later read stale files of an earlier checkpoint of the same step.
        _remove_uncommitted_trackers(root)
        checkpoint = root / committed_name(save.step)
        if is_kept(checkpoint):
            self._round.log(f"moved the kept checkpoint of step {save.step} to {set_aside(root, save.step)}")
        elif is_perdures(checkpoint):
            delete_checkpoints([checkpoint])
        for name in LAST_FILES:
            (checkpoint / name).unlink(missing_ok=True)
        save.is_prepared = True
        checkpoint.mkdir(parents=True, exist_ok=True)  # if this failed in Megatron, the other ranks would not learn it

    def commit(self, save: DurableSave, root: Path, bad_step: int | None, *, in_background: bool) -> None:
        """Make a complete checkpoint the one that Megatron loads, and then delete older ones."""
        previous = tracked_step(root)
        self._format.commit(ResumeCandidate(save.step, save.origin, str(root)))
        old = beyond_most_recent(root, save.step, self.keep.get(root, 0))
        is_passing = save.retain_interval and 0 < previous < save.step and previous % save.retain_interval
        if is_passing and not is_kept(root / committed_name(previous)):
            old.append(root / committed_name(previous))
        old = without_last_good(old, bad_step)
        if old and in_background:
            threading.Thread(target=delete_checkpoints, args=(old,)).start()
        else:
            delete_checkpoints(old)

    def discard(self, save: DurableSave) -> None:
        """Give back the space of a save that has failed. Raises no `OSError`."""
        root = save.root
        if root is None or not save.is_prepared:
            return
        with suppress(OSError):
            _remove_uncommitted_trackers(root)
            if tracked_step(root) != save.step:  # the error may have come after the tracker was moved
                delete_checkpoints([root / committed_name(save.step)])


def _remove_uncommitted_trackers(root: Path) -> None:
    for name in (TRACKER, TRAIN_STATE_TRACKER):
        (root / (name + UNCOMMITTED)).unlink(missing_ok=True)
