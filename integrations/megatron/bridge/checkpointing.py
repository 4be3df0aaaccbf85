"""Routes Megatron Bridge's loads and saves to the round's checkpoints (`checkpoints/round_setup.py`)."""

import inspect
import os
from collections.abc import Callable, Mapping
from functools import partial
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from ....checkpoint_io.format.names import committed_name
from ....protocol.host.paths import is_same_directory
from ....protocol.patching.internals import Internals
from ....protocol.patching.patches import Patches, argument, ignored
from ....worker_runtime import Round
from ....worker_runtime.training.boundary.files import is_url
from ....worker_runtime.training.runtime_notes import timed_restore
from ..checkpoints.collectives import from_rank_zero
from ..checkpoints.directory import RUN_CONFIG, save_roots
from ..checkpoints.fp8_state import check_before_first_step, note_fp8_state
from ..checkpoints.framework import Framework
from ..checkpoints.origin import (
    FULL_LOAD,
    Origin,
    ResumeCandidate,
    first_load_options,
    omitted_state,
    origin_of,
)
from ..checkpoints.perdure_writer.earlier_bridge import version_obstacle
from ..checkpoints.perdure_writer.saved_state import WrittenState
from ..checkpoints.perdure_writer.version_checks import (
    CHECKPOINTING,
    bridge_release,
    is_tested_version,
    unknown_interface,
    unknown_option,
)
from ..checkpoints.perdure_writer.writer import PerdureWriter
from ..checkpoints.resume.loading import WITHOUT_FILES
from ..checkpoints.round_setup import CallCheckpoints, RoundCheckpoints, choice_of
from ..checkpoints.standbys.eligibility import StandbySupport, has_external_loader, standby_support
from ..checkpoints.writer_choice import CONSENT, WriterChoice, objection_to_default, with_precision
from ..energon import LOAD_LOADER, keep_loader_states, repair_bridges_loaders
from ..options.kept import KEPT_OPTIONS
from ..protocols import BridgeGlobals, Config, SaveQueue, TrainContext
from ..tested_versions import BRIDGES
from .fp8_scales import keeps_fp8_scales
from .router_buffers import RouterBuffers
from .state import STATE_SEAMS, BridgeState

TRAIN = "megatron.bridge.training.train"
SETUP = "megatron.bridge.training.setup"
IMPORTERS = ("megatron", "__main__")
LOGGERS = ("wandb_utils", "mlflow_utils", "comet_utils")
CHECKPOINT_INTERNALS = Internals(
    "perdure.megatron with checkpoint.save",
    "Megatron Bridge",
    {
        CHECKPOINTING: (
            "init_checkpointing_context(checkpoint_config)",
            "load_checkpoint(state, model, opt_param_scheduler, checkpointing_context)",
            "save_checkpoint(state, model, optimizer, non_persistent_ckpt)",
            "schedule_async_save(global_state, async_request)",
            "cleanup_old_non_persistent_checkpoint(save_dir, leave_ckpt_num)",
            "get_checkpoint_train_state_filename(checkpoints_path, prefix)",
            "get_checkpoint_tracker_filename",
            *LOGGERS,
        ),
        SETUP: (LOAD_LOADER,),
    },
    f"Use a version that perdure is tested with ({BRIDGES})",
)
WRITER_INTERNALS = Internals(
    "perdure's writer",
    "Megatron Bridge",
    {
        CHECKPOINTING: ("DefaultCheckpointManager", *STATE_SEAMS),
        SETUP: ("create_checkpoint_manager",),
    },
    f"Use a version that this writer is tested with ({BRIDGES})",
)


def checkpoints_of(config: Config, callbacks: Any) -> CallCheckpoints:
    """Return the checkpoints of a call of `pretrain()` with this configuration and `CallbackManager`."""
    choice = choice_of(config)

    def find_objection() -> str | None:
        if choice is WriterChoice.DEFAULT and (why := _objection_to_default(config, callbacks)):
            return why
        if missing := WRITER_INTERNALS.missing():
            return WRITER_INTERNALS.describe(missing[:1])
        return version_obstacle(config)

    support = _standby_support(config, callbacks)
    return CallCheckpoints(config.checkpoint, choice, find_objection, support, has_peft=config.peft is not None)


def _standby_support(config: Config, callbacks: Any) -> StandbySupport:
    callback = _save_callback(callbacks)
    return standby_support(config, callback=callback, restores_loader=_restores_loader(config))


def _restores_loader(config: Any) -> bool:
    """Whether Bridge writes the state of an external loader, and reads it from the same directory."""
    if not has_external_loader(config):
        return False
    default = os.path.join(config.checkpoint.save or "", "energon")  # the launcher may still set `save`
    given = (getattr(config.dataset, name, None) for name in ("dataloader_save", "dataloader_load"))
    written, read = (default if path is None else path for path in given)
    return is_same_directory(written, read)


def _save_callback(callbacks: Any) -> str | None:
    if callbacks is not None and callbacks.has_callbacks("on_checkpoint_save"):
        return "on_checkpoint_save"
    return None


def _objection_to_default(config: Config, callbacks: Any) -> str | None:
    new_option = None
    if not is_tested_version():
        new_option = unknown_option(bridge_release(), config.checkpoint)
    return unknown_interface() or objection_to_default(
        with_precision(config, "megatron.bridge.training.mixed_precision"),
        config.checkpoint,
        new_option=new_option,
        callback=_save_callback(callbacks),
        consent=CONSENT,
    )


class Bridge(Framework):
    """One round of Bridge, with the round's own `GlobalState` and `CallbackManager`."""

    name = "Bridge"
    full_load = FULL_LOAD | {"load_main_params_from_ckpt": False}
    saves_after_training = False
    loader_remedy = (
        "make the loader skip the samples that context.state.train_state.consumed_train_samples counts in a callback's "
        "on_data_init_start"
    )

    def __init__(self, state: BridgeGlobals, callbacks: Any) -> None:
        self.config = state.cfg
        self._state = state
        self._callbacks = callbacks
        self._bridge: Any = import_module(CHECKPOINTING)
        self._router_buffers = RouterBuffers()

    @property
    def step(self) -> int:
        return self._state.train_state.step

    @property
    def last_step(self) -> int | None:
        return self.config.train.train_iters

    @property
    def evaluates(self) -> bool:
        return self._state.train_state.do_valid

    @property
    def consumed_validation_samples(self) -> int:
        counters: Any = self._state.train_state
        return counters.consumed_valid_samples

    @property
    def restores_loader(self) -> bool:
        config: Any = self.config
        if not _restores_loader(config):
            return False
        return bool(config.checkpoint.save or getattr(config.dataset, "dataloader_save", None))

    def signal_exit(self, patches: Patches) -> None:
        self.config.train.exit_signal_handler = True

    def origin(self, round: Round, *, repeat: int, call: int) -> Origin:
        origin = origin_of(self.config, repeat, f"{round.attempt_id:x}/{call}", round.settings.rollback_id)
        origin.has_router_buffers = self.config.peft is not None
        return KEPT_OPTIONS.with_first_digests(origin)

    def checkpoints_at_urls(self, current: Origin) -> list[ResumeCandidate]:
        bridge = self._bridge
        found: list[ResumeCandidate] = []
        for root in filter(is_url, save_roots(self.config.checkpoint)):
            tracker = bridge.get_checkpoint_train_state_filename(root, prefix="latest")
            if from_rank_zero(partial(bridge.file_exists, tracker)):
                step = bridge.read_train_state(tracker).step
                run_config = bridge.read_run_config(f"{bridge.get_checkpoint_name(root, step)}/{RUN_CONFIG}")
                found.append(ResumeCandidate(step, _origin_from(run_config, current), root))
        return found

    def written_state(self, round: Round, origin: Origin, model: list[Any]) -> WrittenState:
        common = {"checkpoint_version": origin.checkpoint_version}
        return WrittenState(round, model, common, self._bridge.TrainState().state_dict())

    def state(self, context: TrainContext, origin: Origin, rank: int) -> BridgeState:
        return BridgeState(context, origin, rank)

    @property
    def checkpointing(self) -> Any:
        return self._bridge

    def save_silently(self, loop: Mapping[str, Any], patches: Patches) -> None:
        bridge = self._bridge
        patches.replace(bridge, "print_rank_0", ignored)
        patches.replace(bridge.fault_tolerance, "on_checkpointing_start", ignored)
        names = ("state", "model", "optimizer", "opt_param_scheduler", "pg_collection", "module_name")
        inspect.unwrap(bridge.save_checkpoint)(
            **{name: loop[name] for name in names if name in loop},
            num_floating_point_operations_so_far=int(loop["num_floating_point_operations_so_far"]),
            checkpointing_context=dict(WITHOUT_FILES),
            non_persistent_ckpt=True,
        )

    def leave_save(self) -> None:
        self._bridge.fault_tolerance.on_checkpointing_end(global_state=self._state, is_async_finalization=False)

    @property
    def save_queue(self) -> SaveQueue | None:
        return getattr(self._state, "async_calls_queue", None)

    def drop_save_queue(self) -> None:
        vars(self._state)["_async_calls_queue"] = None

    def start_workers(self) -> None:
        if self.config.checkpoint.async_save and self._state.async_calls_queue is None:
            self._state.initialize_async_checkpoint_worker()

    def notify_callbacks(self, context: TrainContext, step: int) -> None:
        self._fire_saved(self._callbacks, self._state, context.model, context.optimizer)

    def _fire_saved(self, callbacks: Any, state: BridgeGlobals, model: Any, optimizer: Any) -> None:
        if callbacks is not None:
            fields = {"state": state, "model": self._bridge.unwrap_model(model), "optimizer": optimizer}
            callbacks.fire(
                "on_checkpoint_save", self._bridge.CallbackContext(user_state=callbacks.user_state, **fields)
            )

    def notify_loggers(self, round: Round, step: int) -> None:
        bridge = self._bridge
        state = self._state
        root = str(self.config.checkpoint.save)
        if round.rank == 0 and self.config.logger.log_progress and self.config.checkpoint.async_save:
            bridge.append_to_progress_log(root, f"Saved async checkpoint\tIteration: {step}", barrier=False)
        path = Path(root, committed_name(step))
        if round.rank == round.world_size - 1 and path.exists():
            bridge.wandb_utils.on_save_checkpoint_success(str(path), root, step, wandb_writer=state.wandb_logger)
            if self.config.logger.mlflow_log_artifacts:
                bridge.mlflow_utils.on_save_checkpoint_success(str(path), root, step, mlflow_logger=state.mlflow_logger)
            bridge.comet_utils.on_save_checkpoint_success(str(path), root, step, comet_logger=state.comet_logger)

    # ---- Bridge's functions ---------------------------------------------------------------------------------------

    def keep_router_buffers(self, patches: Patches) -> None:
        """Make Bridge load complete adapters until `patches` ends, even in a round that saves nothing."""
        if self.config.peft is not None:
            self._router_buffers.connect(patches, self.config)

    def connect(self, checkpoints: RoundCheckpoints, patches: Patches) -> None:
        """Route Bridge's functions to `checkpoints` until `patches` ends. Raises UnsupportedVersion."""
        CHECKPOINT_INTERNALS.require()

        def init_checkpointing_context(*args: object, **kwargs: object) -> dict[str, Any]:
            return checkpoints.load.begin()

        def on_train_start(context: TrainContext) -> None:
            if self.config.peft is not None:
                checkpoints.load.origin.has_fp8_scales = keeps_fp8_scales(self.config.model)
            checkpoints.finish_load()
            checkpoints.begin_training(context)

        def checkpoint_exists(original: Callable[..., bool], path: str, *args: Any, **kwargs: Any) -> bool:
            load = checkpoints.load
            return (load.is_pending and path == load.source) or original(path, *args, **kwargs)

        if self.config.peft is not None:  # Bridge then ignores local checkpoints, unless `load` has a checkpoint too
            setup = import_module(SETUP)
            patches.after(setup, "setup_optimizer", checkpoints.load.name_source)
            patches.wrap(setup, "checkpoint_exists", checkpoint_exists)
        if self.restores_loader:
            repair_bridges_loaders(patches, import_module(SETUP))
            keep_loader_states(patches, import_module(SETUP), checkpoints.load)
        bridge = self._bridge
        patches.wrap(bridge, "init_checkpointing_context", init_checkpointing_context, also_in=IMPORTERS)
        patches.wrap(bridge, "load_checkpoint", partial(self._load, checkpoints), also_in=IMPORTERS)
        patches.wrap(bridge, "save_checkpoint", partial(self._save, checkpoints), also_in=IMPORTERS)
        cleanup = checkpoints.saves.hooks.cleanup_old_non_persistent_checkpoint
        patches.wrap(bridge, "cleanup_old_non_persistent_checkpoint", cleanup, also_in=IMPORTERS)
        checkpoints.connect(bridge, patches)
        for name in LOGGERS:
            patches.wrap(getattr(bridge, name), "on_save_checkpoint_success", checkpoints.saves.hooks.after_commit)
        self._callbacks.register("on_train_start", on_train_start)
        if checkpoints.writer is not None:
            self._connect_writer(checkpoints.writer, checkpoints, patches)
        check_before_first_step(import_module(TRAIN), patches, self.config)

    def _connect_writer(self, writer: PerdureWriter, checkpoints: RoundCheckpoints, patches: Patches) -> None:
        def create_checkpoint_manager(original: Callable[..., Any], *args: Any, **kwargs: Any) -> _WriterManager:
            default = original(*args, **kwargs)
            writer.after_initialization()
            return _WriterManager(default, writer, partial(self._is_for_resume, checkpoints))

        # Setting `custom_manager_class` instead would falsify the configuration, which Bridge logs and saves first.
        patches.wrap(import_module(SETUP), "create_checkpoint_manager", create_checkpoint_manager)

    def _is_for_resume(self, checkpoints: RoundCheckpoints, state: BridgeGlobals) -> bool:
        """Whether a save of this `GlobalState` is one to resume from, rather than a callback's export."""
        return state is self._state and checkpoints.saves.is_own_directory(state.cfg.checkpoint.save)

    def _load(self, checkpoints: RoundCheckpoints, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        load = checkpoints.load
        if argument(original, "state", args, kwargs) is not self._state:
            return original(*args, **kwargs)
        if not load.is_pending:
            return load.run_unsteered(partial(original, *args, **kwargs))
        model = argument(original, "model", args, kwargs)
        scheduler = argument(original, "opt_param_scheduler", args, kwargs)
        assert load.chosen is not None
        with timed_restore(), self._router_buffers.resuming_from(load.chosen):
            result = load.run(partial(original, *args, **kwargs), model, scheduler)
        context: dict[str, Any] = argument(original, "checkpointing_context", args, kwargs) or {}
        if loader_states := context.get("dataloader_state_dir"):  # those of all kinds of checkpoints are in `save`
            save = str(self.config.checkpoint.save)
            context["dataloader_state_dir"] = os.path.join(save, os.path.basename(loader_states))
        load.check_step()
        return result

    def _save(self, checkpoints: RoundCheckpoints, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        call = inspect.signature(original).bind(*args, **kwargs)
        given = call.arguments
        state = given["state"]
        config = state.cfg.checkpoint
        is_persistent = not given.get("non_persistent_ckpt")
        if config.async_save and state.async_calls_queue is None:  # perdure's writer does not start it
            state.initialize_async_checkpoint_worker()
        note_fp8_state(state.train_state.step, given["model"], self.config.model)
        if not is_persistent and config.non_persistent_ckpt_type == "local":
            checkpoints.saves.save_locally(partial(original, *args, **kwargs), config, given["optimizer"])
            return
        callbacks = given.pop("callback_manager", None)
        checkpoints.saves.save_durably(
            partial(original, *call.args, **call.kwargs),
            config,
            state.train_state.step,
            is_persistent=is_persistent,
            is_for_resume=self._is_for_resume(checkpoints, state),
            after_commit=partial(self._fire_saved, callbacks, state, given["model"], given["optimizer"]),
        )


def _origin_from(run_config: Mapping[str, Any], current: Origin) -> Origin:
    """Derive the origin of a checkpoint at a URL, where perdure stores none, from its run_config.yaml."""
    saved: Any = SimpleNamespace(**run_config["checkpoint"])
    options = first_load_options(saved, current.options.get("stage", 0), current.options.get("rollback_id"))
    if "layout" in current.options:
        options["layout"] = current.options["layout"]
    return Origin(options, lacks=omitted_state(saved))


class _WriterManager:
    """Implements Bridge's `CheckpointManager` with perdure's writer. Bridge's default manager does all the rest."""

    def __init__(self, default: Any, writer: PerdureWriter, is_for_resume: Callable[[Any], bool]) -> None:
        self._default = default
        self._writer = writer
        self._is_for_resume = is_for_resume

    def __getattr__(self, name: str) -> object:
        return getattr(self._default, name)

    def save(self, ctx: Any, *args: Any, **kwargs: Any) -> None:
        if self._writer.is_active and self._is_for_resume(ctx.state):
            self._writer.save(is_persistent=not ctx.non_persistent_ckpt)
        else:
            self._default.save(ctx, *args, **kwargs)

    def finalize_async_saves(self, state: object, blocking: bool = False, *args: Any, **kwargs: Any) -> None:
        self._default.finalize_async_saves(state, blocking, *args, **kwargs)
        self._writer.finalize(blocking=blocking)
