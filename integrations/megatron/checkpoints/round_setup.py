"""Connects the checkpoints of Bridge or Megatron-LM to the job. See docs/megatron.md#checkpoints.

Each round has objects from each directory here:

    resume/             `CheckpointLoad` decides what Megatron loads
    perdure_writer/     `PerdureWriter` usually saves in Megatron's place
    megatron_writer/    `MegatronSaves` commits what Megatron writes itself, and `WholeCheckpoint` adds what it omits
    standbys/           `MegatronStandbys` then keeps standby checkpoints

By default perdure's writer gets Megatron's directory as an optional `save`, so that it ends no job which Megatron's own
writer could serve. Without that writer, the standby checkpoints get the directory in the same way.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

from ....protocol.control.script_requests import (
    CONTINUES_PREVIOUS,
    LOADS_PREVIOUS,
    OPTIONAL_SAVE,
    STANDBY_ON_REQUEST,
    STANDBY_SAVE,
)
from ....protocol.host.paths import absolute_path, is_same_directory
from ....protocol.patching.patches import Patches
from ....worker_runtime import Round
from ....worker_runtime.training.boundary.files import is_url
from ....worker_runtime.training.finished_training import refuse_other_options
from ....worker_runtime.training.runtime_notes import (
    cycle_of,
    orders_of,
    report_last_step,
    report_training_phase,
    risk_of,
)
from ....worker_runtime.training.script_group import unmodified_rounds
from ..commands import OWN_ROLLBACK, declare_limits
from ..protocols import CheckpointOptions, Config, TrainContext
from ..settings import has_automatic_local_interval, warn_of_failing_resumes, warn_once
from .fp8_pickles import ALLOW_PICKLES, is_refused_by_user
from .fp8_state import has_unloadable_experts
from .framework import Framework
from .job_save import jobs_path
from .megatron_writer.guarded_saves import MegatronSaves
from .megatron_writer.whole_checkpoint import WholeCheckpoint, can_keep_whole
from .origin import is_evaluation, omitted_state
from .perdure_writer.writer import PerdureWriter, describe_delegation
from .resume.check_notes import note_load
from .resume.loading import CheckpointLoad, warn_if_abandoned
from .resume.rollback_base import objection_to_base
from .standbys.eligibility import StandbySupport, starts_elsewhere
from .standbys.saving import MegatronStandbys
from .writer_choice import MANAGER, WriterChoice, blocking_features, has_delayed_scaling, has_foreign_manager


@dataclass
class RoundCheckpoints:
    """The checkpoints of one round. An adapter routes its framework's loads and saves to these objects.

    Attributes:
        writer: None if Megatron writes the checkpoints of the whole round.
    """

    _round: Round
    _framework: Framework
    load: CheckpointLoad
    saves: MegatronSaves
    writer: PerdureWriter | None
    standbys: MegatronStandbys
    whole: WholeCheckpoint
    is_loaded: bool = False

    def connect(self, checkpointing: object, patches: Patches) -> None:
        """Guard the saves of Megatron's module `checkpointing`. When `patches` ends, so does the round's work."""
        self.saves.connect(checkpointing, patches)
        patches.enter_context(self.standbys.patches)
        if self.writer is not None:
            patches.callback(cycle_of(self._round).abandon_update)

    def finish_load(self) -> None:
        """Call this once Megatron has set up the model and the optimizer."""
        self.load.finish()
        self.is_loaded = True
        if not self.load.is_step_chosen_by_user:
            refuse_other_options(self._round, self.load.finished_step())
        warn_of_unloadable_state(self._round, self._framework.config.model)  # Bridge has now applied `mixed_precision`
        risk_of(self._round).note_blocking_features(blocking_features(self._framework.config.model))
        chosen = self.load.chosen
        self.saves.note_load(chosen)
        self.whole.note_load(chosen)
        if self._round.rank == 0:
            report_training_phase(has_ended=True, step=self.load.finished_step(), may_be_training=True)
            if last_step := self._framework.last_step:
                report_last_step(last_step)
        note_load(self._round, self._framework.step, self.load.own_checkpoint, self._framework.config)
        if chosen is None:
            return
        if chosen.root:
            is_in_save = self.saves.is_own_directory(chosen.root)
        else:
            resume = self._round.resume
            is_in_save = resume is not None and resume.durable and not resume.is_untracked
        if not is_in_save:  # a local checkpoint of the last step must not replace the final checkpoint
            is_in_save = self.load.is_final_step_in_save()
        if is_in_save or self.load.resumes_later_call:  # a save would displace the later call's checkpoints
            self.saves.record.saved_step = chosen.step

    def begin_training(self, context: TrainContext) -> None:
        """Call this just before the training loop. `context` is that of the callback `on_train_start`."""
        self._round.resumed_after(self._framework.step)
        if self.writer is None:
            return
        self.writer.lines.on_resume()
        self.writer.on_train_start(context, self.load.chosen)
        if self.load.chosen is not None:
            self.writer.repeat_lost_save()


def choice_of(config: Config) -> WriterChoice:
    manager = getattr(config.checkpoint, "custom_manager_class", None)
    if manager == MANAGER:
        return WriterChoice.ASKED_FOR
    if manager is None and not is_evaluation(config):
        return WriterChoice.DEFAULT
    return WriterChoice.OTHER


class CallCheckpoints:
    """The checkpoints of one call of `pretrain()`.

    Args:
        checkpoint: The checkpoint options as the script has built them.
        choice: The writer that the script asks for.
        find_objection: Returns why perdure's writer cannot be used, as far as that is known before the first round.
        support: Whether the call can keep standby checkpoints without that writer.
        has_peft: The call trains adapters, whose base weights are in no local checkpoint.
    """

    _saves: ClassVar[list[object]] = []
    """The `save` of each call so far."""
    _local_directories: ClassVar[list[object]] = []
    """The directory for local checkpoints of each call so far, or None."""
    _job_save: ClassVar[str | None] = None
    """The directory that the first call has given to `CheckpointManager`. A running job cannot change it."""

    def __init__(
        self,
        checkpoint: CheckpointOptions,
        choice: WriterChoice,
        find_objection: Callable[[], str | None],
        support: StandbySupport,
        *,
        has_peft: bool = False,
    ) -> None:
        self._checkpoint = checkpoint
        self._choice = choice
        self._save = checkpoint.save
        self._load = checkpoint.load
        self._most_recent_k = getattr(checkpoint, "most_recent_k", None)
        self._retain_interval = getattr(checkpoint, "save_retain_interval", None)
        self._earlier = [jobs_path(save) for save in self._saves]
        CallCheckpoints._job_save = jobs_path(self._job_save)
        self._saves.append(self._save)
        self._local = None
        if checkpoint.non_persistent_ckpt_type == "local":
            self._local = checkpoint.non_persistent_local_ckpt_dir
        self._use_of_previous = None if has_peft else self._find_use_of_previous()
        self._local_directories.append(self._local)
        self._support = support
        if self._earlier:
            self._support = StandbySupport("they serve only the script's first call of pretrain()")
        if choice is WriterChoice.OTHER:
            self._objection = None
        elif self._earlier:
            self._objection = "perdure's writer serves only the script's first call of pretrain()"
        else:
            self._objection = find_objection()
        if choice is WriterChoice.ASKED_FOR and self._save and not is_url(self._save) and not self._objection:
            CallCheckpoints._job_save = absolute_path(self._save)

    def _find_use_of_previous(self) -> str | None:
        """Return the mark for how Megatron would use the previous call's local checkpoints, or None if not at all."""
        checkpoint = self._checkpoint
        if not self._earlier or not is_same_directory(self._local, self._local_directories[-1]):
            return None
        # Megatron would even resume an unrelated experiment that has used the same local directory.
        source = self._load or self._save
        if not is_same_directory(source, self._earlier[-1]) or checkpoint.ckpt_step is not None:
            return None
        if checkpoint.pretrained_checkpoint and not self._load:
            return None
        if checkpoint.finetune or not checkpoint.load_optim or not checkpoint.load_rng:
            return LOADS_PREVIOUS
        return CONTINUES_PREVIOUS

    def settings(self) -> dict[str, Any]:
        """Return this call's additions to the argument of `perdure.configure`."""
        checkpoint = self._checkpoint
        settings = dict[str, Any]()
        local_interval = checkpoint.non_persistent_ckpt_type == "local" and checkpoint.non_persistent_save_interval
        if self._save and local_interval:  # the controller cannot fall back to what Megatron has written
            settings["on_partial_checkpoint"] = "start_over"
        if self._use_of_previous is not None:
            settings[self._use_of_previous] = True
        if self._local != self._local_directories[0]:  # a running job cannot change that directory
            settings["non_persistent_local_ckpt_dir"] = self._local_directories[0]
        if self._job_save is not None:
            settings["save"] = self._job_save.replace("$", "$$")
        is_offered = self._choice is WriterChoice.DEFAULT and not self._objection
        needs_save_for_standbys = not is_offered and self._job_save is None and self._support.obstacle is None
        if needs_save_for_standbys:
            settings |= {STANDBY_SAVE: True, STANDBY_ON_REQUEST: self._support.needs_request}
        if is_offered or needs_save_for_standbys:
            settings[OPTIONAL_SAVE] = True
            if self._save and not is_url(self._save):
                settings["save"] = absolute_path(self._save).replace("$", "$$")
                if starts_elsewhere(checkpoint):
                    settings["lazy_save"] = True
        if is_offered or (self._choice is WriterChoice.ASKED_FOR and is_same_directory(self._save, self._job_save)):
            if checkpoint.async_save or is_offered:  # the launcher may turn async_save on
                settings["on_busy"] = "wait"  # Megatron never skips a checkpoint
            local_steps = local_interval if isinstance(local_interval, int) else 0
            if (checkpoint.save_interval or 0) > local_steps:
                settings["save_interval"] = checkpoint.save_interval
            if (checkpoint.most_recent_k or 0) > 0:
                settings["most_recent_k"] = checkpoint.most_recent_k
            if retain_interval := getattr(checkpoint, "save_retain_interval", None):
                settings["save_retain_interval"] = retain_interval
        return settings

    def begin_round(self, round: Round, framework: Framework) -> RoundCheckpoints | None:
        """Return the checkpoints of a round, or None if it saves none.

        The framework's configuration must have adopted the job's settings.
        """
        checkpoint = framework.config.checkpoint
        if is_same_directory(round.settings.save, self._job_save):  # that setting is not the launcher's
            checkpoint.save = self._save
            checkpoint.load = self._load
        framework.scripts_most_recent_k = self._most_recent_k
        framework.scripts_retain_interval = self._retain_interval
        has_local = checkpoint.non_persistent_ckpt_type == "local"
        if not checkpoint.save and not has_local:
            declare_limits(round, checkpoint, {}, saves_itself=True)
            warn_if_abandoned(round, checkpoint.load or checkpoint.pretrained_checkpoint, checkpoint)
            return None
        is_restart = round.index > unmodified_rounds() + len(self._earlier)
        repeat = sum(is_same_directory(save, self._save) for save in self._earlier)
        origin = framework.origin(round, repeat=repeat, call=len(self._earlier))
        if self._local and not is_same_directory(self._local, self._local_directories[0]):
            fix = "a job has one local directory, so set it in the first call of pretrain()"
            warn_once(round, f"no local checkpoints go to {self._local}: {fix}")
        continues = self._use_of_previous == CONTINUES_PREVIOUS
        load = CheckpointLoad(round, framework, origin, is_restart=is_restart, continues=continues)
        saves = MegatronSaves(round, framework, origin)
        orders_of(round).verify_frameworks = partial(objection_to_base, round, checkpoint, origin)
        standbys = MegatronStandbys(round, framework, origin, saves.record, self._support)
        writer = None
        cause = self._why_no_writer(round, framework)
        if cause is None:
            is_default = self._choice is WriterChoice.DEFAULT
            writer = PerdureWriter(round, framework, origin, saves.record, standbys, is_default=is_default)
        elif not is_evaluation(framework.config):
            standbys.take_over(cause)
        _declare_limits(round, framework, has_writer=writer is not None, is_restart=is_restart)
        if not can_keep_whole(checkpoint) and (not has_local or has_automatic_local_interval(round)):
            for part in omitted_state(checkpoint):
                option = framework.option(f"save_{part}", value=False)
                why = "perdure cannot add a whole checkpoint to a URL or to those of another manager"
                text = f"a fault after the first save ends the job, because {why}"
                warn_of_failing_resumes(round, f"{option}: {text}; remove that option")
        return RoundCheckpoints(
            round, framework, load, saves, writer, standbys, WholeCheckpoint(round, framework, saves)
        )

    def _why_no_writer(self, round: Round, framework: Framework) -> str | None:
        if self._choice is WriterChoice.OTHER:
            return "custom_manager_class replaces perdure's checkpoint writer"
        save = framework.config.checkpoint.save
        is_default = self._choice is WriterChoice.DEFAULT
        if self._objection:
            why = self._objection
        elif not save or is_url(save):
            why = f"{framework.option('save')} names no directory, but {save}"
        elif round.settings.save is None and is_default:
            why = None  # the controller has declined it
        elif round.settings.save is None:
            why = "the launcher has turned save off"
        elif not is_same_directory(save, round.settings.save):
            why = f"the job began with save = {round.settings.save}"
        else:
            return None
        return describe_delegation(framework, why)


def warn_of_unloadable_state(round: Round, model: Any) -> None:
    """Warn of the setups in which Megatron saves the state of delayed scaling, but cannot load it."""
    if not has_delayed_scaling(model):
        return
    problem = "fp8_recipe = delayed: no resume is possible, so a fault ends the job or starts it over, because"
    if is_refused_by_user():
        fix = f"unset {ALLOW_PICKLES}, or use another recipe"
        warn_of_failing_resumes(round, f"{problem} Transformer Engine refuses to load its state; {fix}")
    if has_unloadable_experts(model):
        fix = "turn off fp8_param_gather, or use another recipe"
        warn_of_failing_resumes(round, f"{problem} Megatron cannot load the state of grouped experts; {fix}")


def _declare_limits(round: Round, framework: Framework, *, has_writer: bool, is_restart: bool) -> None:
    """Declare the limits that are known before Megatron's setup. perdure's writer replaces them when it starts."""
    checkpoint = framework.config.checkpoint
    refusals = dict[str, str]()
    if has_writer:
        refusals["rollback"] = f"{framework.name} has not begun to train: try again, or {OWN_ROLLBACK}"
    if has_foreign_manager(checkpoint):
        why = f"perdure cannot follow what {checkpoint.custom_manager_class} saves and deletes"
        refusals["checkpoint"] = f"{why}: use `perdure stop`, or change save_interval"
        refusals["most_recent_k"] = f"{why}: stop the job, and change the script's options"
        refusals["rollback"] = f"{why}: {OWN_ROLLBACK}"
    if is_evaluation(framework.config):
        refusals["rollback"] = f"the job does not train: {OWN_ROLLBACK}"
    if not (has_writer and is_restart):
        declare_limits(round, checkpoint, refusals, saves_itself=not has_writer)
