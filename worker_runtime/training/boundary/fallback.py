"""The fallback level: the framework writes and loads the checkpoints, and perdure schedules, commits and chooses them.

Rules:
1. The training's record lists the committed checkpoints (`checkpoint_record.py`). It is in `save`, so the next job
   finds it. Without that directory it is beside the framework's checkpoints, and without any checkpoint directory it
   counts only for the job that wrote it.
2. Rank 0 chooses for all ranks. Before the first step, the ranks verify that they have loaded that step.
3. A checkpoint of perdure wins over the record, unless the framework has committed a later step of the same branch.
4. A framework counts its batches per rank, so another world size is refused unless the adapter knows it to be safe.
5. Ruined weights show only in the next step's loss. So no limit, whether perdure's or the framework's, deletes the
   previous checkpoint before that loss is finite (`resume_check/postponed_deletions.py`).

An adapter calls `choose` before the framework loads, and `begin` and `commit` around each of the framework's saves.
Before a save that it may not commit, as at the exact level, it calls `begin_uncommitted`.
"""

import math
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist

from ....protocol.divergence import NOTHING_SPARED, Spared
from ....protocol.frameworks import RECORD
from ...collectives.devices import await_queued_work
from ...rank.round import Round
from ...resume_check.check import current_check
from ...resume_check.divergence_file import DivergenceFile, own_findings
from ...resume_check.postponed_deletions import choose_witness
from ...resume_check.records import native_id
from ..data.resizing import refuse_unless_allowed
from ..job_requests import report_checkpoint
from ..runtime_notes import report_added_checkpoint
from . import files
from .checkpoint_record import Committed, Load, Record, last_good_paths, milestone_paths, newest, surplus_of

FIRST_STEPS = 10
"""An automatic interval until a save has been measured."""
SAVING_SHARE = 0.05
"""The fraction of the time that the framework's saves, which block the training, take at an automatic interval."""


class NativeCheckpoints:
    """The framework's own checkpoints in one round. All ranks call the methods alike.

    Attributes:
        chosen: The committed checkpoint that this round resumes from.
        listed: The checkpoints in the stored record.
        spared: The checkpoints that retention must keep, as of the latest commit or `update_spared`.
        kept: Without `most_recent_k`, how many of the newest checkpoints are kept even if only perdure has asked for
            them. None keeps all.
        paused_in: This attempt's ID if an early end may be only a pause, as at a time limit. Later attempts continue.
        is_requested: Whether perdure, and not the script, has asked for the checkpoint that is being written.
        data_layout: A number that decides which samples each of the framework's steps gets, such as the global batch.
            None if the world size itself decides that.
    """

    def __init__(self, round: Round, call: int) -> None:
        self.chosen: Committed | None = None
        self.listed: list[Committed] = []
        self.spared = NOTHING_SPARED
        self.kept: int | None = None
        self.paused_in: int | None = round.attempt_id
        self.is_requested = False
        self.data_layout: int | None = None
        self._round = round
        self._call = call
        self._rollback = f"{round.settings.ckpt_step} {round.settings.rollback_id}"
        self._record: Record | None = None
        self._saved_step = 0
        """The step of the latest save, or at which the round began."""
        self._continued_at = time.monotonic()
        """When the training continued after that step."""
        self._automatic_steps = FIRST_STEPS
        """The interval for `save_interval = "auto"`."""
        self._is_owed = False
        """The latest checkpoint is not whole, so the next possible one is due."""
        self._initial: str | None = None
        """The checkpoint that this round loads at the script's request."""
        self._save_began: float | None = None
        self._witness: int | None = None
        """The rank that deletes the previous checkpoint after the next loss. None if no deletion waits for a loss."""
        self._postponed: dict[str, Callable[[], object]] = {}
        """The witness's deletions, by path. They wait for the loss that follows `_saved_step`."""

    # ---- resuming ---------------------------------------------------------------------------------------------

    @property
    def _own_record(self) -> Record | None:
        """The record, if there is one and this rank writes it."""
        return self._record if self._round.rank == 0 else None

    def open(self, directory: str) -> None:
        """Read the record, given the framework's output directory."""
        settings = self._round.settings
        name = RECORD.format(self._call)
        if settings.save is not None and not files.is_url(settings.save):
            links = Path(settings.save, f"framework-{self._call}")
            self._record = Record(Path(settings.save, name), owner="", links=links)
        elif not files.is_url(directory):
            owner = settings.save or settings.non_persistent_local_ckpt_dir or os.environ["TORCHELASTIC_RUN_ID"]
            self._record = Record(Path(directory, name).absolute(), owner)

    def is_extra(self, directory: str, path: str) -> bool:
        """Return whether only perdure has asked for the checkpoint `path`, given the framework's output directory."""
        self.open(directory)
        if self._record is None:
            return False
        return any(checkpoint.is_extra and checkpoint.path == path for checkpoint in self._record.checkpoints)

    def supersedes(self, step: int) -> bool:
        """Return whether the framework has continued beyond perdure's checkpoint of `step`."""
        if self._record is None:
            return False
        later = [checkpoint for checkpoint in self._record.checkpoints if checkpoint.step > step]
        if self._round.settings.ckpt_step is not None:
            later = [checkpoint for checkpoint in later if checkpoint.rollback == self._rollback]
        return self._of_first_rank(bool(later))

    def choose(self, requested: Any, requested_step: int = -1) -> Any:
        """Return the checkpoint that the framework must load, given the one that the script has requested.

        requested_step: the step of `requested`, if the adapter can read it. A later step than the committed ones wins,
            because the training has then been continued without perdure.

        Raises:
            FileNotFoundError: On rank 0, if all committed checkpoints are gone.
            ValueError: On rank 0, if the request is abandoned, and either has changed or has no replacement.
        """
        load = Load(requested)
        listed: list[Committed] = []
        if self._record is not None and (self._round.rank == 0 or not self._has_group()):
            load = self._record.choose_load(requested, requested_step)
            listed = list(self._record.checkpoints)
            if self._round.rank == 0 and load.committed is None and self._record.is_abandoned(requested):
                self._log_refusal(requested, load)
        load, self.listed = self._of_first_rank((load, listed))
        self.chosen = load.committed
        if self.chosen is None and isinstance(load.argument, str | Path):
            self._initial = str(load.argument)
        if self.chosen is not None and self._round.rank == 0:
            self._log_choice(self.chosen, requested)
        return load.argument

    def _log_refusal(self, requested: Any, load: Load) -> None:
        replacement = load.argument or "no checkpoint"
        text = f"loading {replacement} instead of {requested}, because the training has gone back to an earlier step"
        self._round.log(f"{text}; to use that checkpoint, set another save directory", "warning")

    def _log_choice(self, chosen: Committed, requested: Any) -> None:
        text = f"resuming from the framework's checkpoint {chosen.path}"
        if isinstance(requested, str | Path) and os.path.abspath(requested) != chosen.path:
            text += f" instead of {requested}; to use that, set another save directory"
        self._round.log(text)
        self._round.log(
            "logged averages that span this resume, such as an epoch's metrics or train_loss, may differ from those of "
            "an undisturbed run, because the framework's checkpoints lack their running sums"
        )
        if not chosen.is_whole:
            text = f"the resume is not exact: the checkpoint of step {chosen.step} lacks the trainer's buffered batches"
            self._round.log(text, "warning")

    def refuse_other_world(self) -> None:
        """Call this before training if the framework itself finds its place in the data.

        Raises:
            WorldSizeMismatch: If the chosen checkpoint has another world size and another `data_layout`, and
                `inexact_data` does not allow that.
        """
        chosen = self.chosen
        if chosen is None or chosen.world_size == self._round.world_size:
            return
        if self.data_layout is not None and self.data_layout == chosen.data_layout:
            return
        problem = f"the framework's own checkpoint of step {chosen.step} counts the batches of each rank"
        outcome = "Each rank continues after that number of batches"
        refuse_unless_allowed(problem, "use the saved world size", outcome, chosen.world_size)

    def is_over(self, paused_in: int | None) -> bool:
        """Return whether a training that a callback has stopped stays so, given its checkpoint's `paused_in`."""
        if paused_in is None:  # the stop was final
            self.paused_in = None
        return paused_in == self.paused_in

    def begin_steps(self, step: int, *, is_restored: bool) -> None:
        """Note the step at which training begins. is_restored: it comes from perdure's checkpoint.

        Raises:
            RuntimeError: If the ranks have not all loaded the chosen checkpoint.
        """
        self._saved_step = step
        self._continued_at = time.monotonic()
        record = self._record
        if record is None:
            return
        if is_restored:
            self._check_loaded({step})
        else:
            current_check().inherit_divergence(DivergenceFile(record.path.parent, self._call).read)
            self._check_loaded(set(self._of_all_ranks(step)))
        if self._round.rank != 0:
            return
        # torchtitan deletes checkpoints before the round's first commit.
        self.spared = DivergenceFile(record.path.parent, self._call).read_spared()
        record.initial = self._initial or record.initial
        if self.chosen is not None:
            report_checkpoint(step)
            if record.forget_missing_after(step):
                self._write(record)
        if is_restored and record.needs_clearing(step):  # its checkpoints are older, or a rollback has abandoned them
            record.clear(step)

    def abandon_after(self, step: int) -> None:
        """Note that the framework has gone back to `step` by itself, so that no restart resumes from a later step."""
        self.listed = [checkpoint for checkpoint in self.listed if checkpoint.step <= step]
        if record := self._own_record:
            record.abandon_after(step)
            self._write(record)

    def _check_loaded(self, steps: set[int]) -> None:
        if self.chosen is None:
            is_right = len(steps) == 1
            expected = "the same step"
        else:
            is_right = steps == {self.chosen.step}
            expected = self.chosen.path
        if not is_right:
            raise RuntimeError(
                f"all ranks must continue from {expected}, but they begin at the steps {sorted(steps)}: give all ranks "
                "the same output directory, and let the trainer load the checkpoint that it is given"
            )

    # ---- saving -----------------------------------------------------------------------------------------------

    def is_due(self, step: int) -> bool:
        """Return whether a periodic checkpoint is due at `step`, or has been due since the latest save."""
        settings = self._round.settings
        interval = settings.save_interval
        if not interval and settings.non_persistent_save_interval and not settings.has_optional_tier:
            interval = "auto"
        if self._is_owed:
            return True
        if (retained := settings.save_retain_interval) and step // retained > self._saved_step // retained:
            return True
        if isinstance(interval, int):
            return step // interval > self._saved_step // interval
        return interval is not None and step >= self._saved_step + self._automatic_steps

    def note_saved(self, step: int) -> None:
        """Note that the framework has been asked for a checkpoint of `step`, whether or not it has written one."""
        self._saved_step = step
        self._is_owed = False
        self.is_requested = False

    def begin(self, path: str) -> None:
        """Note that the framework begins to write `path`, which must not be loaded unless it is committed."""
        self._save_began = time.monotonic()
        self._postponed.pop(os.path.abspath(path), None)
        if record := self._own_record:
            record.begin(os.path.abspath(path))
            self._write(record)

    def begin_uncommitted(self, path: str, step: int) -> None:
        """Note that the framework begins a save that may get no commit, so that a rollback can abandon it."""
        if record := self._own_record:
            record.begin_uncommitted(os.path.abspath(path), step)
            self._write(record)

    def commit(self, path: str, step: int, *, is_whole: bool = True, has_ended: bool = False) -> None:
        """Commit a checkpoint of which this rank has written its files. Call this inside `phases.saving`."""
        round = self._round
        began = self._save_began or time.monotonic()
        self._save_began = None
        current_check().note_checkpoint(native_id(step), "durable")
        current_check().before_save()  # the step of an optimizer that is not torch's has only been compared now
        nbytes = self._sync_on_all_nodes(Path(path))
        findings = self._of_all_ranks(own_findings())
        self._witness = None
        if not has_ended:
            self._witness = choose_witness([each.latest_loss for each in findings])
        if round.rank == 0 and not os.path.exists(path):
            round.log(f"the framework has not written {path}, so no restart can resume from step {step}", "warning")
        elif record := self._own_record:
            checkpoint = Committed(
                os.path.abspath(path),
                step,
                round.world_size,
                is_extra=self.is_requested,
                is_whole=is_whole,
                has_ended=has_ended,
                rollback=self._rollback,
                paused_in=self.paused_in,
                data_layout=self.data_layout,
            )
            self.spared = DivergenceFile(record.path.parent, self._call).update(findings)
            self._commit_to(record, checkpoint, began, nbytes)
        ended = time.monotonic()
        step_s = max(began - self._continued_at, 1e-6) / max(step - self._saved_step, 1)
        interval = math.ceil((ended - began) / SAVING_SHARE / step_s)
        # The broadcast also keeps the other ranks from deleting older checkpoints before the record is written.
        self._automatic_steps, self.listed, self.spared = self._of_first_rank((interval, self.listed, self.spared))
        if step != self._saved_step:
            self._postponed = {}
        self.note_saved(step)
        surplus = surplus_of(self.listed, self._extras_kept, round.settings.save_retain_interval)
        for previous in set(surplus[-1:]) - last_good_paths(self.listed, self.spared):
            self._postpone(previous)
        self._continued_at = ended
        self._is_owed = not is_whole

    def _sync_on_all_nodes(self, path: Path) -> int:
        """Wait until all ranks have written a checkpoint, and it is on the disk. Return its bytes on rank 0."""
        nbytes = 0
        self._barrier()
        if self._round.local_rank == 0 or self._round.rank == 0:
            nbytes = files.sync(path)
        self._barrier()
        return nbytes

    def _commit_to(self, record: Record, checkpoint: Committed, began: float, nbytes: int) -> None:
        kept = self._extras_kept
        retain_interval = self._round.settings.save_retain_interval
        spared = self._spared_after(checkpoint.step)
        try:
            record.commit(checkpoint, kept=kept, retain_interval=retain_interval, spared=spared)
        except OSError as error:
            self._warn_of_failed_write(record, error)
            return
        self.listed = list(record.checkpoints)
        if newest(self.listed) == checkpoint:
            seconds = time.monotonic() - began
            if checkpoint.is_extra and not (kept or retain_interval) and self._round.settings.save is not None:
                report_added_checkpoint(checkpoint.step, checkpoint.path, seconds=seconds, nbytes=nbytes)
            else:
                report_checkpoint(checkpoint.step, seconds=seconds, nbytes=nbytes, path=checkpoint.path)
        record.delete_replaced(checkpoint)

    # ---- deleting ---------------------------------------------------------------------------------------------

    @property
    def _extras_kept(self) -> int | None:
        return self._round.settings.most_recent_k or self.kept

    def _spared_after(self, step: int) -> Spared:
        """Return `spared` for the case that the loss after the checkpoint of `step` will not be finite."""
        if self._witness is None:
            return self.spared
        return self.spared._replace(bad_step=step + 1)

    def _postpone(self, path: str, delete: Callable[[], object] | None = None) -> None:
        if self._round.rank == self._witness:
            self._postponed[path] = delete or partial(files.discard, Path(path))
            current_check().delete_after_next_loss(self._saved_step, partial(_delete_all, self._postponed))

    def update_spared(self, step: int) -> None:
        """Update `spared` on rank 0 with the losses up to `step`, for a framework that deletes before its commit."""
        self._witness = None
        if not current_check().has_ended(step):
            current_check().finish_record(step)
        await_queued_work()
        findings = self._of_all_ranks(own_findings())
        if record := self._own_record:
            self.spared = DivergenceFile(record.path.parent, self._call).update(findings)

    @property
    def milestones(self) -> set[str]:
        """The paths that `save_retain_interval` keeps, also against the framework's own limit."""
        return milestone_paths(self.listed, self._round.settings.save_retain_interval)

    def spares(self, path: str, delete: Callable[[], object] | None = None) -> bool:
        """Return whether a checkpoint that the framework would delete must stay. It is then deleted once it may be.

        delete: the framework's own way to delete it. The witness may call this in another thread.
        """
        path = os.path.abspath(path)
        if path in self.milestones:
            return True
        if path not in last_good_paths(self.listed, self._spared_after(self._saved_step)):
            return False
        record = self._own_record
        if record is not None and path not in record.outdated:
            record.outdated.append(path)
            self._write(record)
        if path not in last_good_paths(self.listed, self.spared):
            self._postpone(path, delete)
        return True

    def note_ended(self, step: int) -> None:
        """Record that the training has ended at `step`, which may have been decided after its checkpoint."""
        self._witness = None
        if self._postponed:  # the rest of the script may list the checkpoints
            current_check().finish_deletions(self._round.pause, self._round.settings.save_timeout)
        record = self._own_record
        if record is not None and record.mark_ended(step, self.paused_in):
            self._write(record)

    def _write(self, record: Record) -> None:
        try:
            record.write()
        except OSError as error:
            self._warn_of_failed_write(record, error)

    def _warn_of_failed_write(self, record: Record, error: OSError) -> None:
        """The training continues if the record cannot be stored, as it does after a failed save of perdure."""
        self._round.log(f"cannot commit the framework's checkpoint to {record.path}: {error}", "warning")

    # ---- communication, within the timeouts of the setup and of `checkpointing` -------------------------------

    def _has_group(self) -> bool:
        return dist.is_initialized() and dist.get_world_size() == self._round.world_size > 1

    def _barrier(self) -> None:
        if self._has_group():
            vars(dist)["barrier"]()

    def _of_first_rank[T](self, value: T) -> T:
        values = [value]
        if self._has_group():
            vars(dist)["broadcast_object_list"](values, 0)
        return values[0]

    def _of_all_ranks[T](self, value: T) -> list[T]:
        values = [value]
        if self._has_group():
            values *= self._round.world_size
            vars(dist)["all_gather_object"](values, value)
        return values


def _delete_all(deletions: dict[str, Callable[[], object]]) -> None:
    for delete in list(deletions.values()):
        delete()
