"""Makes the checkpoints that Megatron writes itself survive a fault in a save, and the job survive a failed save.

Megatron has three windows in which a fault destroys the only checkpoint that it would load:

1. It overwrites its tracker files in place, in some versions before the checkpoint is complete. Here it writes them
   under temporary names, and `MegatronFormat.commit` renames them last.
2. It can delete older checkpoints before the new one is complete. Here deletions and callbacks follow the commit.
3. At the end of training it can write the last step a second time, in place. Here that save is skipped.

A save that the storage refuses (`write_errors.py`) is deleted and reported, and the training continues until a retry
(`save_retries.py`). No retry follows the last step or a stop, so such a save is repeated once, at once.

`unfinished.py` deals with what an interrupted save leaves behind, `worker_watch.py` with a worker that dies, and
`stall_watch.py` with a save that makes no progress.
"""

import os
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

from .....checkpoint_io.format.extra_files import TRAIN_STATE_TRACKER
from .....checkpoint_io.format.names import TRACKER
from .....protocol.patching.patches import Patches
from .....worker_runtime import Round
from .....worker_runtime.resume_check.check import current_check
from .....worker_runtime.resume_check.records import native_id
from .....worker_runtime.training.boundary.files import is_url
from .....worker_runtime.training.job_requests import report_checkpoint, report_failed_save
from ...settings import warn_once
from ..collectives import distributed
from ..directory import beyond_most_recent, non_persistent_root, size_of
from ..divergence import store_divergence
from ..framework import Framework
from ..native_format import UNCOMMITTED, verify_integrity
from ..origin import Origin, omitted_state
from .save_files import DurableSave, SaveFiles
from .save_lines import SaveLines
from .save_retries import SaveRetries
from .save_workers import schedule_async_save, tracking_workers
from .stall_watch import PendingSaves
from .worker_watch import WorkerWatch
from .write_errors import WriteGuard


class MegatronSaves:
    """Megatron's saves in one round.

    Attributes:
        root: The round's `save`.
        saved_step: The step of the newest checkpoint in `save` that this round has written or loaded.
        failed_step: The step of the training's latest save if that has failed, and otherwise None.
        lines: Prints Megatron's lines about the checkpoints of both writers.
    """

    def __init__(self, round: Round, framework: Framework, origin: Origin) -> None:
        config = framework.config
        self._round = round
        self._framework = framework
        self._origin = origin
        self._pending = PendingSaves(round)
        self._workers = WorkerWatch(
            round, framework, self._give_up_saves, self._pending.note_unfinished, self._repeat_last_save
        )
        self._repeated_step: int | None = None
        self.root = config.checkpoint.save
        self.saved_step: int | None = None
        self.failed_step: int | None = None
        self.lines = SaveLines(round, config)
        self.files = SaveFiles(round, config.checkpoint, origin)
        self.retries = SaveRetries(origin)
        self._modules: list[Any] = []
        """Megatron's modules that write the small files of a checkpoint."""
        self._current: tuple[DurableSave, WriteGuard] | None = None
        """Set while Megatron writes a checkpoint, or finalizes an asynchronous one."""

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
        if hasattr(checkpointing, "append_to_progress_log"):
            patches.wrap(checkpointing, "append_to_progress_log", self._log_progress, also_in=("megatron",))
        self._modules = [checkpointing, serialization]
        self._workers.connect(patches)
        patches.callback(self._pending.clear)

    def note_boundary(self, step: int, save_now: Callable[[], None]) -> None:
        """Remember how Megatron can save `step`, in case a worker dies before the next step begins."""
        if step not in self._origin.uncommitted:  # otherwise that save is repeated
            self._workers.save_again = save_now

    def await_saves(self) -> None:
        """Wait until the pending saves are committed or have failed. All ranks call this."""
        if self._origin.uncommitted and self._framework.save_queue is not None:
            with self._round.section("checkpointing"):
                self._framework.save_queue.maybe_finalize_async_calls(blocking=True)

    def repeat_failed_save(self, step: int) -> None:
        """Save the current step once more if its save has failed, and no later step will. All ranks call this."""
        if self.failed_step == step and self._repeated_step != step:
            self._repeated_step = step
            self._workers.save_again_synchronously()

    def _repeat_last_save(self) -> None:
        """The code after `pretrain()` would otherwise take an older checkpoint for the result."""
        step = self.failed_step
        if step is not None and step == self._framework.last_step:
            self.repeat_failed_save(step)

    def _give_up_saves(self) -> tuple[int, ...]:
        """Set aside the pending saves, whose workers are gone, and return their steps."""
        lost = self._origin.uncommitted
        if self.saved_step in lost:
            self.saved_step = None
        self._pending.clear()
        self.files.set_aside(self._origin)
        self._origin.uncommitted = ()
        self.files.update_record()
        return lost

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
        is_trainings: the checkpoint is one to resume from, rather than a callback's export, which gets its own errors.
        after_commit: runs the user's callbacks.
        """
        if is_trainings and is_persistent and step == self.saved_step:
            return
        if is_persistent:
            directory = config.save
            retain_interval = getattr(config, "save_retain_interval", None)
        else:
            directory = non_persistent_root(config)
            retain_interval = None
        save = DurableSave(
            step=step,
            is_trainings=is_trainings,
            is_persistent=is_persistent,
            directory=str(directory) if is_url(directory) else os.path.abspath(directory),
            origin=self._origin.saved_now(lacks=omitted_state(config)),
            retain_interval=retain_interval,
            keeps_one=directory == self.root and getattr(config, "most_recent_k", None) == 1,
            fire=after_commit,
        )
        if is_trainings:
            current_check().note_checkpoint(native_id(step), "durable")
            self._origin.uncommitted += (step,)
            self._pending.add(save)
            self._workers.save_again = partial(
                self.save_durably,
                write,
                config,
                step,
                is_persistent=is_persistent,
                is_trainings=True,
                after_commit=after_commit,
            )
        if is_trainings and is_persistent:
            self.saved_step = step
        self.lines.hold(step)
        self._workers.replace_idle_workers(starts_now=True)
        guard = WriteGuard(save.checkpoint, self._modules, is_on=is_trainings)
        with self._round.section("checkpointing"):
            failure = guard.attempt(partial(self.files.prepare, save))
            if failure is not None:
                self._fail(save, failure)
        if failure is None and config.async_save:  # a failing worker turns the option off
            self._start(save, guard, write)
        elif failure is None:
            self._write(save, guard, write)
        if is_trainings:
            self._repeat_last_save()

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

    # ---- writing --------------------------------------------------------------------------------------------------

    def _write(self, save: DurableSave, guard: WriteGuard, write: Callable[[], None]) -> None:
        """Save synchronously."""
        with self._during(save, guard):
            failure = guard.write(partial(tracking_workers, write))
        if failure is not None:
            self._framework.leave_save()
        with self._round.section("checkpointing"):
            self._finish(save, guard, failure)

    def _start(self, save: DurableSave, guard: WriteGuard, write: Callable[[], None]) -> None:
        """Begin an asynchronous save. Once a worker has it, errors wait for `_finalize`."""
        with self._during(save, guard), guard.recording():
            tracking_workers(write)
        self._pending.note_unfinished()
        if save.is_scheduled:
            return
        failure = guard.agree()
        if failure is not None:
            self._framework.leave_save()
            with self._round.section("checkpointing"):
                self._fail(save, failure)

    def _schedule(self, original: Callable[..., Any], *args: Any) -> None:
        """Replace `schedule_async_save`, whose last argument is the request.

        A teacher's logits are written by a second request, to which Megatron-LM moves the first one's functions.
        """
        request = args[-1]
        if self._current is not None and request.finalize_fns:
            save, guard = self._current
            save.is_scheduled = True
            request.finalize_fns[:] = [partial(self._finalize, save, guard, list(request.finalize_fns))]
        schedule_async_save(original, *args)

    def _finalize(self, save: DurableSave, guard: WriteGuard, functions: list[Callable[[], None]]) -> None:
        """Run the finalize functions of an asynchronous save, which write the tracker files, and then commit it."""

        def run_all() -> None:
            for function in functions:
                function()
                guard.only_barriers_follow = True  # the first function completes the shards

        with self._during(save, guard):
            failure = guard.write(run_all)
        self._finish(save, guard, failure)

    @contextmanager
    def _during(self, save: DurableSave, guard: WriteGuard) -> Generator[None]:
        outer = self._current
        self._current = (save, guard)
        try:
            yield
        finally:
            self._current = outer

    # ---- Megatron's functions -------------------------------------------------------------------------------------

    def _tracker_filename(self, original: Callable[..., str], *args: Any, **kwargs: Any) -> str:
        path = original(*args, **kwargs)
        is_tracker = path.endswith((TRACKER, TRAIN_STATE_TRACKER))  # and not the train state inside a checkpoint
        if not is_tracker or self._current is None:
            return path
        save, guard = self._current
        guard.only_barriers_follow = True  # Megatron asks for this name once the shards are written or scheduled
        if save.root is None:
            return path
        return path + UNCOMMITTED

    def _log_progress(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Replace `append_to_progress_log`, which writes after its barrier. Its parameters differ by version."""
        claims_save = any(str(each).startswith("Saved checkpoint") for each in (*args, *kwargs.values()))
        if claims_save and self.failed_step == self._framework.step:
            return
        try:
            original(*args, **kwargs)
        except OSError as error:
            warn_once(self._round, f"lines are missing in progress.txt in {self.root}: {error.strerror}")

    def after_commit(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Replace a function that reports a new checkpoint to a logger."""
        if self._current is None:
            original(*args, **kwargs)
        else:
            self._current[0].reports.append(partial(original, *args, **kwargs))

    def report_after_commit(
        self, original: Callable[..., None], checkpoint_path: str, tracker: str, *args: Any, **kwargs: Any
    ) -> None:
        """Replace a function that uploads the tracker file of a new checkpoint. Only the commit creates that file."""
        self.after_commit(original, checkpoint_path, tracker.removesuffix(UNCOMMITTED), *args, **kwargs)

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
        self.files.keep[Path(os.path.abspath(root))] = count

    # ---- the end of a save ----------------------------------------------------------------------------------------

    def _finish(self, save: DurableSave, guard: WriteGuard, failure: str | None) -> None:
        """Commit a save that Megatron has written, unless there is a `failure`. All ranks call this."""
        if failure is not None:
            self._fail(save, failure)
            return
        protection = store_divergence(self.root, save.step, keeps_one=save.keeps_one)
        failure = guard.attempt(partial(self._commit, save, protection.bad_step))
        if failure is not None:
            self._fail(save, failure)
            return
        if save.is_trainings:
            self.failed_step = None
            self._origin.uncommitted = tuple(step for step in self._origin.uncommitted if step > save.step)
            self._pending.keep_only(self._origin.uncommitted)
            self.files.follow_tracker()
            self.files.update_record()
        if save.is_trainings and save.is_persistent:
            self.retries.note_commit()
        self.lines.release(save.step)
        if save.root is not None:
            protection.delete_later(save.step, partial(beyond_most_recent, save.root, save.step, 1))
        for report in save.reports:
            report()
        save.fire()

    def _commit(self, save: DurableSave, bad_step: int | None) -> None:
        if self._round.rank != 0:
            return
        nbytes = 0
        if save.root is not None and save.checkpoint is not None:
            self.files.commit(save, save.root, bad_step, in_background=save.is_scheduled)
            nbytes = size_of(save.checkpoint)
        if save.is_trainings:
            report_checkpoint(save.step, seconds=monotonic() - save.began, nbytes=nbytes)

    def _fail(self, save: DurableSave, why: str) -> None:
        """Give up one of the training's saves. All ranks call this."""
        self.failed_step = save.step
        if self.saved_step == save.step:
            self.saved_step = None
        self._origin.uncommitted = tuple(step for step in self._origin.uncommitted if step != save.step)
        self.lines.drop(save.step)
        if save.is_persistent:
            self.retries.note_failure(save.step, self._framework.step, self._framework.config.checkpoint.save_interval)
        if self._round.rank == 0:
            report_failed_save(save.step, save.directory, why)
        self._pending.keep_only(self._origin.uncommitted)
        self.files.discard(save)
        self.files.update_record()
        distributed.barrier()  # the next write needs the space
