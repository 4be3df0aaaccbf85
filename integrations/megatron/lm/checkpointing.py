"""Routes Megatron-LM's loads and saves to the round's checkpoints (`checkpoints/round_setup.py`).

Every version gets the choice of a checkpoint, the fallback from a damaged one and the safe commit. perdure's writer
needs the configuration container, the `TrainState` and the callbacks of version 0.21.

The unified Megatron-LM loads and finalizes through a public `CheckpointManager`, which `_RoundManager` wraps. Saves are
followed in `save_checkpoint` in all versions, because scripts and their own managers call that function too.
"""

import hashlib
import inspect
from collections.abc import Callable, Mapping
from functools import partial
from importlib import import_module
from typing import Any

from ....protocol.host.paths import is_same_directory
from ....protocol.patching.internals import Internals
from ....protocol.patching.patches import Patches, argument, ignored, imported_value
from ....worker_runtime import Round
from ....worker_runtime.training.boundary.files import is_url
from ....worker_runtime.training.runtime_notes import timed_restore
from ....worker_runtime.training.script_group import unmodified_rounds
from ..checkpoints.collectives import from_rank_zero, refuse_resume
from ..checkpoints.data_options import data_options
from ..checkpoints.fp8_state import check_before_first_step, note_fp8_state
from ..checkpoints.framework import Framework
from ..checkpoints.megatron_writer.save_workers import tracking_workers
from ..checkpoints.origin import (
    FULL_LOAD,
    Origin,
    ResumeCandidate,
    current_element,
    current_split,
    first_load_options,
    omitted_state,
    origin_of,
)
from ..checkpoints.origin import recipe_digest as digest_of_blocks
from ..checkpoints.perdure_writer.earlier_bridge import LM_MANAGERS, is_unified
from ..checkpoints.perdure_writer.saved_state import WrittenState
from ..checkpoints.perdure_writer.version_checks import unknown_option
from ..checkpoints.resume.loading import LOCAL_MANAGER, WITHOUT_FILES
from ..checkpoints.round_setup import CallCheckpoints, RoundCheckpoints, choice_of
from ..checkpoints.standbys.eligibility import StandbySupport, has_external_loader, standby_support
from ..checkpoints.writer_choice import CONSENT, WriterChoice, objection_to_default, with_precision
from ..commands import SAVE_NOW
from ..energon import LOAD_LOADER, keep_loader_states
from ..options.kept import KEPT_OPTIONS
from ..protocols import Config, SaveQueue, TrainContext
from ..settings import warn_of_failing_resumes, warn_once
from ..tested_versions import CORES, NEWEST
from .options import NEGATED, TRAINING, global_variable
from .state import (
    ARGUMENTS,
    CHECKPOINTING,
    GLU,
    STATE_SEAMS,
    MegatronLMState,
    adapter_arguments,
    lm_release,
    read_true_counts,
    saved_configuration,
)
from .steps import consumed_validation_samples, correct_train_state, finished_steps, last_step

LOOP = f"{TRAINING}.training"
ASYNC_SAVES = f"{TRAINING}.async_utils"
LOCAL_MANAGERS = "nvidia_resiliency_ext.checkpointing.local.ckpt_managers.local_manager"
IMPORTERS = ("megatron", "__main__")
CHECKPOINT_INTERNALS = Internals(
    "perdure.megatron with --save",
    "Megatron-LM",
    {
        LOOP: (
            "setup_model_and_optimizer(checkpointing_context)",
            "save_checkpoint(iteration, optimizer, non_persistent_ckpt)",
        ),
        CHECKPOINTING: (
            "load_checkpoint(ddp_model, optimizer, opt_param_scheduler)",
            "get_checkpoint_tracker_filename",
            "schedule_async_save",
            "cleanup_old_non_persistent_checkpoint(save_dir, leave_ckpt_num)",
        ),
    },
    f"Use a version that perdure is tested with ({CORES})",
)
WRITER_INTERNALS = Internals(
    "perdure's writer",
    "Megatron-LM",
    {
        LOOP: ("pretrain(callbacks)", "save_checkpoint(on_saved)"),
        CHECKPOINTING: STATE_SEAMS,
        GLU: ("_interleave_sizes",),
        ASYNC_SAVES: ("maybe_finalize_async_save(blocking)",),
        f"{TRAINING}.state": ("TrainState",),
    },
    f"Use a version that this writer is tested with ({NEWEST.core})",
)
OPTIONAL_INTERNALS = ("_GLOBAL_TRAIN_STATE",)
MORE_FULL_LOAD = {"override_ckpt_iteration": None, "moe_use_upcycling": False, "load_main_params_from_ckpt": False}
"""Like `FULL_LOAD`, for options that only some versions have."""
RECIPE = (
    *("seed", "data_path", "train_data_path", "data_args_path", "split", "seq_length", "global_batch_size"),
    *("optimizer", "lr", "min_lr", "lr_decay_style", "lr_warmup_iters", "lr_warmup_fraction", "weight_decay"),
    *("adam_beta1", "adam_beta2", "clip_grad", "num_layers", "hidden_size", "hidden_dropout", "attention_dropout"),
)
"""The arguments that distinguish experiments. Others, such as log directories, may change with every job."""
SAVE_GROUPS = {"tp_group": "tp", "pp_group": "pp", "dp_group": "dp", "dp_cp_group": "dp_cp_gtp_remat"}
"""The model's process groups that determine a local checkpoint, by the parameter of `save_checkpoint`."""
UNCOVERED_ARGUMENTS = ("pg_collection", "next_train_iterator", "run_train_loop_without_updates")
"""The arguments of `pretrain()` for a loop with state or groups of its own, as in reinforcement learning."""


def checkpoints_of(config: Config, container: Any, given: Mapping[str, Any], callbacks: Any) -> CallCheckpoints:
    """Return the checkpoints of a call of `pretrain()`.

    config: see `Framework.config`.
    container: Megatron-LM's own configuration.
    given: the arguments of the call, by name.
    callbacks: the script's `CallbackManager`, if this version has that class.
    """

    callback = None
    if callbacks is not None and callbacks.has_callbacks("on_checkpoint_saved"):
        callback = "on_checkpoint_saved"

    choice = choice_of(config)

    def find_objection() -> str | None:
        if missing := WRITER_INTERNALS.missing():
            return WRITER_INTERNALS.describe(missing[:1])
        if setup := _uncovered_setup(container, given):
            return f"perdure's writer is not tested with {setup}"
        if name := _wrapped_save():
            return f"perdure's writer would save without the script's own {name}"
        if choice is not WriterChoice.DEFAULT:
            return None
        return objection_to_default(
            with_precision(config, f"{TRAINING}.config.mixed_precision"),
            container.checkpoint,
            new_option=unknown_option(lm_release(), container.checkpoint),
            callback=callback,
            consent=CONSENT if is_unified() else "",
        )

    if setup := _uncovered_setup(container, given):
        support = StandbySupport(f"they do not support {setup}")
    else:
        support = standby_support(
            config, callback=callback or _wrapped_save(), restores_loader=_restores_loader(config)
        )
    return CallCheckpoints(config.checkpoint, choice, find_objection, support, has_peft=config.peft is not None)


def _restores_loader(config: Any) -> bool:
    """Whether Megatron-LM writes the state of an external loader, and reads it from the same directory."""
    if not hasattr(import_module(LOOP), LOAD_LOADER) or not has_external_loader(config):
        return False
    written = config.dataset.dataloader_save
    return bool(written) and is_same_directory(written, config.dataset.dataloader_load or written)


def _owner_of_save() -> Any:
    """Return the module in which the loop looks `save_checkpoint` up."""
    return import_module(CHECKPOINTING if is_unified() else LOOP)


def _uncovered_setup(container: Any, given: Mapping[str, Any]) -> str | None:
    """Name what gives the training a state that only Megatron-LM's durable checkpoints are known to have."""
    for name in UNCOVERED_ARGUMENTS:
        if given.get(name):
            return f"pretrain({name}=...)"
    for name in ("distillation", "offline_distillation"):
        if getattr(container, name, None) is not None:
            return name
    return None


def _wrapped_save() -> str:
    """Name a function of the loop that the script has replaced, which is how many scripts save state of their own."""

    def home(function: object) -> str:
        return getattr(function, "__globals__", {}).get("__name__", "")

    for owner, name in ((_owner_of_save(), "save_checkpoint"), (import_module(LOOP), SAVE_NOW)):
        # Megatron-LM decorates its own function with a context manager.
        function = inspect.unwrap(getattr(owner, name), stop=lambda each: home(each) != "contextlib")
        if not home(function).startswith("megatron."):
            return name
    return ""


def recipe_digest(config: Config, *, is_recipe: bool) -> str:
    """Return `Origin.recipe`."""
    if is_recipe:
        return digest_of_blocks(config)
    recipe = repr([getattr(config.checkpoint, name, None) for name in RECIPE])
    return hashlib.sha256(recipe.encode()).hexdigest()[:16]


def is_frozen(config: Config) -> bool:
    """Whether Megatron-LM saves no weights, but only a record of its progress, from which it resumes by itself."""
    return getattr(config.train, "freeze_all_layers", False)


class MegatronLM(Framework):
    """One round of Megatron-LM. `callbacks` is the round's `CallbackManager`, if this version has that class."""

    name = "Megatron-LM"
    full_load = FULL_LOAD | MORE_FULL_LOAD
    saves_after_training = True
    loader_remedy = (
        "make the dataset provider skip get_train_state().consumed_train_samples, or get_args().consumed_train_samples "
        "before Megatron-LM 0.21"
    )

    def __init__(self, round: Round, config: Config, callbacks: Any, *, is_recipe: bool = False) -> None:
        self.config = config
        self.cache_option = "data.dataset.path_to_cache" if is_recipe else "--data-cache-path"
        self.is_recipe = is_recipe
        self._round = round
        self._callbacks = callbacks
        checkpoint = config.checkpoint
        if is_url(checkpoint.save) and checkpoint.non_persistent_ckpt_type == "local":
            save = self.option("save", checkpoint.save)
            warn_once(round, f"no local checkpoints are written, because {save} is no directory")
            checkpoint.non_persistent_ckpt_type = None
            checkpoint.non_persistent_save_interval = None

    @property
    def step(self) -> int:
        return finished_steps()

    @property
    def last_step(self) -> int | None:
        return last_step(self.config.train)

    @property
    def evaluates(self) -> bool:
        return bool(global_variable("_GLOBAL_TRAIN_STATE").do_valid)

    @property
    def consumed_validation_samples(self) -> int:
        return consumed_validation_samples()

    @property
    def restores_loader(self) -> bool:
        return _restores_loader(self.config)

    def option(self, name: str, value: object = None) -> str:
        if self.is_recipe:
            return super().option(name, value)
        flag = name.replace("_", "-")
        if name in NEGATED and value is False:
            return f"--no-{flag}"
        if value is None:
            return f"--{flag}"
        return f"--{flag} {value}"

    def signal_exit(self, patches: Patches) -> None:
        self.config.train.exit_signal_handler = True
        handler = import_module(f"{TRAINING}.dist_signal_handler").DistributedSignalHandler()
        patches.replace(import_module(f"{TRAINING}.global_vars"), "_GLOBAL_SIGNAL_HANDLER", handler)

    def origin(self, round: Round, *, repeat: int, call: int) -> Origin:
        checkpoint = self.config.checkpoint
        attempt = f"{round.attempt_id:x}/{call}"
        if self.is_recipe:
            origin = origin_of(self.config, repeat, attempt, round.settings.rollback_id)
        else:
            origin = Origin(
                first_load_options(checkpoint, repeat, round.settings.rollback_id),
                attempt=attempt,
                recipe=recipe_digest(self.config, is_recipe=False),
                last_step=self.last_step,
                element=current_element(),
                split=current_split(self.config.model, self.config.train),
                data=data_options(self.config),
            )
        for name, full in MORE_FULL_LOAD.items():
            if getattr(checkpoint, name, full) != full:
                origin.options[name] = getattr(checkpoint, name)
        return KEPT_OPTIONS.with_first_digests(origin)

    def checkpoints_at_urls(self, current: Origin) -> list[ResumeCandidate]:
        """Megatron-LM resumes from a URL by itself, which is right only without options for the first load."""
        save = self.config.checkpoint.save
        if is_url(save) and current.options:
            given = ", ".join(f"{name} = {value}" for name, value in current.options.items())
            why = f"a restart would apply {given} again: start a job with only {self.option('load', save)}"
            if self._round.index > unmodified_rounds():
                raise refuse_resume(why)
            warn_of_failing_resumes(self._round, f"the first fault ends the job, because {why}")
        return []

    def written_state(self, round: Round, origin: Origin, model: list[Any]) -> WrittenState:
        common = from_rank_zero(partial(saved_configuration, round))
        if common[ARGUMENTS] is None and not is_unified():  # the unified version has its own layout
            assert round.resume is not None
            raise refuse_resume(
                f"perdure has saved step {round.resume.step} for Bridge: to continue with Megatron-LM, start a job "
                f"with --load {self.config.checkpoint.save} and another --save"
            )
        common["checkpoint_version"] = origin.checkpoint_version
        return WrittenState(round, model, common, import_module(f"{TRAINING}.state").TrainState().state_dict())

    def state(self, context: TrainContext, origin: Origin, rank: int) -> MegatronLMState:
        return MegatronLMState(context, self.config, origin, rank)

    @property
    def checkpointing(self) -> Any:
        return import_module(CHECKPOINTING)

    def save_silently(self, loop: Mapping[str, Any], patches: Patches) -> None:
        megatron = self.checkpointing
        patches.replace(megatron, "print_rank_0", ignored)
        patches.replace(megatron, "on_save_checkpoint_start", ignored)
        patches.replace(megatron.ft_integration, "on_checkpointing_start", ignored)
        model = megatron.unwrap_model(loop["model"])[0]
        groups = getattr(model, "pg_collection", None)
        optional = {parameter: getattr(groups, name, None) for parameter, name in SAVE_GROUPS.items()}
        optional["rng_state_key_prefix"] = getattr(model, "rng_state_key_prefix", "")
        save = inspect.unwrap(megatron.save_checkpoint)
        parameters = inspect.signature(save).parameters
        names = ("iteration", "model", "optimizer", "opt_param_scheduler", "num_floating_point_operations_so_far")
        save(
            **{name: loop[name] for name in names},
            **{name: value for name, value in optional.items() if name in parameters},
            **adapter_arguments(loop["model"], self.config),
            checkpointing_context=dict(WITHOUT_FILES),
            non_persistent_ckpt=True,
        )

    def leave_save(self) -> None:
        import_module(CHECKPOINTING).ft_integration.on_checkpointing_end(is_async_finalization=False)

    @property
    def save_queue(self) -> SaveQueue | None:
        return imported_value(ASYNC_SAVES, "_async_calls_queue")

    def drop_save_queue(self) -> None:
        saves: Any = import_module(ASYNC_SAVES)
        saves._async_calls_queue = None

    def start_workers(self) -> None:
        saves: Any = import_module(ASYNC_SAVES)
        checkpoint = self.config.checkpoint
        if checkpoint.async_save and checkpoint.use_persistent_ckpt_worker and saves._async_calls_queue is None:
            saves.init_persistent_async_worker(self._round.rank, "forkserver")

    def notify_callbacks(self, context: Any, step: int) -> None:
        context.durable_iteration = step
        self._callbacks.trigger("on_checkpoint_saved")

    def notify_loggers(self, round: Round, step: int) -> None:
        checkpoint = self.config.checkpoint
        if round.rank == 0 and self.config.logger.log_progress and checkpoint.async_save:
            text = f"Saved async checkpoint\tIteration: {step}"
            import_module(CHECKPOINTING).append_to_progress_log(checkpoint.save, text, barrier=False)

    # ---- Megatron-LM's functions ----------------------------------------------------------------------------------

    def connect(self, checkpoints: RoundCheckpoints, patches: Patches) -> None:
        """Route Megatron-LM's functions to `checkpoints` until `patches` ends. Raises UnsupportedVersion."""
        CHECKPOINT_INTERNALS.require()
        loop = import_module(LOOP)
        checkpointing = import_module(CHECKPOINTING)
        checkpoint = self.config.checkpoint

        def cleanup(original: Any, save_dir: str, leave_ckpt_num: int = 1, *args: Any, **kwargs: Any) -> None:
            """Megatron-LM counts the checkpoints to keep before it writes another one."""
            if not is_url(save_dir):
                leave_ckpt_num += 1
            checkpoints.saves.hooks.cleanup_old_non_persistent_checkpoint(
                original, save_dir, leave_ckpt_num, *args, **kwargs
            )

        def finalize(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            original(*args, **kwargs)
            if checkpoints.writer is not None:
                checkpoints.writer.finalize(blocking=bool(argument(original, "blocking", args, kwargs)))

        patches.wrap(loop, "setup_model_and_optimizer", partial(self._set_up, checkpoints))
        if not is_unified():
            patches.wrap(checkpointing, "load_checkpoint", partial(self._load, checkpoints), also_in=IMPORTERS)
            if getattr(loop, "load_checkpoint", None) not in (
                None,
                checkpointing.load_checkpoint,
            ):  # a script's wrapper
                patches.wrap(loop, "load_checkpoint", partial(self._load, checkpoints))
        patches.wrap(_owner_of_save(), "save_checkpoint", partial(self._save, checkpoints), also_in=IMPORTERS)
        patches.wrap(checkpointing, "cleanup_old_non_persistent_checkpoint", cleanup)
        checkpoints.connect(checkpointing, patches)
        if hasattr(checkpointing, "wandb_utils"):  # up to version 0.20
            patches.wrap(
                checkpointing.wandb_utils, "on_save_checkpoint_success", checkpoints.saves.hooks.report_after_commit
            )
        if self._callbacks is not None:
            self._callbacks.register("on_train_start", checkpoints.begin_training)
            self._callbacks.register("on_train_end", partial(self._save_resumed_last_step, checkpoints))
        if checkpoint.non_persistent_ckpt_type == "local":
            checkpoint.replication = False  # perdure replicates
            checkpoint.replication_jump = None
            patches.replace(import_module(LOCAL_MANAGERS), "LocalCheckpointManager", ignored)
        if checkpoints.writer is not None and not is_unified():
            patches.wrap(import_module(ASYNC_SAVES), "maybe_finalize_async_save", finalize, also_in=IMPORTERS)
        if self.restores_loader:
            keep_loader_states(patches, loop, checkpoints.load)
        check_before_first_step(loop, patches, self.config)

    def _set_up(self, checkpoints: RoundCheckpoints, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        load = checkpoints.load
        if checkpoints.writer is not None:
            checkpoints.writer.after_initialization()
        context: dict[str, Any] = argument(original, "checkpointing_context", args, kwargs)
        context.pop(LOCAL_MANAGER, None)
        context.update(load.begin())
        if self.config.peft is None:  # adapters first need their base weights, and are always followed by a load
            load.name_source()  # Megatron-LM loads only if `load` is set
        if is_unified():
            self._wrap_manager(checkpoints)
        result = original(*args, **kwargs)
        checkpoints.finish_load()
        return result

    def _wrap_manager(self, checkpoints: RoundCheckpoints) -> None:
        managers = import_module(LM_MANAGERS)
        manager: object = managers.get_checkpoint_manager()
        if type(manager) is not managers.DefaultCheckpointManager:  # a callback may have installed it
            self.unsaved_state = f"what {type(manager).__name__} saves"
        managers.set_checkpoint_manager(_RoundManager(manager, checkpoints))

    def _load(self, checkpoints: RoundCheckpoints, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        # While Megatron-LM builds the model, it may load a teacher or the base weights of adapters.
        has_other_source = "load_dir" in kwargs or kwargs.get("load_arg", "load") != "load"
        if has_other_source:
            return original(*args, **kwargs)
        has_optimizer = argument(original, "optimizer", args, kwargs) is not None
        is_resume = has_optimizer or kwargs.get("checkpointing_context") is not None
        if checkpoints.load.is_pending and not is_resume:
            return original(*args, **kwargs)
        model = argument(original, "ddp_model", args, kwargs)
        scheduler = argument(original, "opt_param_scheduler", args, kwargs)
        return _run_load(checkpoints, partial(original, *args, **kwargs), model, scheduler)

    def _save_resumed_last_step(self, checkpoints: RoundCheckpoints, context: Any) -> None:
        """Save the last step if the round has resumed from a non-persistent checkpoint of it.

        From version 0.21 on, Megatron-LM omits its final save if it has trained no step.
        """
        chosen = checkpoints.load.chosen
        checkpoint = self.config.checkpoint
        if chosen is None or checkpoints.load.finished_step() < 0 or not hasattr(context, "train_state"):
            return
        if not checkpoint.save or context.optimizer is None or chosen.step == checkpoints.saves.record.saved_step:
            return
        if chosen.origin is not None and set(chosen.origin.lacks) - set(omitted_state(checkpoint)):
            return  # the checkpoint would claim a state that was not loaded
        save = getattr(import_module(LOOP), SAVE_NOW)
        save(
            *(chosen.step, context.model, context.optimizer, context.scheduler),
            context.train_state.num_floating_point_operations_so_far,
            context.checkpointing_context,
            callback_manager=self._callbacks,
        )

    def _save(self, checkpoints: RoundCheckpoints, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        given = inspect.signature(original).bind(*args, **kwargs).arguments
        checkpoint = self.config.checkpoint
        saves = checkpoints.saves
        writer = checkpoints.writer
        is_persistent = not given.get("non_persistent_ckpt")
        # Conversions, upcycling and a script's exports save elsewhere, or only a part of the state.
        is_for_resume = saves.is_own_directory(checkpoint.save) and given["optimizer"] is not None
        is_for_resume &= not any(given.get(name) for name in ("save", "ckpt_format", "release"))
        is_for_resume &= (given.get("adapter_key_filter") is None) == (self.config.peft is None)
        if is_for_resume and writer is not None and writer.is_active and given["iteration"] == self.step:
            writer.save(is_persistent=is_persistent)
            return
        self.start_workers()
        if is_for_resume:
            correct_train_state(given["iteration"])
            note_fp8_state(given["iteration"], given["model"], self.config.model)
        if not is_for_resume:
            tracking_workers(original, *args, **kwargs)
        elif not is_persistent and checkpoint.non_persistent_ckpt_type == "local":
            saves.save_locally(partial(original, *args, **kwargs), checkpoint, given["optimizer"])
        else:
            after_commit = kwargs.pop("on_saved", None) or ignored
            count = getattr(checkpoint, "most_recent_k", None) or 0
            if is_persistent and count > 0:  # Megatron-LM ignores it
                saves.hooks.keep_most_recent(str(checkpoint.save), count)
            saves.save_durably(
                partial(original, *args, **kwargs),
                checkpoint,
                given["iteration"],
                is_persistent=is_persistent,
                is_for_resume=True,
                after_commit=after_commit,
            )


def _run_load(checkpoints: RoundCheckpoints, load: Callable[[], Any], model: list[Any], scheduler: Any) -> Any:
    """Call `load`, which loads the training's state, and return its result."""
    if not checkpoints.load.is_pending:
        return checkpoints.load.run_unsteered(load)
    with timed_restore(), Patches() as patches:
        if hasattr(import_module(CHECKPOINTING), "read_train_state"):
            patches.wrap(import_module(CHECKPOINTING), "read_train_state", read_true_counts)
        return checkpoints.load.run(load, model, scheduler)


class _RoundManager:
    """Implements the unified Megatron-LM's `CheckpointManager` around the default one, or the script's own."""

    def __init__(self, inner: Any, checkpoints: RoundCheckpoints) -> None:
        self._inner = inner
        self._checkpoints = checkpoints

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)

    def load(self, ctx: Any) -> tuple[int, int]:
        return _run_load(self._checkpoints, partial(self._inner.load, ctx), ctx.model, ctx.opt_param_scheduler)

    def finalize_async_saves(self, blocking: bool = False, **kwargs: object) -> None:
        self._inner.finalize_async_saves(blocking=blocking, **kwargs)
        if self._checkpoints.writer is not None:
            self._checkpoints.writer.finalize(blocking=blocking)
