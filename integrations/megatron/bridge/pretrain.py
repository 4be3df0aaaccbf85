"""Finds the configuration of Megatron Bridge's `pretrain()`, and connects its hooks to a `Pretraining`.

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
from ....worker_runtime.training.last_graphs import watch_graphs
from ....worker_runtime.training.runtime_notes import take_speed_reports
from ..baselines import ConfigBaseline
from ..checkpoints.data_options import data_options
from ..checkpoints.megatron_writer.save_workers import kill_workers, tracking_workers
from ..checkpoints.origin import current_split, recipe_digest
from ..checkpoints.round_setup import CallCheckpoints, RoundCheckpoints
from ..commands import SAVE_NOW
from ..data_order import BUILD_LOADERS, Loaded, first_world_size
from ..options.built import BuiltOptions
from ..options.kept import KEPT_OPTIONS
from ..options.record import Digests
from ..overrides import complete_overrides
from ..pretraining import Pretraining, callbacks_before, hiding_most_recent_k
from ..progress import EVAL_HOOKS, SAVE_HOOKS, SIGNAL_HANDLER, LoopProgress, refuse_nesting
from ..protocols import BridgeGlobals, Config
from ..settings import Blocks, first_start_time, warn_once
from ..skips import skip_steps
from ..tested_versions import BRIDGES
from ..world_sizes import allowed_sizes
from .checkpointing import Bridge, checkpoints_of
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
        f"{TRAINING}.fault_tolerance": (*SAVE_HOOKS, *EVAL_HOOKS),
        f"{TRAINING}.utils.sig_utils": SIGNAL_HANDLER,
        LOADERS: (BUILD_LOADERS,),
    },
    ADVICE,
)
ASYNC_WORKERS = Internals(
    "perdure.megatron with async_save",
    "Megatron Bridge",
    {f"{TRAINING}.state": members("GlobalState", "async_calls_queue initialize_async_checkpoint_worker")},
    ADVICE,
)
OPTIONAL_INTERNALS = ("_tensorboard_logger",)
BLOCKS = ("ft", "nvrx_straggler", "inprocess_restart", "rerun_state_machine", "train", "checkpoint", "dataset")
NVLS = "NCCL_NVLS_ENABLE"

_hidden = Patches()
"""The fields of the configuration that are switched off between the start of `pretrain()` and `_pretrain()`."""


def _module(name: str) -> Any:
    return import_module(f"{TRAINING}.{name}")


@functools.cache
def install() -> None:
    """Take over Bridge's `pretrain()`, once. It must have the names of `BRIDGE`."""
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


def _run_resiliently(
    finalize_config: Callable[[Any], None], original: Callable[..., None], *args: Any, **kwargs: Any
) -> None:
    _hidden.close()
    refuse_nesting()
    _BridgePretraining(finalize_config, original, signature(original).bind(*args, **kwargs)).run()


class _BridgePretraining(Pretraining):
    """One call of Bridge's `_pretrain`. Each round has a new `GlobalState`."""

    is_bridge = True
    loop_module = f"{TRAINING}.train"
    loaders_module = LOADERS

    def __init__(
        self, finalize_config: Callable[[Any], None], original: Callable[..., None], call: BoundArguments
    ) -> None:
        self._finalize_config = finalize_config
        self._original = original
        self._call = call
        self._scripts_state = call.arguments["state"]
        self._scripts_callbacks = call.arguments.get("callback_manager")
        self._state = self._scripts_state
        self._callbacks: Any = None
        self._bridge: Bridge | None = None
        self.config = self._state.cfg
        self.options = BuiltOptions({"": self.config}, self.config.checkpoint, first_world_size())

    def _blocks(self) -> Blocks:
        return {name: getattr(self.config, name, None) for name in BLOCKS}

    def _call_checkpoints(self) -> CallCheckpoints:
        return checkpoints_of(self.config, self._scripts_callbacks)

    def _own_settings(self) -> dict[str, Any]:
        return allowed_sizes(self.config)

    def _record_baseline(self) -> None:
        self._baseline = ConfigBaseline(self.config)

    def _begin_round(self, round: Round) -> None:
        _warn_of_overruled_variables(self.config, round)
        self._state = type(self._scripts_state)()
        self._callbacks = callbacks_before(_module("callbacks").CallbackManager, self._scripts_callbacks)

    def _finished_steps(self) -> int:
        return self._state.train_state.step

    def _settle_options(self, round: Round) -> None:
        config = self.config
        KEPT_OPTIONS.settle(self.options, round, lambda: Digests(recipe_digest(config), data_options(config)))

    def _connect_loop(self, progress: LoopProgress, patches: Patches) -> Bridge:
        round = progress.round
        _follow_loop(patches, progress, self._callbacks)
        for event in ("on_train_step_start", "on_train_end"):
            self._callbacks.register(event, functools.partial(log_speed_reports, round, self.blocks["nvrx_straggler"]))
        _serve_features(patches, self.config, self._state)
        _leave_faults_to_perdure(patches)
        self._state.cfg = self.config
        self._state.start_time = first_start_time(round, self.config.train, self._scripts_state.start_time)
        self._bridge = Bridge(self._state, self._callbacks)
        return self._bridge

    def _connect_checkpoints(
        self, progress: LoopProgress, patches: Patches, checkpoints: RoundCheckpoints | None
    ) -> Callable[[], Loaded]:
        bridge = self._bridge
        assert bridge is not None
        config = self.config

        def skip(context: object) -> None:
            step_function = self._call.arguments.get("forward_step_func")
            skip_steps(progress, patches, bridge, checkpoints, is_bridge=True, step_function=step_function)

        def loaded() -> Loaded:
            split = current_split(config.model, config.train)
            return Loaded(bridge.step, bridge.last_step, config.checkpoint.load, split)

        bridge.keep_router_buffers(patches)
        self._callbacks.register("on_train_start", skip)
        if checkpoints is not None:
            bridge.connect(checkpoints, patches)
        return loaded

    def _train(self, round: Round, patches: Patches) -> None:
        with hiding_most_recent_k(round, self.config.checkpoint):
            self._finalize_config(self.config)
        warm_up_stages(patches, round, self._state, self._callbacks)
        call = BoundArguments(self._call.signature, self._call.arguments.copy())
        call.arguments.update(state=self._state, callback_manager=self._callbacks)
        self._original(*call.args, **call.kwargs)

    def _forget_round(self) -> None:
        self._end_call()
        if (writer := getattr(self._state, "_tensorboard_logger", None)) is not None:
            writer.close()
        self._state = self._scripts_state
        self._callbacks = None
        self._bridge = None
        self._baseline.restore()

    def _end_call(self) -> None:
        kill_workers(getattr(self._state, "async_calls_queue", None))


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
    # Unlike callbacks, these hooks also cover the script's own calls of `evaluate()`.
    hooks = (*SAVE_HOOKS, *EVAL_HOOKS, "shutdown")
    progress.connect(patches, _module("fault_tolerance"), hooks, _module("utils.sig_utils").DistributedSignalHandler)


def _serve_features(patches: Patches, config: Config, state: BridgeGlobals) -> None:
    """Put perdure behind the features that the configuration turns on. Raises UnsupportedVersion."""
    _switch_off(patches, config, "ft", "nvrx_straggler")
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
