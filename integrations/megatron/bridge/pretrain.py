"""Runs the body of Megatron Bridge's `pretrain()` in rounds.

Each round has new processes, unless the configuration enables `inprocess_restart` or the process has run an earlier
`pretrain()`. A reused process gets a new `GlobalState`, and the configuration as the script built it. Bridge's setup
stores the model's callbacks, the tokenizer, timers and sizes that depend on the world size in the configuration, so a
round must not inherit it from the previous one.

Only two functions of the `pretrain` module are replaced permanently. All other patches last for one round, so Bridge's
other entry points run unchanged.
"""

import functools
import logging
import os
from collections.abc import Callable
from importlib import import_module
from inspect import BoundArguments, signature
from typing import Any

from ....protocol.patching.internals import Internals, members
from ....protocol.patching.patches import PERMANENT, Patches, ignored
from ....worker_runtime import Round
from ....worker_runtime.training.job_requests import configure
from ....worker_runtime.training.last_graphs import watch_graphs
from ....worker_runtime.training.runtime_notes import take_speed_reports
from ..after_step import AfterStep
from ..autograd_graphs import RoundGraphs
from ..baselines import ConfigBaseline
from ..blend_cache import watch_blend
from ..checkpoints.data_options import data_options
from ..checkpoints.job_save import JobSave, use_jobs_paths
from ..checkpoints.megatron_writer.save_workers import kill_workers, tracking_workers
from ..checkpoints.origin import current_split, is_evaluation, recipe_digest
from ..checkpoints.resume.external_loader import follow_external_loader
from ..checkpoints.round_setup import RoundCheckpoints
from ..checkpoints.writer_choice import has_foreign_manager
from ..commands import SAVE_NOW
from ..data_order import BUILD_LOADERS, Loaded, check_data_order, first_world_size
from ..end_of_data import watch_end_of_data
from ..features import log_features
from ..lazy_gloo import connect_gloo_lazily
from ..log_files import guard_progress_log
from ..options.built import BuiltOptions
from ..options.kept import KEPT_OPTIONS
from ..options.record import Digests
from ..overrides import complete_overrides
from ..progress import EVAL_HOOKS, SAVE_HOOKS, SIGNAL_HANDLER, LoopProgress, refuse_nesting
from ..protocols import BridgeGlobals, Config
from ..reruns import RERUNS, install_reruns
from ..settings import (
    adopt_job_settings,
    first_start_time,
    in_rounds,
    is_enabled,
    peer_wait,
    script_settings,
    set_options,
    warn_once,
)
from ..skips import skip_steps
from ..tested_versions import BRIDGES
from ..world_sizes import allowed_sizes, group_size
from .checkpointing import CHECKPOINT_INTERNALS, Bridge, checkpoints_of
from .energon import is_at_beginning
from .learning_rates import follow_configured_rates
from .warm_up import warm_up_stages

TRAINING = "megatron.bridge.training"
LOADERS = "megatron.bridge.data.loaders"
ADVICE = f"Use a version that perdure is tested with ({BRIDGES}), or run without perdure.megatron"
BRIDGE = Internals(
    "perdure.megatron",
    "Megatron Bridge",
    {
        f"{TRAINING}.pretrain": (
            "_pretrain(state, callback_manager)",
            "_cleanup_after_pretrain_failure",
            "runtime_config_update",
        ),
        f"{TRAINING}.train": ("checkpoint_and_decide_exit", SAVE_NOW),
        f"{TRAINING}.utils.sig_utils": SIGNAL_HANDLER,
        LOADERS: (BUILD_LOADERS,),
    },
    ADVICE,
)
SAVE_SECTION = Internals(
    "perdure.megatron with checkpoints", "Megatron Bridge", {f"{TRAINING}.fault_tolerance": SAVE_HOOKS}, ADVICE
)
ASYNC_WORKERS = Internals(
    "perdure.megatron with async_save",
    "Megatron Bridge",
    {f"{TRAINING}.state": members("GlobalState", "async_calls_queue initialize_async_checkpoint_worker")},
    ADVICE,
)
REQUIRED = (BRIDGE, SAVE_SECTION, ASYNC_WORKERS, CHECKPOINT_INTERNALS, RERUNS)
"""All that a round may require, depending on the configuration."""
OPTIONAL_INTERNALS = ("_tensorboard_logger",)
BLOCKS = ("ft", "nvrx_straggler", "inprocess_restart", "rerun_state_machine", "train", "checkpoint")
NVLS = "NCCL_NVLS_ENABLE"
LOADER_REMEDY = (
    "make the loader skip the samples that context.state.train_state.consumed_train_samples counts in a callback's "
    "on_data_init_start"
)

_hidden = Patches()
"""The fields of the configuration that are switched off between the start of `pretrain()` and `_pretrain()`."""


def _module(name: str) -> Any:
    return import_module(f"{TRAINING}.{name}")


@functools.cache
def install() -> None:
    """Take over Bridge's `pretrain()`, once. Raises UnsupportedVersion."""
    BRIDGE.require()
    watch_graphs()
    pretrain = _module("pretrain")
    PERMANENT.wrap(pretrain, "_pretrain", functools.partial(_run_resiliently, pretrain.runtime_config_update))
    PERMANENT.wrap(pretrain, "runtime_config_update", _defer_update)


def _defer_update(original: object, config: Config, *args: object, **kwargs: object) -> None:
    """Leave the update to the rounds, because it derives sizes from WORLD_SIZE.

    Also keep the rest of `pretrain()` from installing its own signal handler and restart wrapper.
    """
    complete_overrides(config)
    _hidden.replace(config.train, "exit_signal_handler", value=False)
    _switch_off(_hidden, config, "inprocess_restart")
    # CUDA reads its variables in the health check before the first round. NCCL reads its own inside a round.
    for name, value in _variables(config).items():
        if "NCCL_" not in name:
            os.environ.setdefault(name, value)


def _switch_off(patches: Patches, config: Config, *blocks: str) -> None:
    for name in blocks:
        if getattr(config, name, None) is not None:
            patches.replace(config, name, None)


def _variables(config: Config) -> dict[str, str]:
    return {name: str(value) for name, value in getattr(config, "env_vars", {}).items()}


def _warn_of_overruled_variables(config: Config, round: Round) -> None:
    """Bridge lets the environment win over `env_vars`, and that includes the NCCL variables which perdure has set."""
    for name, value in _variables(config).items():
        if (name == NVLS or name.startswith("TORCH_NCCL_")) and (used := os.environ.get(name, value)) != value:
            text = f"the script's env_vars has {name}={value}, but the job's environment has {used}, which wins"
            if name == NVLS:  # perdure may replace an exported value of the watchdog's variables too
                text += f"; to use the script's value, export {name}={value}"
            warn_once(round, text)


def _finalize(finalize_config: Callable[[Any], None], config: Any, round: Round) -> None:
    """Bridge refuses the job's `most_recent_k` beside the script's `save_retain_interval`, but perdure applies both."""
    with Patches() as patches:
        if round.settings.most_recent_k is not None and not has_foreign_manager(config.checkpoint):
            set_options(patches, config.checkpoint, most_recent_k=-1)
        finalize_config(config)


def _run_resiliently(
    finalize_config: Callable[[Any], None], original: Callable[..., None], *args: Any, **kwargs: Any
) -> None:
    _hidden.close()
    refuse_nesting()
    call = signature(original).bind(*args, **kwargs)
    given = call.arguments
    state = latest = given["state"]
    config = state.cfg
    first_size = first_world_size()
    use_jobs_paths(config.checkpoint)
    options = BuiltOptions({"": config}, config.checkpoint, first_size)
    KEPT_OPTIONS.put_back(options)
    blocks = {name: getattr(config, name, None) for name in BLOCKS}
    sizes = allowed_sizes(*(getattr(config, name, None) for name in ("model", "train", "validation", "ddp", "dist")))
    call_checkpoints = checkpoints_of(config, given.get("callback_manager"))
    save = JobSave(config.checkpoint.save)
    settings = script_settings(blocks) | peer_wait(config.dist) | sizes | group_size(config.model)
    configure(settings | call_checkpoints.settings() | save.settings())
    baseline = ConfigBaseline(config)

    def forget_round() -> None:
        nonlocal latest
        kill_workers(getattr(latest, "async_calls_queue", None))
        if (writer := getattr(latest, "_tensorboard_logger", None)) is not None:
            writer.close()
        latest = state
        baseline.restore()

    def pretrain(round: Round) -> None:
        nonlocal latest
        save.compare(round)
        _warn_of_overruled_variables(config, round)
        latest = type(state)()
        callbacks = _callbacks_before(given.get("callback_manager"))
        progress = LoopProgress(round, lambda: latest.train_state.step, uses_sections=is_enabled(blocks, "ft"))
        with progress, Patches() as patches:
            progress.relax_setup(config.dist)
            use_jobs_paths(config.checkpoint)
            KEPT_OPTIONS.settle(options, round, lambda: Digests(recipe_digest(config), data_options(config)))
            adopt_job_settings(blocks, round)
            _follow_loop(patches, progress, callbacks)
            for event in ("on_train_step_start", "on_train_end"):
                callbacks.register(event, functools.partial(log_speed_reports, round, blocks["nvrx_straggler"]))
            _serve_features(patches, config, latest)
            _leave_faults_to_perdure(patches)
            guard_progress_log(patches, round, _module("train"), config)
            watch_blend(patches, round, "dataset.path_to_cache")
            connect_gloo_lazily(patches)
            latest.cfg = config
            latest.start_time = first_start_time(round, config.train, state.start_time)
            bridge = Bridge(latest, callbacks)
            if not is_evaluation(config):
                loaded = functools.partial(_loaded, bridge)
                check_data_order(patches, import_module(LOADERS), round, config, first_size, loaded)
            watch_end_of_data(patches, import_module(LOADERS), bridge)
            checkpoints = call_checkpoints.begin_round(round, bridge)
            bridge.guard_loads(checkpoints, patches)
            follow_configured_rates(patches, round, config)
            step_function = given.get("forward_step_func")
            skip = functools.partial(_skip_steps, progress, patches, bridge, checkpoints, step_function)
            callbacks.register("on_train_start", skip)
            if checkpoints is not None:
                bridge.connect(checkpoints, patches)
                modules = import_module(LOADERS), _module("train")
                follow_external_loader(
                    patches,
                    round,
                    bridge,
                    checkpoints.load,
                    *modules,
                    remedy=LOADER_REMEDY,
                    is_at_beginning=is_at_beginning,
                )
            AfterStep(_module("train"), bridge, progress, checkpoints).connect(patches)
            log_features(blocks, round, checkpoints)
            _finalize(finalize_config, config, round)
            warm_up_stages(patches, round, latest, callbacks)
            own = BoundArguments(call.signature, given.copy())
            own.arguments.update(state=latest, callback_manager=callbacks)
            original(*own.args, **own.kwargs)

    try:
        in_rounds(pretrain, blocks, [forget_round, RoundGraphs().release])
    finally:
        kill_workers(getattr(latest, "async_calls_queue", None))
        KEPT_OPTIONS.end_call(options)


def _skip_steps(
    progress: LoopProgress,
    patches: Patches,
    bridge: Bridge,
    checkpoints: RoundCheckpoints | None,
    step_function: object,
    context: object,
) -> None:
    skip_steps(progress, patches, bridge, checkpoints, is_bridge=True, step_function=step_function)


def _loaded(bridge: Bridge) -> Loaded:
    config = bridge.config
    return Loaded(bridge.step, bridge.last_step, config.checkpoint.load, current_split(config.model, config.train))


def _callbacks_before(scripts: Any) -> Any:
    """Return a `CallbackManager` for one round, which fires its own callbacks and then the script's."""
    base: Any = _module("callbacks").CallbackManager

    class RoundCallbacks(base):
        @property
        def user_state(self) -> Any:
            return scripts.user_state

        def has_callbacks(self, event_name: str) -> bool:
            return base.has_callbacks(self, event_name) or scripts.has_callbacks(event_name)

        def fire(self, event_name: str, context: object) -> None:
            base.fire(self, event_name, context)
            scripts.fire(event_name, context)

    return base() if scripts is None else RoundCallbacks()


def log_speed_reports(round: Round, block: Any, context: object) -> None:
    """Pass the controller's reports of the ranks' speeds to the logger of Bridge's block `nvrx_straggler`.

    This is a callback. On rank 0, it logs the reports that have arrived since the last call, at Bridge's levels.
    """
    if round.rank != 0:
        return
    for report in take_speed_reports(round):
        logger = logging.getLogger(block.logger_name)
        for warning in report.warnings:
            logger.warning(warning)
        for table in report.tables:
            logger.info(table)
        if block.enable_logging:
            for summary in report.summaries:
                logger.info(summary)


def _follow_loop(patches: Patches, progress: LoopProgress, callbacks: Any) -> None:
    """Report Bridge's steps, evaluations and saves to `progress`."""

    def on(event: str, action: Callable[[], None]) -> None:
        callbacks.register(event, lambda context: action())  # pyright: ignore[reportUnknownLambdaType]

    on("on_train_step_start", progress.on_training_step_start)
    on("on_train_step_end", progress.on_training_step_end)
    on("on_train_end", progress.on_train_end)
    fault_tolerance = _module("fault_tolerance")
    hooks = [*SAVE_HOOKS, "shutdown"]
    if all(hasattr(fault_tolerance, name) for name in EVAL_HOOKS):
        hooks += EVAL_HOOKS  # unlike callbacks, they also cover the script's own calls of `evaluate()`
    else:
        for kind in ("eval", "test"):
            on(f"on_{kind}_step_start", progress.on_eval_step_start)
            on(f"on_{kind}_step_end", progress.on_eval_step_end)
    progress.connect(patches, fault_tolerance, hooks, _module("utils.sig_utils").DistributedSignalHandler)


def _serve_features(patches: Patches, config: Config, state: BridgeGlobals) -> None:
    """Put perdure behind the features that the configuration turns on. Raises UnsupportedVersion."""
    _switch_off(patches, config, "ft", "nvrx_straggler")
    install_reruns(patches, config.rerun_state_machine.rerun_mode)
    if config.checkpoint.save:  # without these hooks, a long save would count as a hang
        SAVE_SECTION.require()
    if config.checkpoint.async_save:
        ASYNC_WORKERS.require()
        patches.wrap(state, "initialize_async_checkpoint_worker", tracking_workers)


def _leave_faults_to_perdure(patches: Patches) -> None:
    """Keep Bridge from aborting the groups before a fault is reported, and from logging the fault on every rank."""

    def is_kept(record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith("Pretrain failed")

    pretrain = _module("pretrain")
    patches.replace(pretrain, "_cleanup_after_pretrain_failure", ignored)
    logger = logging.getLogger(pretrain.__name__)
    logger.addFilter(is_kept)
    patches.callback(logger.removeFilter, is_kept)
