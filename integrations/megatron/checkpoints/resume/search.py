"""Finds the checkpoint that a round of Megatron resumes from. All ranks search together.

The candidates are the controller's choice among perdure's checkpoints, and the newest intact checkpoint in each
directory that Megatron writes to. They do not depend on which writer the round uses, so a job can change its writer.
"""

from enum import Enum, auto
from functools import partial
from pathlib import Path

from .....checkpoint_io.directory.catalog import inspect_committed
from .....checkpoint_io.format.extra_files import TRAIN_STATE_TRACKER
from .....checkpoint_io.format.names import TRACKER, committed_name
from .....protocol.checkpoints import Resume
from .....protocol.host.paths import is_same_directory
from .....worker_runtime import Round
from .....worker_runtime.training.boundary.checkpoint_choice import find_checkpoint
from .....worker_runtime.training.boundary.files import is_url
from .....worker_runtime.training.checkpointer import context_of
from .....worker_runtime.training.runtime_notes import orders_of
from ..collectives import CannotResume, from_rank_zero, refuse_resume
from ..directory import (
    has_trackers,
    initial_weights,
    is_perdures,
    remove_stale_files,
    tracked_step,
)
from ..framework import Framework
from ..native_format import MegatronFormat
from ..origin import Origin, ResumeCandidate, is_evaluation, read_resumed_origin
from ..standbys.eligibility import packed_layout, why_outdated
from ..state_layout import layout_of
from ..writer_choice import has_foreign_manager
from .load_decision import as_candidate, is_of_other_call, is_own, is_resumable
from .migrations import complete_misplaced_commit


class _Tracked(Enum):
    """What has become of the checkpoint that the tracker files name, in a round that does a first load."""

    LEFT_TO_MEGATRON = auto()
    REJECTED = auto()
    GONE = auto()


class ResumeSearch:
    """One round's search.

    Args:
        current: The origin of the checkpoints that the round will save.

    Attributes:
        shared: After `run`, the controller's choice if another call of `pretrain()` has saved it. It is no candidate.
    """

    def __init__(self, round: Round, framework: Framework, current: Origin) -> None:
        self._round = round
        self._framework = framework
        self._config = framework.config
        self._current = current
        self.shared: ResumeCandidate | None = None
        self._durable: list[ResumeCandidate] = []
        """On rank 0 after `run`, the newest intact checkpoint in each of Megatron's directories."""

    @property
    def durable_step(self) -> int:
        """On rank 0, the newest step in Megatron's directories from which this training can resume, or -1."""
        if orders_of(self._round).rollback_base is not None:
            return -1  # a report of the step would tell the controller that the directory has recorded the rollback
        own = [checkpoint for checkpoint in self._durable if is_own(checkpoint, self._current)]
        steps = [checkpoint.step for checkpoint in own if is_resumable(checkpoint, self._current)]
        return max(steps, default=-1)

    def has_twin_in_save(self, checkpoint: ResumeCandidate) -> bool:
        """On rank 0, whether the job that has saved `checkpoint` has also committed that step in `save`."""
        for durable in self._durable:
            if durable.origin is None or checkpoint.origin is None:
                continue
            is_twin = durable.step == checkpoint.step and durable.origin.attempt == checkpoint.origin.attempt
            if is_twin and is_same_directory(durable.root, self._config.checkpoint.save):
                return True
        return False

    def run(self) -> ResumeCandidate | None:
        """Return the checkpoint to resume from, or None for a first load. Raises ScriptRefused if all are damaged."""
        round = self._round
        from_rank_zero(self._repair_directory)
        restorable = self._controllers_choice()
        if restorable is not None and is_of_other_call(restorable, self._current):
            self.shared = restorable
            restorable = None
        remote = self._framework.checkpoints_at_urls(self._current)
        others = [as_candidate(checkpoint, self._current) for checkpoint in remote]
        if restorable is not None:
            others.insert(0, as_candidate(restorable, self._current, rollback_step=round.settings.ckpt_step))
        base = orders_of(round).rollback_base
        restores = restorable is not None
        directories = MegatronFormat(round, self._config.checkpoint, self._current, restores=restores, base=base)
        choice = find_checkpoint(directories, others, from_rank_zero=from_rank_zero)
        if base is not None and (choice.checkpoint is None or choice.checkpoint.step < base):
            raise CannotResume(f"the checkpoint of step {base} is damaged or missing")  # this undoes the rollback
        if choice.is_lost:
            path, why = from_rank_zero(lambda: next(iter(directories.damage.items())))
            fix = f"restore one from a backup, or start over with another {self._framework.option('save')}"
            raise refuse_resume(f"every checkpoint of this training is damaged ({path}: {why}); {fix}")
        if round.rank == 0:
            self._durable = directories.intact
            directories.untrack_damaged()
        return choice.checkpoint

    # ---- perdure's checkpoints ------------------------------------------------------------------------------------

    def _repair_directory(self) -> None:
        save = self._config.checkpoint.save
        if not save or is_url(save):
            return
        if step := complete_misplaced_commit(save):
            self._round.log(f"committed the checkpoint of step {step} in {save}, as perdure 0.9.0 had failed to")
        for checkpoint in remove_stale_files(Path(save)):
            name = self._framework.name
            self._round.log(
                f"{name} has saved {checkpoint} over a checkpoint of perdure, whose stale files are removed"
            )

    def _controllers_choice(self) -> ResumeCandidate | None:
        """Return the checkpoint that the controller has chosen, if perdure can restore it in this round."""
        round = self._round
        resume = round.resume
        if resume is None:
            return None
        if resume.durable and not resume.is_untracked:
            is_overtaken = from_rank_zero(partial(self._is_overtaken, resume.step))
            if is_overtaken:
                return None
        origin = from_rank_zero(partial(read_resumed_origin, round))
        if origin is not None and _is_beside_megatrons(resume, origin):
            if from_rank_zero(partial(self._declines, resume, origin)):
                self._require_first_weights(origin)
                return None
            return ResumeCandidate(resume.step, origin)
        if origin is not None and origin.layout:
            fits = origin.layout == layout_of(self._config)
        else:
            fits = resume.world_size == round.world_size
        if fits:
            return ResumeCandidate(resume.step, origin)
        if not resume.durable and round.rank == 0:
            round.log(f"the local checkpoint of step {resume.step} has another layout, and is not used", "warning")
        return None

    def _declines(self, resume: Resume, saved: Origin) -> bool:
        """On rank 0, return whether the round must not use a checkpoint outside Megatron's tracker, and log why."""
        why = self._objection_to(resume, saved)
        if why is None:
            return False
        save = self._config.checkpoint.save
        is_superseded = bool(save) and tracked_step(Path(save)) >= resume.step
        text = f"the standby checkpoint of step {resume.step} is not used, because {why}"
        outcome = f"{self._framework.name} starts from its own checkpoint, if it has one"
        self._round.log(f"{text}; {outcome}", "info" if is_superseded else "warning")
        return True

    def _require_first_weights(self, declined: Origin) -> None:
        """Raise ScriptRefused if a fine-tuning would begin again without the weights of its first load.

        A batch script may have dropped those options because `save` exists, although it has only a standby checkpoint.
        """
        checkpoint = self._config.checkpoint
        first_source = declined.options.get("load") or declined.options.get("pretrained_checkpoint")
        if not first_source or self._current.options or checkpoint.pretrained_checkpoint:
            return
        if from_rank_zero(partial(has_trackers, Path(str(checkpoint.save)))):
            return
        raise refuse_resume(
            f"{checkpoint.save} has only a standby checkpoint that this job cannot use, so no weights would be loaded; "
            f"load {first_source} as the first job did, or delete {checkpoint.save} to train from random weights"
        )

    def _objection_to(self, resume: Resume, saved: Origin) -> str | None:
        round = self._round
        checkpoint = self._config.checkpoint
        if resume.world_size != round.world_size:
            return f"it was saved with a world size of {resume.world_size} instead of {round.world_size}"
        if saved.is_packed and saved.layout != packed_layout(self._config):
            return "it was saved with other parallel sizes, another format or another version of Megatron"
        if is_evaluation(self._config) or has_foreign_manager(checkpoint) or not checkpoint.save:
            return "this job does not continue its training"
        if saved.call != self._current.call:
            return "another call of pretrain() has saved it"
        if resume.step == round.settings.ckpt_step:
            return None
        return why_outdated(saved, self._current, Path(checkpoint.save))

    def _is_overtaken(self, step: int) -> bool:
        """On rank 0, whether Megatron's writer has replaced or deleted perdure's checkpoint behind the controller."""
        root = self._round.settings.save
        if root is None:
            return True
        if is_perdures(Path(root, committed_name(step))):
            return False
        tracked = Path(root, committed_name(max(tracked_step(Path(root)), 0)))
        return tracked.exists() and not is_perdures(tracked)

    def tracks_rejected(self) -> bool:
        """Whether the tracker files name a checkpoint of this job that the controller has ruled out.

        That happens if the only one is a rescue that turns out to be bad. Megatron's first load must not find it.
        Raises ScriptRefused if they name a checkpoint that is gone, or no longer name the training's initial weights.
        """
        tracked, step = from_rank_zero(self._examine_tracked)
        if tracked is _Tracked.GONE:
            load = self._config.checkpoint.load
            fix = f"restore it, or delete {TRAIN_STATE_TRACKER} and {TRACKER} there to start over"
            raise refuse_resume(f"the newest checkpoint in {load} is of step {step}, and is missing: {fix}")
        is_rejected = tracked is _Tracked.REJECTED
        if name := from_rank_zero(partial(self._untracked_weights, is_rejected=is_rejected)):
            load = self._config.checkpoint.load
            fix = f"write {name} into {TRACKER} there and delete any {TRAIN_STATE_TRACKER}, or move those weights away"
            raise refuse_resume(f"no tracker file in {load} names its initial weights, so none would be loaded: {fix}")
        return is_rejected

    def _untracked_weights(self, *, is_rejected: bool) -> str | None:
        """On rank 0, return the `initial_weights` in `save` whose tracker files perdure has replaced or removed."""
        load = self._config.checkpoint.load
        if not load or not is_same_directory(load, self._round.settings.save):
            return None
        if has_trackers(Path(load)) and not is_rejected:
            return None
        return initial_weights(Path(load))

    def _examine_tracked(self) -> tuple[_Tracked, int]:
        """On rank 0, return what has become of the checkpoint that the tracker files name, and its step."""
        round = self._round
        load = self._config.checkpoint.load
        if not load or round.resume is not None or self._durable or not is_same_directory(load, round.settings.save):
            return _Tracked.LEFT_TO_MEGATRON, -1
        step = tracked_step(Path(load))
        if step <= 0:
            return _Tracked.LEFT_TO_MEGATRON, step
        found = inspect_committed(Path(load, committed_name(step)))
        # perdure removes the tracker files before it deletes the only checkpoint, which it may be doing now.
        if tracked_step(Path(load)) <= 0:
            return _Tracked.REJECTED, step
        if found is None:
            return _Tracked.GONE, step
        context = context_of(round)
        if (
            found.save is not None
            and found.save.attempt_id == context.attempt_id
            and found.function == context.function
        ):
            return _Tracked.REJECTED, step
        return _Tracked.LEFT_TO_MEGATRON, step


def _is_beside_megatrons(resume: Resume, saved: Origin) -> bool:
    """Whether a checkpoint holds only as long as Megatron's tracker files do. Megatron's own local ones always hold."""
    if saved.is_packed:
        return True
    return not saved.layout and resume.is_untracked and not resume.local and bool(saved.tracker)
