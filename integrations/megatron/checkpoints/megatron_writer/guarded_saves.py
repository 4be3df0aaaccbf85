"""Makes the checkpoints that Megatron writes itself survive a fault in a save, and the job survive a failed save.

Megatron has three windows in which a fault destroys the only checkpoint that it would load:

1. It overwrites its tracker files in place, in some versions before the checkpoint is complete. Here it writes them
   under temporary names, and `MegatronFormat.commit` renames them last.
2. It can delete older checkpoints before the new one is complete. Here deletions and callbacks follow the commit.
3. At the end of training it can write the last step a second time, in place. Here that save is skipped.

`MegatronSaves` reports what happens to each save to the `SaveRecord` (`save_record.py`), and does what that decides. A
save fails if the storage refuses it (`write_errors.py`). It is then deleted and reported, and the training continues.

`save_hooks.py` holds Megatron's own effects back until the commit. `unfinished.py` deals with what an interrupted save
leaves behind, `worker_watch.py` with a worker that dies, and `stall_watch.py` with a save that makes no progress.
"""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

from .....checkpoint_io.format.names import committed_name, data_name
from .....protocol.divergence import Spared
from .....protocol.host.paths import is_same_directory
from .....protocol.patching.patches import Patches, argument
from .....worker_runtime import Round
from .....worker_runtime.resume_check.check import current_check
from .....worker_runtime.resume_check.records import native_id
from .....worker_runtime.training.job_requests import (
    report_checkpoint_in,
    report_failed_save,
    report_partial_checkpoint,
)
from .....worker_runtime.training.runtime_notes import orders_of
from ...protocols import CheckpointOptions, SaveQueue
from ...settings import retain_interval_of, set_options, warn_once
from ..collectives import distributed, from_rank_zero, ranks_with
from ..directory import (
    beyond_most_recent,
    checkpoint_in,
    non_persistent_root,
    save_roots,
    size_of,
    tracked_step,
    whole_root,
    without_plain,
)
from ..divergence import store_divergence
from ..framework import Framework
from ..origin import Origin, ResumeCandidate, absolute_location, is_evaluation, omitted_state
from .save_files import DurableSave, SaveFiles, without_steps
from .save_hooks import SaveHooks
from .save_record import SaveRecord
from .save_workers import REQUEST, schedule_async_save, tracking_workers
from .stall_watch import OldestSaveWatch
from .worker_watch import Loss, WorkerWatch
from .write_errors import WriteFailure, WriteGuard


class MegatronSaves:
    """Megatron's saves in one round.

    Attributes:
        root: The round's `save`.
        record: What has become of each save.
        hooks: The replacements of the functions that Megatron calls inside a save.
    """

    def __init__(self, round: Round, framework: Framework, origin: Origin) -> None:
        self.root = framework.config.checkpoint.save
        self.record = SaveRecord()
        self.hooks = SaveHooks(round, framework, self.record)
        self._round = round
        self._framework = framework
        self._origin = origin
        self._files = SaveFiles(round, framework.config.checkpoint, origin)
        self._stalls = OldestSaveWatch(round)
        self._workers = WorkerWatch(round, framework, self._stalls)
        self._round_patches = Patches()
        self._save_step: Callable[[], None] | None = None
        """Saves the current step. None once the next step has begun."""
        self._partial_save_s = 0.0
        """On rank 0, the duration of the latest save that has lacked state. A stop adds it to that of a whole one."""

    def connect(self, checkpointing: object, patches: Patches) -> None:
        """Replace the functions of Megatron's module `checkpointing` that a save calls, until `patches` ends."""
        patches.wrap(checkpointing, "schedule_async_save", self._schedule, also_in=("megatron", "__main__"))
        self.hooks.connect(checkpointing, patches)
        self._workers.connect(patches, self._finalize_requests)
        patches.callback(self._stalls.follow, ())
        patches.callback(setattr, self, "_save_step", None)  # it refers to the model
        patches.enter_context(self._round_patches)

    def is_own_directory(self, save: str | None) -> bool:
        """Whether the option `save` still names the round's directory, and not that of an export."""
        return save == self.root or is_same_directory(save, self.root)

    def note_load(self, chosen: ResumeCandidate | None) -> None:
        """Take up what earlier rounds have left. `chosen` is None after a first load. This is a collective call."""
        config = self._framework.config
        self._files.follow_tracker()
        if self._round.rank == 0:
            self._files.unrecorded_base = orders_of(self._round).rollback_base
        if not is_evaluation(config):  # the training may be writing at this moment
            self._files.clear_interrupted(chosen)
        if chosen is None:
            self._origin.first_step = self._framework.step
        elif chosen.origin is not None:
            self._origin.first_step = chosen.origin.first_step
        self.record.first_step = self._origin.first_step
        if chosen is None:
            return
        saved = chosen.origin
        if saved is not None and saved.is_packed and (saved.uncommitted or saved.missing_since is not None):
            tracked = from_rank_zero(partial(tracked_step, Path(str(self.root))))
            self.record.resume(chosen.step, saved, tracked, config.checkpoint.save_interval)
            self._publish_record()

    def _publish_record(self) -> None:
        """Pass the record on after each event: to the checkpoints that a next round may read, and to the watch."""
        self._origin.uncommitted = self.record.pending_steps
        self._origin.missing_since = self.record.missing_since
        self._stalls.follow(self.record.pending)

    def record_final_rollback(self) -> None:
        """On rank 0, record the round's rollback in the directories, once the job can no longer undo it."""
        base = self._files.unrecorded_base
        if base is None:
            return
        order = orders_of(self._round).rollback
        if order.base != base or not order.is_final:
            return
        try:
            with self._round.section("checkpointing"):
                self._files.record_rollback(self.record.pending_steps)
        except OSError as error:  # the next step tries again
            warn_once(self._round, f"cannot record the rollback to step {base} in {self.root}: {error.strerror}")
        else:
            report_checkpoint_in(save_roots(self._framework.config.checkpoint), base)

    # ---- saving again ---------------------------------------------------------------------------------------------

    def note_boundary(self, step: int, save_now: Callable[[], None]) -> None:
        """Remember how Megatron can save `step`, in case a worker dies before the next step begins."""
        if step not in self.record.pending_steps:  # otherwise that save is repeated
            self._save_step = save_now

    def await_saves(self) -> None:
        """Wait until the pending saves are committed or have failed. All ranks call this."""
        queue = self._framework.save_queue
        if self.record.pending and queue is not None:
            with self._round.section("checkpointing"):
                queue.maybe_finalize_async_calls(blocking=True)

    def repeat_if_failed(self, final_step: int | None) -> None:
        """Save a step that no other follows once more, if the record asks for that. All ranks call this."""
        if self.record.needs_repeat(final_step):
            self._save_synchronously()

    def _save_synchronously(self) -> None:
        """Save the current step without a worker, unless the next step has begun. All ranks call this."""
        if self._save_step is None:
            return
        with self._round.pause(max=self._round.settings.save_timeout), Patches() as patches:
            set_options(patches, self._framework.config.checkpoint, async_save=False)
            self._save_step()
            distributed.barrier()  # all ranks have run the callbacks of that checkpoint

    def _finalize_requests(
        self,
        original: Callable[..., list[int]],
        queue: SaveQueue,
        blocking: bool = False,
        no_dist: bool = False,
        *args: Any,
        **kwargs: Any,
    ) -> list[int]:
        """Replace `maybe_finalize_async_calls`. Megatron calls it before each step, and with `blocking` at the end."""
        finalize_finished = partial(original, queue, False, no_dist, *args, **kwargs)  # noqa: FBT003
        finalized, loss = self._workers.finalize(finalize_finished, queue, blocking=blocking, no_dist=no_dist)
        if loss is not None:
            self._give_up(loss, restarts=not blocking)
        if not blocking:
            self._save_step = None
        elif finalized and not no_dist:
            self.repeat_if_failed(self._framework.last_step)
        return finalized

    def _give_up(self, loss: Loss, *, restarts: bool) -> None:
        """Give up the pending saves, whose workers are gone, and save the current step instead. All ranks call this.

        restarts: False for a loop that has ended, as after a preemption.
        """
        round = self._round
        checkpoint = self._framework.config.checkpoint
        lost = self.record.pending_steps
        with round.pause(max=round.settings.save_timeout):
            self._files.set_aside(self._origin)
            self.record.give_up(self._framework.step, checkpoint.save_interval)
            self._publish_record()
            self._files.update_record()
            distributed.barrier()  # the next write may be that of a lost step
        if loss.has_failed:  # it would fail at every save, for example if the container forbids CUDA IPC
            set_options(self._round_patches, checkpoint, async_save=False)
            advice = "see its traceback; async_save=False avoids this message"
            warn_once(round, f"Megatron's save worker has failed, so checkpoints are now saved synchronously: {advice}")
        # Only an export was pending, or a retry is the earliest save.
        if not lost or self._save_step is None:
            return
        self._save_synchronously()
        # The rank fails, so that a worker which keeps being killed counts against the job's budget.
        if restarts and loss.death is not None and not loss.has_failed:
            raise RuntimeError(f"{loss.death} during the save of step {lost[0]}")

    # ---- the beginning of a save ----------------------------------------------------------------------------------

    def save_durably(
        self,
        write: Callable[[], None],
        config: CheckpointOptions,
        step: int,
        *,
        is_persistent: bool,
        is_for_resume: bool,
        after_commit: Callable[[], None],
    ) -> None:
        """Let Megatron write a durable checkpoint, and commit it once it is complete.

        write: calls Megatron's `save_checkpoint`.
        config: the checkpoint options of that call.
        is_for_resume: the checkpoint is one to resume from, rather than a callback's export, which gets its own errors.
        after_commit: runs the user's callbacks.
        """
        if is_for_resume and is_persistent and step == self.record.saved_step:
            return
        if is_persistent:
            directory = config.save
            retain_interval = retain_interval_of(self._round, config)
        else:
            directory = non_persistent_root(config)
            retain_interval = None
        directory = absolute_location(directory)
        save = DurableSave(
            step=step,
            directory=directory,
            is_persistent=is_persistent,
            retain_interval=retain_interval,
            is_for_resume=is_for_resume,
            origin=self._origin.saved_now(lacks=omitted_state(config)),
            guard=WriteGuard(checkpoint_in(directory, step), self.hooks.modules, is_on=is_for_resume),
            fire=after_commit,
            is_kept=is_for_resume and is_persistent and orders_of(self._round).is_kept(step),
        )
        if is_for_resume:
            current_check().note_checkpoint(native_id(step), "durable")
            current_check().before_save()
            self.record.begin(save)
            self._publish_record()
            self._save_step = partial(
                self.save_durably,
                write,
                config,
                step,
                is_persistent=is_persistent,
                is_for_resume=True,
                after_commit=after_commit,
            )
        self._workers.replace_idle_workers(starts_now=True)
        with self._round.section("checkpointing"):
            failure = save.guard.attempt(partial(self._files.prepare, save))
            if failure is not None:
                self._fail(save, failure)
        if failure is None and config.async_save:  # a failing worker turns the option off
            self._start(save, write)
        elif failure is None:
            self._write(save, write)
        if is_for_resume:  # the code after `pretrain()` would take an older checkpoint for the result
            self.repeat_if_failed(self._framework.last_step)

    def save_locally(self, save: Callable[[], None], config: CheckpointOptions, optimizer: object) -> None:
        """A local checkpoint serves only to resume, so it has the whole state whatever the durable ones leave out."""
        if hasattr(optimizer, "save_state_dict_to_file"):
            why = f"this version of {type(optimizer).__name__} writes its state outside of them"
            warn_once(self._round, f"no local checkpoints are saved, because {why}; upgrade megatron-core")
            return
        with Patches() as patches:
            set_options(patches, config, save_optim=True, save_rng=True)
            tracking_workers(save)

    # ---- writing --------------------------------------------------------------------------------------------------

    def _write(self, save: DurableSave, write: Callable[[], None]) -> None:
        """Save synchronously."""
        with self.hooks.during(save):
            failure = save.guard.write(partial(tracking_workers, write))
        self._finish_at_once(save, failure)

    def _finish_at_once(self, save: DurableSave, failure: WriteFailure | None) -> None:
        if failure is not None:
            self._framework.leave_save()
        with self._round.section("checkpointing"):
            self._finish(save, failure)

    def _start(self, save: DurableSave, write: Callable[[], None]) -> None:
        """Begin an asynchronous save. Once a worker has it, errors wait for `_finalize`."""
        with self.hooks.during(save), save.guard.recording():
            tracking_workers(write)
        self._stalls.note_unfinished()
        if not save.is_scheduled:
            self._finish_at_once(save, save.guard.agree())

    def _schedule(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Replace `schedule_async_save`.

        A teacher's logits are written by a second request, to which Megatron-LM moves the first one's functions.
        """
        request = argument(original, REQUEST, args, kwargs)
        save = self.hooks.current
        if save is not None and request.finalize_fns:
            save.is_scheduled = True
            request.finalize_fns[:] = [partial(self._finalize, save, list(request.finalize_fns))]
        schedule_async_save(original, *args, **kwargs)

    def _finalize(self, save: DurableSave, functions: list[Callable[[], None]]) -> None:
        """Run the finalize functions of an asynchronous save, which write the tracker files, and then commit it."""

        def run_all() -> None:
            for function in functions:
                function()
                save.guard.only_barriers_follow = True  # the first function completes the shards

        with self.hooks.during(save):
            failure = save.guard.write(run_all)
        self._finish(save, failure)

    # ---- the end of a save ----------------------------------------------------------------------------------------

    def _finish(self, save: DurableSave, failure: WriteFailure | None) -> None:
        """Commit a save that Megatron has written, unless there is a `failure`. All ranks call this."""
        if failure is None and save.is_for_resume and save.root is not None:
            failure = self._find_missing_shard(save, save.root / committed_name(save.step))
        if failure is not None:
            self._fail(save, failure)
            return
        most_recent_k = getattr(self._framework.config.checkpoint, "most_recent_k", None)
        keeps_one = save.is_persistent and save.is_for_resume and most_recent_k == 1
        protection = store_divergence(self.root, save.step, keeps_one=keeps_one)
        failure = save.guard.attempt(partial(self._commit, save, protection.spared))
        if failure is not None:
            self._fail(save, failure)
            return
        if save.is_for_resume:
            self.record.commit(save)
            self._publish_record()
            self._files.follow_tracker()
            self._files.update_record()
            self._files.release_whole(save, is_last=save.step == self._framework.last_step)
        if save.root is not None:
            protection.delete_later(save.step, partial(self._all_before, save.root, save))
        if self._is_in_whole_root(save):  # a logger would upload it, or name it as the job's newest checkpoint
            return
        for report in save.reports:
            report()
        save.fire()

    def _all_before(self, root: Path, save: DurableSave) -> list[Path]:
        """Return the checkpoints that `most_recent_k = 1` deletes after the commit of `save`."""
        old = beyond_most_recent(root, save.step, 1, retain_interval=save.retain_interval)
        if self._framework.spares_plain_checkpoints:
            old = without_plain(old)
        return without_steps(old, orders_of(self._round).rollback.spared)

    def _find_missing_shard(self, save: DurableSave, checkpoint: Path) -> WriteFailure | None:
        """Fail a save if rank 0 cannot see a shard, which Megatron does not check. This is a collective call."""
        ranks = ranks_with(os.path.exists(checkpoint / data_name(self._round.rank, 0)))
        return save.guard.attempt(partial(self._files.require_shards, checkpoint, ranks))

    def _commit(self, save: DurableSave, spared: Spared) -> None:
        if self._round.rank != 0:
            return
        nbytes = 0
        if save.root is not None:
            nbytes = size_of(save.root / committed_name(save.step))
            keep = self.hooks.keep_counts.get(save.directory, 0)
            if self._is_in_whole_root(save):
                keep = 1
            bases = orders_of(self._round).rollback.spared
            spares_plain = save.is_persistent and self._framework.spares_plain_checkpoints
            self._files.commit(save, save.root, self.record, keep, spared, bases, spares_plain=spares_plain)
        if not save.is_for_resume or self.record.is_overtaken(save):
            return
        seconds = monotonic() - save.began
        path = f"{save.directory}/{committed_name(save.step)}"
        if save.origin.lacks:
            self._partial_save_s = seconds
            is_last = save.step == self._framework.last_step
            report_partial_checkpoint(
                save.step, seconds=seconds, nbytes=nbytes, is_last=is_last, is_kept=save.is_kept, path=path
            )
        else:
            directories = [save.directory, *save_roots(self._framework.config.checkpoint)]
            seconds += self._partial_save_s
            report_checkpoint_in(
                directories, save.step, seconds=seconds, nbytes=nbytes, is_kept=save.is_kept, path=path
            )

    def _is_in_whole_root(self, save: DurableSave) -> bool:
        return save.directory == absolute_location(whole_root(self._framework.config.checkpoint))

    def _fail(self, save: DurableSave, failure: WriteFailure) -> None:
        """Delete and report one of the training's saves that the storage has refused. All ranks call this."""
        self.record.fail(save, self._framework.step, self._framework.config.checkpoint.save_interval)
        if self._round.rank == 0:
            report_failed_save(
                save.step, save.directory, failure.why, rank=failure.rank, error_number=failure.error_number
            )
        self._publish_record()
        self._files.discard(save)
        self._files.update_record()
        distributed.barrier()  # the next write needs the space
