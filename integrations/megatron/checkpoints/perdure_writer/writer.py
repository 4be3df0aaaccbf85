"""Saves the checkpoints of Bridge or Megatron-LM with perdure's writer, and marks the framework's updates.

An update lasts from the optimizer's step to the step boundary, where Megatron decides whether to save. Megatron
still does the loads (`resume/loading.py`), and the saves that perdure's writer does not cover.

Megatron knows nothing of standby checkpoints, nor of the local ones of an automatic interval. Its own save would gather
the weights, wait at barriers, log and run callbacks. These checkpoints follow its decision, so that they never take the
step or the staging buffer of one that it saves.
"""

import threading
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from math import inf
from pathlib import Path
from typing import Any, cast

from .....checkpoint_io.format.names import committed_name, saving_name
from .....checkpoint_io.saving.handle import Saving
from .....checkpoint_io.storage.commits.tracker import read_tracker
from .....protocol.checkpoints import Tier, is_milestone
from .....protocol.optional.switches import PRECAUTIONS
from .....worker_runtime import Round
from .....worker_runtime.training.boundary.updates import LongWork, has_group_of_all_ranks
from .....worker_runtime.training.checkpointer import checkpointer_of
from .....worker_runtime.training.runtime_notes import cycle_of, risk_of
from ...commands import declare_limits
from ...protocols import TrainContext
from ...settings import has_automatic_local_interval, retain_interval_of, warn_once
from ..collectives import first_of_any_rank, from_rank_zero, lowest, on_any_rank
from ..directory import (
    beyond_most_recent,
    delete_unless_kept,
    is_perdures,
    megatrons_steps_after,
    set_aside,
    steps_in,
    tracked_step,
    whole_root,
    without_plain,
)
from ..divergence import store_divergence, without_last_good
from ..framework import Framework
from ..megatron_writer.save_files import delete_whole
from ..megatron_writer.save_lines import SaveLines
from ..megatron_writer.save_record import SaveRecord
from ..native_format import unloadable_steps
from ..origin import Origin, ResumeCandidate
from ..standbys.saving import MegatronStandbys
from ..state_layout import layout_of
from ..writer_choice import uncovered_field
from .saved_state import MegatronState, RescuedState

POLL_S = 0.02


class _CommitState(IntEnum):
    """What a rank knows of a checkpoint. The lowest value of all ranks counts."""

    FAILED = 0
    PENDING = 1
    DONE = 2


@dataclass(slots=True)
class _AwaitedCommit:
    """A durable checkpoint whose callbacks have yet to run.

    saving: None if this rank has skipped it.
    deadline: the monotonic time by which it must be committed, counted from when rank 0's shard is written.
    is_repeated: the first attempt at this checkpoint has failed.
    """

    step: int
    saving: Saving | None
    deadline: float = inf
    is_repeated: bool = False


def describe_delegation(framework: Framework, why: str | None) -> str:
    """why: None if the controller knows the reason."""
    cause = f"{framework.name} writes the checkpoints itself"
    if why is not None:
        cause += f": {why}"
    return cause


class PerdureWriter:
    """The writer of one round. Create it before Megatron's initialization, and call `after_initialization` then."""

    def __init__(
        self,
        round: Round,
        framework: Framework,
        origin: Origin,
        saves: SaveRecord,
        standbys: MegatronStandbys,
        *,
        is_default: bool,
    ) -> None:
        self.lines = SaveLines(round, framework.config)
        self._is_default = is_default
        self._round = round
        self._framework = framework
        self._origin = origin
        self._saves = saves
        self._standbys = standbys
        self._config = framework.config.checkpoint
        self._root = Path(str(self._config.save))
        self._is_async = self._config.async_save
        self._config.async_save = False  # Megatron would start its workers
        self._context: Any = None
        self._source: MegatronState | None = None
        """None as long as Megatron saves."""
        self._cycle = cycle_of(round)
        self._awaited = deque[_AwaitedCommit]()
        self._is_checked = False
        self._previous_step: int | None = None
        """The step that `save_retain_interval` alone deletes if Megatron has written it."""
        self._precaution_step: int | None = None
        """The latest step that was saved before an evaluation. That checkpoint also serves as a local one."""
        self._precaution: Saving | None = None
        """Its handle, unless this rank has skipped it."""

    @property
    def is_active(self) -> bool:
        """Whether this writer saves the training's checkpoints. Otherwise Megatron does."""
        return self._source is not None

    def after_initialization(self) -> None:
        self._config.async_save = self._is_async

    def on_train_start(self, context: TrainContext, chosen: ResumeCandidate | None) -> None:
        source = self._state_or_obstacle(context)
        if isinstance(source, str):
            self._delegate(source)
            return
        self._source = source
        self._context = context
        if retain_interval_of(self._round, self._config) and (self._config.most_recent_k or 0) <= 0:
            self._previous_step = from_rank_zero(self._find_previous)
        self._mark_updates(context.optimizer, source)
        risk_of(self._round).rule_out_replicas(f"each rank of {self._framework.name} can save only its own state")
        if self._config.verify_integrity:
            text = "perdure verifies every byte that it loads, but plain Megatron cannot verify perdure's checkpoints"
            warn_once(self._round, f"verify_integrity: {text}; before it loads one, run `perdure checkpoints verify`")
        if self._round.rank == 0:
            resume = self._round.resume
            local = {} if resume is None else {resume.step: chosen.origin if chosen and not chosen.root else None}
            steps = unloadable_steps(self._root, self._origin, layout_of(self._framework.config), local)
            declare_limits(self._round, self._config, {}, saves_itself=False, unloadable=steps)

    def _find_previous(self) -> int | None:
        """Return the step that the round continues, unless that is a multiple, or the training has gone back to it."""
        step = self._framework.step
        is_newest = steps_in(self._root)[:1] == [step]
        return step if is_newest and not is_milestone(step, retain_interval_of(self._round, self._config)) else None

    def _delegate(self, why: str) -> None:
        self._source = None
        self._cycle.abandon_update()
        self._standbys.take_over(describe_delegation(self._framework, why))
        declare_limits(self._round, self._config, {}, saves_itself=True)
        self._framework.start_workers()

    def _state_or_obstacle(self, context: TrainContext) -> MegatronState | str:
        """Return the state to save, or why Megatron has to save it. This is a collective call."""
        if uncovered := uncovered_field(self._framework.config):
            return uncovered
        if unsaved := self._framework.unsaved_state:
            return f"perdure's writer would lack {unsaved}"
        source = None
        own_obstacle = None
        try:
            source = self._framework.state(context, self._origin, self._round.rank)
        except Exception as error:
            own_obstacle = f"perdure's writer cannot save this model: {error!r}"
        # Each of these three collectives gives all ranks the same result, so they all return at the same place.
        obstacle = first_of_any_rank(own_obstacle)
        if obstacle is not None:
            return obstacle
        assert source is not None
        obstacle = source.find_obstacle()
        if obstacle is not None:
            return obstacle
        obstacle = from_rank_zero(self._make_room)
        if obstacle is not None:
            return obstacle
        return source

    def repeat_lost_save(self) -> None:
        """Save the resumed step if it was due, but has reached only the local tier. It may be the last step."""
        if self._source is not None and self._does_megatron_save(self._framework.step):
            self._save(self._source, is_persistent=True)

    def _make_room(self) -> str | None:
        """Move Megatron's unused checkpoints of later steps aside, or return why they must stay."""
        root = self._root
        step = self._framework.step
        name = self._framework.name
        later = megatrons_steps_after(root, step)
        tracked = tracked_step(root)
        if kept := [each for each in later if each <= tracked]:  # the next round's first load may need them
            return f"this round starts at step {step}, and only {name} can replace its checkpoint of step {kept[0]}"
        for each in later:
            moved = set_aside(root, each, retain_interval_of(self._round, self._config))
            self._round.log(f"moved {name}'s unused checkpoint of step {each} to {moved}")
        return None

    def _mark_updates(self, optimizer: Any, source: MegatronState) -> None:
        update = optimizer.step_with_ready_grads

        def marked_update(*args: object, **kwargs: object) -> bool:
            if self._source is not None:
                step = self._framework.step + 1
                self._begin_update(step, source, self._work_after(step))
            return update(*args, **kwargs)

        optimizer.step_with_ready_grads = marked_update

    def _begin_update(self, step: int, source: MegatronState, next_work: LongWork = LongWork.NONE) -> None:
        if has_group_of_all_ranks(self._round):
            self._cycle.begin_update(step, RescuedState(source, self._context.optimizer), next_work)

    @PRECAUTIONS.local(default=LongWork.NONE)
    def _work_after(self, step: int) -> LongWork:
        """Megatron's own saves follow the step boundary, so only its evaluations count."""
        validation = self._framework.config.validation
        if not self._framework.evaluates or not validation.eval_interval:
            return LongWork.NONE
        first_step = getattr(validation, "start_eval_at_iter", None) or 0
        if (step + 1) % validation.eval_interval or step + 1 < first_step:
            return LongWork.NONE
        return LongWork.EVALUATION

    def protect_step(self, *, is_last: bool) -> None:
        """Save an automatic local checkpoint or stage a standby checkpoint, if one is due."""
        source = self._source
        # Until the check, the optimizer has no state, and the checkpoints may yet be left to Megatron.
        if source is None or not self._is_checked:
            return
        checkpointer = checkpointer_of(self._round)
        step = self._framework.step
        is_saved = is_last or step in (self._saves.saved_step, self._precaution_step)
        if has_automatic_local_interval(self._round) and not self._round.must_save(step):
            is_due = checkpointer.is_scheduled(step)  # this call also times the steps
            if is_due and not is_saved:
                checkpointer.save(step, self._assemble(source))
        checkpointer.stand_by(step, source.for_save, is_saved=is_last)

    def end_update(self) -> None:
        """End the update, and save what cannot wait for Megatron's decision. `StepCycle.end_step` follows.

        A stop's checkpoint cannot wait, because a planned restart is called off if it fails. The check of the state
        precedes the round's first ping, so that it has the timeout of the set-up.
        """
        source = self._source
        step = self._framework.step
        if source is None:
            return
        self._cycle.end_update(step)
        if not self._is_checked:
            obstacle = self._check(source)
            if obstacle is not None:
                self._begin_update(step + 1, source)  # an abandoned update rules out a rescue
                self._delegate(obstacle)
                return
        if self._round.must_save(step):
            self._save(source, is_persistent=True)
        elif self._cycle.needs_precaution(step) and not self._does_megatron_save(step):
            self._precaution = checkpointer_of(self._round).save_precaution(step, self._assemble(source))
            self._precaution_step = step

    def _does_megatron_save(self, step: int) -> bool:
        every = self._config.save_interval
        return bool(every) and step % every == 0

    def _assemble(self, source: MegatronState) -> Mapping[str, Any]:
        with self._round.section("checkpointing"):
            return source.for_save()

    def _check(self, source: MegatronState) -> str | None:
        """Once the optimizer has its state, return why any rank cannot save. This is a collective call."""
        self._is_checked = on_any_rank(source.has_optimizer_state())
        why = None
        try:
            source.check_extra_state()
            if self._is_checked:
                checkpointer_of(self._round).check_temporary(source.assemble(source.parts()))
        except Exception as error:
            why = f"perdure's writer cannot save this state: {error!r}"
        return first_of_any_rank(why)

    def save(self, *, is_persistent: bool) -> None:
        """Save the current step, in place of Megatron's `save_checkpoint`. The writer must be active."""
        assert self._source is not None
        self._save(self._source, is_persistent=is_persistent)

    def _save(self, source: MegatronState, *, is_persistent: bool) -> None:
        round = self._round
        step = self._framework.step
        if step == self._saves.saved_step:
            return
        if is_persistent:
            self.lines.on_begin(step)
        every = round.settings.save_interval
        is_due = isinstance(every, int) and step % every == 0
        saving = None
        if is_persistent or step != self._precaution_step:
            saving = round.checkpointer.save(step, self._assemble(source), last=is_persistent and not is_due)
        if saving is None and step == self._precaution_step:  # Megatron exits here, and the step is not written twice
            saving = self._precaution
        with round.section("checkpointing"):
            if not is_persistent:
                self._framework.notify_callbacks(self._context, step)
                return
            self._saves.saved_step = step
            self._awaited.append(_AwaitedCommit(step, saving))
            if not self._is_async:
                self.finalize(blocking=True)
            elif saving is not None:
                self.lines.on_scheduled(step)

    # ---- after the commit -----------------------------------------------------------------------------------------

    def finalize(self, *, blocking: bool) -> None:
        """Run the callbacks of committed checkpoints, at the same step on all ranks. The controller logs failures.

        Megatron finalizes its saves before each step, and with `blocking` at the end.
        """
        while self._awaited:
            commit = self._awaited[0]
            outcome = self._agree(commit)
            if outcome is _CommitState.PENDING and not blocking:
                return
            while outcome is _CommitState.PENDING:  # a write that advances has no total limit
                with self._round.pause(max=2 * self._round.settings.save_timeout):
                    time.sleep(POLL_S)
                    outcome = self._agree(commit)
            self._awaited.popleft()
            if outcome is _CommitState.DONE:
                self.lines.on_commit(commit.step)
                self._delete_megatrons(commit.step)
                self._framework.notify_loggers(self._round, commit.step)
                self._framework.notify_callbacks(self._context, commit.step)
            elif commit.step == self._framework.last_step and not commit.is_repeated:
                self._repeat_failed_save(commit.step)

    def _repeat_failed_save(self, step: int) -> None:
        """Try once more, because the code after `pretrain()` would take an older checkpoint for the result."""
        assert self._source is not None
        saving = self._round.checkpointer.save(step, self._assemble(self._source), last=True)
        self._awaited.append(_AwaitedCommit(step, saving, is_repeated=True))

    def _delete_megatrons(self, step: int) -> None:
        """Apply the retention to the checkpoints that Megatron has written. The controller deletes only perdure's."""
        config = self._config
        if self._round.rank == 0:
            delete_whole(Path(whole_root(config)))  # an earlier job with `save_optim=False` may have left it
        if not self._is_default:
            return
        kept = config.most_recent_k or 0
        retain_interval = retain_interval_of(self._round, config)
        previous: list[Path] = []
        if self._previous_step is not None and self._previous_step < step:
            previous.append(self._root / committed_name(self._previous_step))

        def find_old() -> list[Path]:
            old = previous
            if kept > 0:
                every = config.save_interval or step
                old = beyond_most_recent(self._root, step, kept, every, retain_interval=retain_interval)
            if self._framework.spares_plain_checkpoints:
                old = without_plain(old)
            return [path for path in old if path.exists() and not is_perdures(path)]

        protection = store_divergence(config.save, step, keeps_one=kept == 1 or bool(previous))
        protection.delete_later(step, find_old)
        if self._round.rank != 0:
            return
        if old := without_last_good(find_old(), protection.spared):
            threading.Thread(target=delete_unless_kept, args=(old,)).start()

    def _agree(self, commit: _AwaitedCommit) -> _CommitState:
        return _CommitState(lowest(int(self._own_view(commit))))

    def _own_view(self, commit: _AwaitedCommit) -> _CommitState:
        saving = commit.saving
        root = self._root
        if saving is None and commit.is_repeated:  # the job may have copied the first attempt from the local tier
            with suppress(OSError):
                if self._round.rank or (read_tracker(root) or 0) >= commit.step:
                    return _CommitState.DONE
        if saving is None:
            return _CommitState.FAILED
        if not saving.done:  # the writer gives up after `save_timeout`
            return _CommitState.PENDING
        if Tier.DURABLE in saving.failures:
            return _CommitState.FAILED
        if self._round.rank:
            return _CommitState.DONE
        commit.deadline = min(commit.deadline, time.monotonic() + self._round.settings.save_timeout)
        with suppress(OSError):
            if not (root / saving_name(cast(Any, saving.save))).exists() and (read_tracker(root) or 0) >= commit.step:
                return _CommitState.DONE
        return _CommitState.PENDING if time.monotonic() < commit.deadline else _CommitState.FAILED
