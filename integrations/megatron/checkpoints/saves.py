"""Makes the checkpoints that Megatron writes itself survive a fault in a save.

Megatron has three windows in which a fault destroys the only checkpoint that it would load:

1. It overwrites its tracker files in place, in some versions before the checkpoint is complete. Here it writes them
   under temporary names, and `MegatronFormat.commit` renames them last.
2. It can delete older checkpoints before the new one is complete. Here deletions and callbacks follow the commit.
3. At the end of training it can write the last step a second time, in place. Here that save is skipped.

`unfinished.py` deals with what an interrupted save leaves behind, and `worker_watch.py` with a worker that dies.
"""

import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import filterfalse
from pathlib import Path
from time import monotonic
from typing import Any

from ....checkpoint_io.format.extra_files import TRAIN_STATE_TRACKER
from ....checkpoint_io.format.names import TRACKER, committed_name
from ....protocol.patching.patches import Patches
from ....worker_runtime import Round
from ....worker_runtime.training.boundary.files import is_url
from ....worker_runtime.training.job_requests import report_checkpoint, report_unfinished_checkpoint
from ..settings import warn_once
from .directory import (
    LAST_FILES,
    beyond_most_recent,
    delete_checkpoints,
    is_kept,
    is_perdures,
    non_persistent_root,
    save_roots,
    set_aside,
    size_of,
    tracked_step,
)
from .divergence import store_divergence, without_last_good
from .formats import UNCOMMITTED, MegatronFormat, verify_integrity
from .framework import Framework
from .origin import Origin, ResumeCandidate, omitted_state
from .ranks import distributed
from .records import note_own_save
from .save_lines import SaveLines
from .save_workers import schedule_async_save, tracking_workers
from .standby_rules import tracker_digest
from .unfinished import read_uncommitted, record_uncommitted, set_aside_unfinished, unfinished_in
from .worker_watch import WorkerWatch


@dataclass(slots=True)
class _DurableSave:
    """One durable save of Megatron.

    is_trainings: see `MegatronSaves.save_durably`.
    root: None for a URL, where Megatron commits by itself.
    retain_interval: `save_retain_interval`, if it applies.
    keeps_one: it replaces all other checkpoints in the round's `save`, because `most_recent_k` is 1.
    fire: runs the user's callbacks.
    reports: Megatron's reports to its loggers that wait for the commit.
    """

    step: int
    is_trainings: bool
    root: Path | None
    origin: Origin
    retain_interval: int | None
    keeps_one: bool
    fire: Callable[[], None]
    began: float = field(default_factory=monotonic)
    reports: list[Callable[[], None]] = field(default_factory=list[Callable[[], None]])


class MegatronSaves:
    """Megatron's saves in one round.

    Attributes:
        root: The round's `save`.
        saved_step: The step of the newest checkpoint in `save` that this round has written or loaded.
        lines: Prints Megatron's lines about the checkpoints of both writers.
    """

    def __init__(self, round: Round, framework: Framework, origin: Origin) -> None:
        config = framework.config
        self._round = round
        self._origin = origin
        self._config = config.checkpoint
        self._workers = WorkerWatch(round, framework, self._give_up_saves)
        self._format = MegatronFormat(round, config.checkpoint, origin)
        self.root = config.checkpoint.save
        self.saved_step: int | None = None
        self.lines = SaveLines(round, config)
        self._save: _DurableSave | None = None
        """Set while Megatron writes a checkpoint, or finalizes an asynchronous one."""
        self._keep: dict[Path, int] = {}
        """How many checkpoints to keep, by directory."""

    def connect(self, checkpointing: Any, patches: Patches) -> None:
        """Replace the functions of Megatron's module `checkpointing` that a save calls, until `patches` ends."""
        patches.wrap(checkpointing, "schedule_async_save", self._schedule, also_in=("megatron", "__main__"))
        patches.wrap(checkpointing, "get_checkpoint_tracker_filename", self._tracker_filename)
        if hasattr(checkpointing, "get_checkpoint_train_state_filename"):
            patches.wrap(checkpointing, "get_checkpoint_train_state_filename", self._tracker_filename)
        serialization = sys.modules.get("megatron.core.dist_checkpointing.serialization")  # `checkpointing` imports it
        if hasattr(serialization, "verify_integrity_manifest"):
            patches.wrap(serialization, "verify_integrity_manifest", partial(verify_integrity, self._round))
        if hasattr(checkpointing, "print_rank_0"):
            patches.wrap(checkpointing, "print_rank_0", self.lines.print_rank_0)
        self._workers.connect(patches)

    @property
    def _records(self) -> bool:
        """Whether this rank keeps the records in `save`."""
        return self._round.rank == 0 and bool(self.root) and not is_url(self.root)

    def follow_tracker(self) -> None:
        """Record the tracker files in the origin, for the checkpoints outside of them."""
        if self._records:
            self._origin.tracker = tracker_digest(Path(self.root))

    def note_boundary(self, step: int, save_now: Callable[[], None]) -> None:
        """Remember how Megatron can save `step`, in case a worker dies before the next step begins."""
        if step not in self._origin.uncommitted:  # otherwise that save is repeated
            self._workers.save_again = save_now

    def clear_interrupted(self, chosen: ResumeCandidate | None) -> None:
        """Set aside the saves that an earlier round or job has not finished. `chosen` is the round's checkpoint."""
        if not self._records:
            return
        if (recorded := read_uncommitted(Path(self.root))) is not None:
            self._set_aside(recorded)
            record_uncommitted(Path(self.root), self._origin)
        elif chosen is not None and chosen.origin is not None:  # an earlier release has kept no record
            self._set_aside(chosen.origin)

    def _give_up_saves(self) -> tuple[int, ...]:
        """Set aside the pending saves, whose workers are gone, and return their steps."""
        lost = self._origin.uncommitted
        if self.saved_step in lost:
            self.saved_step = None
        if self._records:
            self._set_aside(self._origin)
        self._origin.uncommitted = ()
        if self._records:
            record_uncommitted(Path(self.root), self._origin)
        return lost

    def _set_aside(self, origin: Origin) -> None:
        """Move the checkpoints of `origin.uncommitted` that are still unfinished."""
        for root in save_roots(self._config):
            if is_url(root):
                continue
            for step, path in set_aside_unfinished(Path(root), origin.uncommitted).items():
                self._round.log(f"the checkpoint of step {step} was never finished, and is moved to {path}", "warning")
                if origin.attempt == self._origin.attempt:  # and not an earlier job
                    report_unfinished_checkpoint(step)

    def save_durably(
        self,
        write: Callable[[], None],
        config: Any,
        step: int,
        *,
        is_persistent: bool,
        is_trainings: bool,
        after_commit: Callable[[], None],
    ) -> None:
        """Let Megatron write a durable checkpoint, and commit it once it is complete.

        write: calls Megatron's `save_checkpoint`.
        config: the checkpoint options of that call.
        is_trainings: the checkpoint is one to resume from, rather than a callback's export.
        after_commit: runs the user's callbacks.
        """
        if is_trainings and is_persistent and step == self.saved_step:
            return
        if is_persistent:
            root = config.save
            retain_interval = getattr(config, "save_retain_interval", None)
        else:
            root = non_persistent_root(config)
            retain_interval = None
        save = _DurableSave(
            step=step,
            is_trainings=is_trainings,
            root=None if is_url(root) else Path(root),
            origin=self._origin.saved_now(lacks=omitted_state(config)),
            retain_interval=retain_interval,
            keeps_one=root == self.root and getattr(config, "most_recent_k", None) == 1,
            fire=after_commit,
        )
        if is_trainings:
            note_own_save(step)
            self._origin.uncommitted += (step,)
            self._workers.save_again = partial(
                self.save_durably,
                write,
                config,
                step,
                is_persistent=is_persistent,
                is_trainings=True,
                after_commit=after_commit,
            )
        self.lines.hold(step)
        self._workers.replace_idle_workers(starts_now=True)
        with self._round.section("checkpointing"):
            if self._records:
                record_uncommitted(Path(self.root), self._origin)
            self._clear_leftovers(save)
        is_async = config.async_save  # a failing worker turns the option off
        with self._during(save):
            tracking_workers(write)
        if not is_async:
            with self._round.section("checkpointing"):
                self._finish(save, in_background=False)
        if is_trainings and is_persistent:
            self.saved_step = step

    def save_locally(self, save: Callable[[], None], config: Any, optimizer: object) -> None:
        """A local checkpoint serves only to resume, so it has the whole state whatever the durable ones leave out."""
        if hasattr(optimizer, "save_state_dict_to_file"):
            why = f"this version of {type(optimizer).__name__} writes its state outside of them"
            warn_once(self._round, f"no local checkpoints are saved, because {why}; upgrade megatron-core")
            return
        with Patches() as patches:
            for name in ("save_optim", "save_rng"):
                patches.callback(setattr, config, name, getattr(config, name))
                setattr(config, name, True)
            tracking_workers(save)

    def _clear_leftovers(self, save: _DurableSave) -> None:
        """Megatron writes in place, and would later read stale files of an earlier checkpoint of the same step."""
        if self._round.rank == 0 and save.root is not None:
            for name in (TRACKER, TRAIN_STATE_TRACKER):
                (save.root / (name + UNCOMMITTED)).unlink(missing_ok=True)
            for root in filterfalse(is_url, save_roots(self._config)):
                delete_checkpoints(unfinished_in(Path(root)))  # under a quota, this save needs their space
            checkpoint = save.root / committed_name(save.step)
            if is_kept(checkpoint):
                self._round.log(f"moved the kept checkpoint of step {save.step} to {set_aside(save.root, save.step)}")
            elif is_perdures(checkpoint):
                delete_checkpoints([checkpoint])
            for name in LAST_FILES:
                (checkpoint / name).unlink(missing_ok=True)
        distributed.barrier()

    def _schedule(self, original: Callable[..., Any], *args: Any) -> None:
        """Replace `schedule_async_save`, whose last argument is the request.

        A teacher's logits are written by a second request, to which Megatron-LM moves the first one's functions.
        """
        save = self._save
        request = args[-1]
        if save is not None and request.finalize_fns:
            request.finalize_fns[:] = [partial(self._finalize, save, list(request.finalize_fns))]
        schedule_async_save(original, *args)

    def _finalize(self, save: _DurableSave, functions: list[Callable[[], None]]) -> None:
        """Run the finalize functions of an asynchronous save, which write the tracker files, and then commit it."""
        with self._during(save):
            for function in functions:
                function()
        self._finish(save, in_background=True)

    @contextmanager
    def _during(self, save: _DurableSave) -> Generator[None]:
        outer = self._save
        self._save = save
        try:
            yield
        finally:
            self._save = outer

    def _tracker_filename(self, original: Callable[..., str], *args: Any, **kwargs: Any) -> str:
        path = original(*args, **kwargs)
        is_tracker = path.endswith((TRACKER, TRAIN_STATE_TRACKER))  # and not the train state inside a checkpoint
        if is_tracker and self._save is not None and self._save.root is not None:
            return path + UNCOMMITTED
        return path

    def report_after_commit(
        self, original: Callable[..., None], checkpoint_path: str, tracker: str, *args: Any, **kwargs: Any
    ) -> None:
        """Replace a function that uploads the tracker file of a new checkpoint. Only the commit creates that file."""
        report = partial(original, checkpoint_path, tracker.removesuffix(UNCOMMITTED), *args, **kwargs)
        if self._save is None:
            report()
        else:
            self._save.reports.append(report)

    def cleanup_old_non_persistent_checkpoint(
        self, original: Callable[..., None], save_dir: str, leave_ckpt_num: int = 1, *args: Any, **kwargs: Any
    ) -> None:
        """Replace Megatron's function of this name."""
        if is_url(save_dir):
            original(save_dir, leave_ckpt_num, *args, **kwargs)
        else:
            self.keep_most_recent(save_dir, leave_ckpt_num)

    def keep_most_recent(self, root: str, count: int) -> None:
        """Delete all but `count` checkpoints in the directory `root` after each of its commits."""
        self._keep[Path(root)] = count

    def _finish(self, save: _DurableSave, *, in_background: bool) -> None:
        protection = store_divergence(self.root, save.step, keeps_one=save.keeps_one)
        if self._round.rank == 0:
            nbytes = 0
            if save.root is not None:
                nbytes = self._commit(save, save.root, protection.bad_step, in_background=in_background)
            if save.is_trainings:
                report_checkpoint(save.step, seconds=monotonic() - save.began, nbytes=nbytes)
        if save.is_trainings:
            self._origin.uncommitted = tuple(step for step in self._origin.uncommitted if step > save.step)
            self.follow_tracker()
            if self._records:
                record_uncommitted(Path(self.root), self._origin)
        self.lines.release(save.step)
        distributed.barrier()
        if save.root is not None:
            protection.delete_later(save.step, partial(beyond_most_recent, save.root, save.step, 1))
        for report in save.reports:
            report()
        save.fire()

    def _commit(self, save: _DurableSave, root: Path, bad_step: int | None, *, in_background: bool) -> int:
        """Make a complete checkpoint the one that Megatron loads, and then delete older ones. Return its size."""
        checkpoint = ResumeCandidate(save.step, save.origin, str(root))
        previous = tracked_step(root)
        self._format.commit(checkpoint)
        old = beyond_most_recent(root, save.step, self._keep.get(root, 0))
        is_passing = save.retain_interval and 0 < previous < save.step and previous % save.retain_interval
        if is_passing and not is_kept(root / committed_name(previous)):
            old.append(root / committed_name(previous))
        old = without_last_good(old, bad_step)
        if old and in_background:
            threading.Thread(target=delete_checkpoints, args=(old,)).start()
        else:
            delete_checkpoints(old)
        return size_of(checkpoint.path)
