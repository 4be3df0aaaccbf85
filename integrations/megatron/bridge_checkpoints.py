"""Connects the checkpoints of Megatron Bridge to the job. See docs/megatron-checkpoints.md.

Each round has a `BridgeLoad` that decides what Bridge loads, a `BridgeSaves` that commits what Bridge writes, and
usually a `PerdureWriter` that saves in Bridge's place. By default it gets Bridge's directory as an optional `save`, so
that it ends no job which Bridge's writer could serve.
"""

import os
from collections.abc import Generator
from contextlib import contextmanager
from importlib import import_module
from typing import Any, ClassVar

from ... import Round
from ...protocol.patching.internals import Internals, parts_of
from ...protocol.patching.patches import Patches
from ..common.files import is_url
from .checkpoint_loads import BridgeLoad
from .checkpoint_option import (
    AS_DEFAULT,
    CHECKPOINTING,
    MANAGER,
    RoundManager,
    has_foreign_manager,
    objection_to_default,
)
from .checkpoint_origin import Origin, is_evaluation, is_same_directory, omitted_state, origin_of
from .checkpoint_saves import BridgeSaves
from .checkpoint_writer import SETUP, WRITER_INTERNALS, PerdureWriter, log_delegation
from .commands import OWN_ROLLBACK, declare_limits
from .settings import warn_once

TRAIN = "megatron.bridge.training.train"
LOAD_SEAMS = (
    "init_checkpointing_context(checkpoint_config)",
    "load_checkpoint(state, model, opt_param_scheduler, checkpointing_context)",
)
SAVE_SEAMS = (
    "save_checkpoint(state, model, optimizer, non_persistent_ckpt)",
    "schedule_async_save(global_state, async_request)",
    "cleanup_old_non_persistent_checkpoint(save_dir, leave_ckpt_num)",
    "get_checkpoint_train_state_filename(checkpoints_path, prefix)",
    "get_checkpoint_tracker_filename",
)
CHECKPOINT_INTERNALS = Internals(
    "perdure.megatron with checkpoint.save",
    "Megatron Bridge",
    {CHECKPOINTING: (*LOAD_SEAMS, *SAVE_SEAMS)},
    "Use a version that perdure is tested with (0.3.1 or 0.8.0)",
)


class BridgeCheckpoints:
    """The checkpoints of one call of `pretrain()`, which is a *stage* of the script."""

    _stages: ClassVar[list[object]] = []
    """The `save` of each stage so far."""
    _job_save: ClassVar[str | None] = None
    """The directory that the first stage has given to `CheckpointManager`. A running job cannot change it."""

    def __init__(self, config: Any, callbacks: Any) -> None:
        checkpoint = self._checkpoint = config.checkpoint
        self._save = checkpoint.save
        self._load = checkpoint.load
        self._earlier = list(self._stages)
        manager = getattr(checkpoint, "custom_manager_class", None)
        self._is_asked_for = manager == MANAGER
        self._is_default = manager is None and not is_evaluation(config)
        self._objection = self._find_objection(config, callbacks) if self._is_asked_for or self._is_default else ""
        self._stages.append(self._save)
        if self._is_asked_for and self._save and not is_url(self._save) and not self._objection:
            BridgeCheckpoints._job_save = os.path.abspath(self._save)

    def _find_objection(self, config: Any, callbacks: Any) -> str:
        """Return why perdure's writer is not used, as far as that is known before the first round."""
        if self._earlier:
            return "perdure's writer serves only the script's first call of pretrain()"
        if self._is_default and (why := objection_to_default(config, callbacks)):
            return why
        missing = WRITER_INTERNALS.missing()
        return WRITER_INTERNALS.describe(missing[:1]) if missing else ""

    def settings(self) -> dict[str, Any]:
        """Return this stage's additions to the argument of `perdure.configure`."""
        checkpoint = self._checkpoint
        settings = dict[str, Any]()
        local_interval = checkpoint.non_persistent_ckpt_type == "local" and checkpoint.non_persistent_save_interval
        if self._save and local_interval:  # the controller cannot fall back to what Bridge has written
            settings["on_partial_checkpoint"] = "start_over"
        if self._job_save is not None:
            settings["save"] = self._job_save.replace("$", "$$")
        if is_offered := self._is_default and not self._objection:
            settings |= AS_DEFAULT
            if self._save and not is_url(self._save):
                settings["save"] = os.path.abspath(self._save).replace("$", "$$")
        if is_offered or (self._is_asked_for and is_same_directory(self._save, self._job_save)):
            if checkpoint.async_save or is_offered:  # the launcher may turn async_save on
                settings["on_busy"] = "wait"  # Bridge never skips a checkpoint
            if (checkpoint.save_interval or 0) > (local_interval or 0):
                settings["save_interval"] = checkpoint.save_interval
            if (checkpoint.most_recent_k or 0) > 0:
                settings["most_recent_k"] = checkpoint.most_recent_k
        return settings

    @contextmanager
    def in_round(self, round: Round, state: Any, callbacks: Any) -> Generator[None]:
        """Manage the checkpoints of a round, whose configuration has adopted the job's settings.

        state, callbacks: the round's own `GlobalState` and `CallbackManager`. Raises UnsupportedVersion.
        """
        checkpoint = self._checkpoint
        if is_same_directory(round.settings.save, self._job_save):  # that setting is not the launcher's
            checkpoint.save = self._save
            checkpoint.load = self._load
        with Patches() as patches:
            if checkpoint.save or checkpoint.non_persistent_ckpt_type == "local":
                CHECKPOINT_INTERNALS.require()
                self._attach(round, state, callbacks, patches)
            else:
                declare_limits(round, checkpoint, {}, saves_itself=True)
            yield

    def _attach(self, round: Round, state: Any, callbacks: Any, patches: Patches) -> None:
        checkpoint = self._checkpoint
        is_restart = round.index > len(self._earlier)
        stage = sum(is_same_directory(each, self._save) for each in self._earlier)
        origin = origin_of(state.cfg, stage, f"{round.attempt_id:x}/{len(self._earlier)}", round.settings.rollback_id)
        load = BridgeLoad(round, state, origin, is_restart=is_restart)
        saves = BridgeSaves(round, state, origin)
        for handler, seams in ((load, LOAD_SEAMS), (saves, SAVE_SEAMS)):
            for name, _ in map(parts_of, seams):
                importers = () if name.startswith("get_") else ("megatron", "__main__")
                patches.wrap(import_module(CHECKPOINTING), name, getattr(handler, name), also_in=importers)
        if hasattr(import_module(CHECKPOINTING), "print_rank_0"):
            patches.wrap(import_module(CHECKPOINTING), "print_rank_0", saves.lines.print_rank_0)
        writer = self._writer(round, state, origin, saves, patches) if self._is_asked_for or self._is_default else None
        self._declare_limits(round, has_writer=writer is not None, is_restart=is_restart)
        for part in omitted_state(checkpoint) if checkpoint.non_persistent_ckpt_type != "local" else ():
            text = "no exact resume is possible, so a fault after the first save ends the job"
            warn_once(round, f"checkpoint.save_{part} = False: {text}; set it to True, or use local checkpoints")

        def on_train_start(context: Any) -> None:
            load.on_train_start(context)
            if (chosen := load.chosen) and (
                chosen.root == str(checkpoint.save) or (not chosen.root and round.resume and round.resume.durable)
            ):
                saves.saved_step = chosen.step
            if writer is not None:
                saves.lines.on_resume()
                writer.on_train_start(context, callbacks, chosen)
                if chosen is not None:
                    writer.repeat_lost_save()

        callbacks.register("on_train_start", on_train_start)

    def _declare_limits(self, round: Round, *, has_writer: bool, is_restart: bool) -> None:
        """Declare the limits that are known before Bridge's setup. perdure's writer replaces them when it starts."""
        checkpoint = self._checkpoint
        refusals = dict[str, str]()
        if has_writer:
            refusals["rollback"] = f"Bridge has not begun to train: try again, or {OWN_ROLLBACK}"
        if has_foreign_manager(checkpoint):
            why = f"perdure cannot follow what {checkpoint.custom_manager_class} saves and deletes"
            refusals["checkpoint"] = f"{why}: use `perdure stop`, or change save_interval"
            refusals["most_recent_k"] = f"{why}: stop the job, and change the script's options"
        if not (has_writer and is_restart):
            declare_limits(round, checkpoint, refusals, saves_itself=not has_writer)

    def _writer(
        self, round: Round, state: Any, origin: Origin, saves: BridgeSaves, patches: Patches
    ) -> PerdureWriter | None:
        save = self._checkpoint.save
        if self._objection:
            why = self._objection
        elif not save or is_url(save):
            why = f"checkpoint.save = {save} is not a directory"
        elif round.settings.save is None and self._is_default:
            return None  # the controller has logged why
        elif round.settings.save is None:
            why = "the launcher has turned save off"
        elif not is_same_directory(save, round.settings.save):
            why = f"the job began with save = {round.settings.save}"
        else:
            writer = PerdureWriter(round, state, origin, saves, is_default=self._is_default)
            if self._is_default:
                patches.wrap(import_module(SETUP), "create_checkpoint_manager", writer.create_checkpoint_manager)
            else:
                patches.enter_context(RoundManager.created_by(writer.around))
            patches.before(import_module(TRAIN), "checkpoint_and_decide_exit", writer.at_step_boundary)
            patches.callback(writer.close)
            return writer
        log_delegation(round, why)
        return None
