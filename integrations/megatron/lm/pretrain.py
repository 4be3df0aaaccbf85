"""Finds the configuration of Megatron-LM's `pretrain()`, and connects its hooks to a `Pretraining`.

A *recipe* has only a configuration container, and `megatron.training.api.pretrain` passes that on. A *command-line
script* parses its arguments first and derives the container from them, so its world size is fixed. Before version 0.21
it also creates Megatron-LM's timers and loggers, which a round cannot create again, so no process is reused.

Bridge imports `megatron.training` too. So only the entry points are replaced permanently, and all other patches last
for one round.
"""

import functools
import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from importlib import import_module
from inspect import BoundArguments, signature
from types import SimpleNamespace
from typing import Any

from ....protocol.patching.internals import Internals
from ....protocol.patching.patches import PERMANENT, Call, Patches, fields_of, ignored
from ....worker_runtime import Round
from ....worker_runtime.training.job_requests import decline_warm_up, report_detail
from ....worker_runtime.training.last_graphs import watch_graphs
from ....worker_runtime.training.runtime_notes import current_run, request_relaunch
from ..baselines import ConfigBaseline, GlobalsBaseline
from ..checkpoints.collectives import from_rank_zero
from ..checkpoints.data_options import data_options
from ..checkpoints.job_save import ConfigurationMismatch
from ..checkpoints.megatron_writer.save_workers import kill_workers, schedule_async_save, tracking_workers
from ..checkpoints.origin import BatchSplit, current_split, split_of
from ..checkpoints.perdure_writer.earlier_bridge import is_unified
from ..checkpoints.round_setup import CallCheckpoints, RoundCheckpoints
from ..commands import LIVE_SETTINGS, SAVE_NOW, declare_limits
from ..data_order import BUILD_LOADERS, Loaded
from ..options.kept import KEPT_OPTIONS
from ..options.record import Digests
from ..options.selection import ARGUMENTS, EARLY, EARLY_FIELDS
from ..pretraining import Pretraining, callbacks_before, hiding_most_recent_k
from ..progress import EVAL_HOOKS, SAVE_HOOKS, SIGNAL_HANDLER, STEP_HOOKS, LoopProgress, refuse_nesting
from ..protocols import Config
from ..settings import Blocks, first_start_time, is_enabled
from ..skips import skip_steps
from ..tested_versions import CORES, RUN_UNMODIFIED, refuse_pretrain
from ..world_sizes import allowed_sizes
from .checkpointing import MegatronLM, checkpoints_of, is_frozen, recipe_digest
from .options import TRAINING, as_bridge_config, built_options, global_variable, loader_options, put_back_early
from .steps import finished_steps, last_step

HOOKS = (*STEP_HOOKS, *EVAL_HOOKS, *SAVE_HOOKS)
MEGATRON_LM = Internals(
    "perdure.megatron",
    "Megatron-LM",
    {
        f"{TRAINING}.training": (
            "pretrain",
            "train",
            "train_step",
            "checkpoint_and_decide_exit(iteration)",
            SAVE_NOW,
            BUILD_LOADERS,
        ),
        f"{TRAINING}.arguments": ("add_megatron_arguments",),
        f"{TRAINING}.checkpointing": ("check_checkpoint_args(checkpoint_args)",),
        f"{TRAINING}.global_vars": ("_GLOBAL_ARGS", "_GLOBAL_SIGNAL_HANDLER", "_GLOBAL_TIMERS"),
        f"{TRAINING}.async_utils": ("_async_calls_queue",),
        f"{TRAINING}.ft_integration": HOOKS,
        f"{TRAINING}.dist_signal_handler": SIGNAL_HANDLER,
    },
    f"Use a version that perdure is tested with ({CORES}), or run without perdure.megatron",
)
OPTIONAL_INTERNALS = ("_GLOBAL_TRAIN_STATE", "_TRAIN_START_TIME")
EVERYWHERE = ("megatron", "__main__")


def _module(name: str) -> Any:
    return import_module(f"{TRAINING}.{name}")


@functools.cache
def install() -> None:
    """Replace the two functions with which a script starts training, once. It must have the names of `MEGATRON_LM`."""
    watch_graphs()
    PERMANENT.wrap(_module("training"), "pretrain", _run_resiliently, also_in=EVERYWHERE)
    PERMANENT.when_imported(f"{TRAINING}.arguments", _watch_validation)
    remove_restart_wrapper()


def _watch_validation(module: object) -> None:
    """Put back the job's options before the script builds the calculator of microbatches and the tokenizer."""

    def validate_args(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        arguments = Call(original, list(args), kwargs).get(0, "args")
        if current_run() is None and hasattr(arguments, "world_size"):
            put_back_early(arguments)
        return result

    if hasattr(module, "validate_args"):
        PERMANENT.wrap(module, "validate_args", validate_args, also_in=EVERYWHERE)


def remove_restart_wrapper() -> None:
    """Keep `--inprocess-restart` from putting the wrapper of NVRx around the replaced `pretrain()`."""
    PERMANENT.when_imported(f"{TRAINING}.inprocess_restart", _remove_wrapper)


def _remove_wrapper(module: object) -> None:
    def unwrapped(original: object, pretrain: Any, *args: Any, **kwargs: Any) -> tuple[Any, None]:
        ours = _module("training").pretrain
        return ours if pretrain is ours.__wrapped__ else pretrain, None

    if hasattr(module, "maybe_wrap_for_inprocess_restart"):
        PERMANENT.wrap(module, "maybe_wrap_for_inprocess_restart", unwrapped, also_in=EVERYWHERE)


def _run_resiliently(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    refuse_nesting()
    if global_variable("_GLOBAL_ARGS") is None and not is_unified():
        refuse_pretrain(
            "the script calls pretrain() without the global arguments, which this version of Megatron-LM needs: call "
            f"parse_and_validate_args() first, or {RUN_UNMODIFIED}"
        )
    if (handler := global_variable("_GLOBAL_SIGNAL_HANDLER")) is not None:
        handler.release()  # some versions install it while the script parses its arguments
    _MegatronLMPretraining(original, signature(original).bind(*args, **kwargs)).run()


class _MegatronLMPretraining(Pretraining):
    """One call of Megatron-LM's `pretrain()`. Each round begins with the global variables that the call has found."""

    is_bridge = False
    loop_module = f"{TRAINING}.training"
    loaders_module = loop_module

    def __init__(self, original: Callable[..., None], call: BoundArguments) -> None:
        self._original = original
        self._call = call
        given = call.arguments
        self._args = global_variable("_GLOBAL_ARGS")
        """None for a recipe."""
        self._container = next((value for value in given.values() if hasattr(value, "rerun_state_machine")), None)
        self._has_early_objects = global_variable("_GLOBAL_TIMERS") is not None
        """The script has created the timers, the tokenizer and the calculator of microbatches."""
        self._scripts_callbacks: Any = None
        """None in a version without callbacks."""
        self._callbacks: Any = None
        self._megatron: MegatronLM | None = None
        self._context_fields: dict[str, Any] = {}
        if "callbacks" in call.signature.parameters:
            self._scripts_callbacks = _module("callbacks").normalize_callbacks(given.get("callbacks"))
            self._context_fields = fields_of(self._scripts_callbacks.callback_context)
        self.config = as_bridge_config(self._args, self._container)
        self.options = built_options(self._args, self._container)

    def _blocks(self) -> Blocks:
        config = self.config
        blocks: dict[str, Any] = {"ft": None, "nvrx_straggler": None, "inprocess_restart": None}
        if config.ft.enable_ft_package:
            blocks["ft"] = SimpleNamespace(enable_ft_package=True, calc_ft_timeouts=config.ft.calc_ft_timeouts)
        if getattr(self._args, "inprocess_restart", False):
            prefix = "inprocess_"
            arguments = fields_of(self._args).items()
            restart = {name.removeprefix(prefix): value for name, value in arguments if name.startswith(prefix)}
            restart["enabled"] = restart.pop("restart")
            blocks["inprocess_restart"] = SimpleNamespace(**restart)
        blocks["dataset"] = loader_options(self._args, self._container)
        return blocks | {name: getattr(config, name) for name in ("rerun_state_machine", "train", "checkpoint")}

    def _call_checkpoints(self) -> CallCheckpoints | None:
        self._was_async = self.config.checkpoint.async_save
        if is_frozen(self.config):
            return None
        return checkpoints_of(self.config, self._container, self._call.arguments, self._scripts_callbacks)

    def _own_settings(self) -> dict[str, Any]:
        settings: dict[str, Any] = {}
        if self._args is None and self.config.train.global_batch_size:  # otherwise the batch follows the world
            settings |= allowed_sizes(self.config)
        else:
            settings |= dict.fromkeys(("world_size_multiple_of", "world_size_divisor_of"), self.options.world_size)
        if self._has_early_objects:
            settings["restart_mode"] = "process"
        return settings

    def _record_baseline(self) -> None:
        self._baselines = GlobalsBaseline(TRAINING), ConfigBaseline(self._container)

    def _can_reuse_process(self) -> bool:
        return not self._has_early_objects

    def _begin_round(self, round: Round) -> None:
        if round.settings.warm_up_stages:
            decline_warm_up(round.rank, "it needs Megatron Bridge, and the script uses Megatron-LM")
        self._restore()  # `resets.py` has cleared the arguments and the configuration
        self._adopt_rank(round)
        if self._scripts_callbacks is not None:
            self._callbacks = callbacks_before(_module("callbacks").CallbackManager, self._scripts_callbacks)

    def _adopt_rank(self, round: Round) -> None:
        """Update the options that the script has built before this process had a rank."""
        options = self.config.dist
        options.local_rank = round.local_rank
        if self._args is None:
            return
        if options.world_size != round.world_size:
            raise RuntimeError(
                f"the script parsed its arguments for {options.world_size} ranks, but this round has "
                f"{round.world_size}: pass --active-world-size to the launcher, and no lower --min-world-size"
            )
        options.rank = round.rank

    def _finished_steps(self) -> int:
        return finished_steps()

    def _settle_options(self, round: Round) -> None:
        """Raises ConfigurationMismatch if Megatron-LM has already used another value than the job's."""
        config = self.config

        def digests() -> Digests:
            return Digests(recipe_digest(config, is_recipe=self._args is None), data_options(config))

        KEPT_OPTIONS.settle(self.options, round, digests)
        if not self._has_early_objects:
            return
        arguments = (name for name in self.options.replaced if name.startswith((ARGUMENTS, EARLY)))
        if names := list(filter(EARLY_FIELDS.search, arguments)):
            raise ConfigurationMismatch(
                f"the script of rank {round.rank} has set Megatron-LM up with another {', '.join(names)} than the job "
                "began with. Undo the edit, or launch the job again to apply it"
            )

    def _connect_loop(self, progress: LoopProgress, patches: Patches) -> MegatronLM:
        round = progress.round
        config = self.config
        handler = _module("dist_signal_handler").DistributedSignalHandler
        progress.connect(patches, _module("ft_integration"), (*HOOKS, "shutdown"), handler)
        if getattr(config.train, "step_batch_size_schedule", None):
            patches.enter_context(_relaunching(patches, round))
        injector = getattr(config.ft, "fault_injector", None) or self._args
        if getattr(injector, "fault_injector_fault_delay", None) is not None:
            _inject_once(patches, round)
        _keep_start_time(patches, round, config)
        _serve_features(patches, self.blocks)
        if config.checkpoint.async_save and not self._was_async:  # the launcher has turned it on
            config.checkpoint.use_persistent_ckpt_worker = True  # Megatron-LM requires that
        if hasattr(self._container, "validate"):
            hiding = functools.partial(hiding_most_recent_k, round, config.checkpoint)
            patches.inside(type(self._container), "validate", hiding)
        self._megatron = MegatronLM(round, config, self._callbacks, is_recipe=self._args is None)
        return self._megatron

    def _connect_checkpoints(
        self, progress: LoopProgress, patches: Patches, checkpoints: RoundCheckpoints | None
    ) -> Callable[[], Loaded]:
        assert self._megatron is not None
        skip = functools.partial(skip_steps, progress, patches, self._megatron, checkpoints, is_bridge=False)
        patches.before(_module("training"), "train", skip)
        if checkpoints is not None:
            self._megatron.connect(checkpoints, patches)
        elif is_frozen(self.config):
            _leave_saves_alone(patches, progress.round, self.config)
        return _follow_load(patches, self.config, checkpoints)

    def _train(self, round: Round, patches: Patches) -> None:
        call = BoundArguments(self._call.signature, self._call.arguments.copy())
        if self._callbacks is not None:
            call.arguments["callbacks"] = self._callbacks
        self._original(*call.args, **call.kwargs)

    def _forget_round(self) -> None:
        _forget_saves()
        self._restore()
        self._callbacks = None
        self._megatron = None

    def _restore(self) -> None:
        """Drop the last round's model, to which the configuration and the callbacks' context refer."""
        for baseline in self._baselines:
            baseline.restore()
        for name, value in self._context_fields.items():
            setattr(self._scripts_callbacks.callback_context, name, value)

    def _end_call(self) -> None:
        _forget_saves()
        # A hot spare must not pass for the rank with which it has parsed its arguments.
        if self._args is not None and "RANK" in os.environ:
            self.config.dist.rank = int(os.environ["RANK"])


@contextmanager
def _relaunching(patches: Patches, round: Round) -> Generator[None]:
    """Since version 0.20, Megatron-LM saves and exits with 0 when its batch size changes, to be launched again.

    It changes the size at the top of its loop, which a requested stop never reaches. Suppressing the exit would be
    wrong, because CUDA graphs are captured for one number of microbatches.
    """
    batch_size = import_module("megatron.core.num_microbatches_calculator").get_current_global_batch_size
    trained_size: int | None = None

    def note_size() -> None:
        nonlocal trained_size
        trained_size = batch_size()

    patches.before(_module("training"), "train_step", note_size)
    try:
        yield
    except SystemExit as error:
        if not error.code and trained_size and trained_size != batch_size():
            request_relaunch(round, finished_steps())
        raise


def _inject_once(patches: Patches, round: Round) -> None:
    """Arm Megatron-LM's fault injector once per job, which otherwise could never train for longer than the delay."""

    def is_first_round() -> bool:
        run = current_run()
        return run is None or run.put(f"Megatron's fault in attempt {round.attempt_id}", round.index) == round.index

    def set_up(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if from_rank_zero(is_first_round):
            original(*args, **kwargs)
        else:
            report_detail("Megatron-LM's fault injector is armed only once per job")

    patches.wrap(import_module("megatron.core.fault_injector"), "setup_fault_injection", set_up)


def _keep_start_time(patches: Patches, round: Round, config: Config) -> None:
    """Megatron-LM's initialization sets its start time, so replace that afterwards, when the loaders are built."""
    training = _module("training")

    def replace() -> None:
        training._TRAIN_START_TIME = first_start_time(round, config.train, training._TRAIN_START_TIME)

    if hasattr(training, "_TRAIN_START_TIME"):
        patches.before(training, BUILD_LOADERS, replace)


def _serve_features(patches: Patches, blocks: Blocks) -> None:
    """Put perdure behind the features that the options turn on. Raises UnsupportedVersion."""
    fault_tolerance = _module("ft_integration")
    checkpoint = blocks["checkpoint"]
    for name in ("setup", "maybe_setup_simulated_fault"):  # Megatron's simulated fault would recur after every restart
        if is_enabled(blocks, "ft") and hasattr(fault_tolerance, name):
            patches.replace(fault_tolerance, name, ignored)
    if checkpoint.async_save:
        patches.wrap(_module("async_utils"), "init_persistent_async_worker", tracking_workers, also_in=EVERYWHERE)


def _leave_saves_alone(patches: Patches, round: Round, config: Config) -> None:
    """Look after only the workers of a job whose saves write no weights."""
    why = "Megatron-LM saves no weights with --freeze-all-layers: use `perdure stop`"
    refusals: dict[str, str] = dict.fromkeys(("checkpoint", "rollback", *LIVE_SETTINGS), why)
    declare_limits(round, config.checkpoint, refusals, saves_itself=True)
    patches.wrap(_module("async_utils"), "schedule_async_save", schedule_async_save, also_in=EVERYWHERE)


def _follow_load(patches: Patches, config: Config, checkpoints: RoundCheckpoints | None) -> Callable[[], Loaded]:
    """Return a function that describes what Megatron-LM has loaded in this round."""
    recorded: BatchSplit | None = None

    def note_arguments(call: Call) -> None:
        nonlocal recorded
        saved = call.argument("checkpoint_args")
        if world_size := getattr(saved, "world_size", None):
            recorded = split_of(saved, saved, world_size)

    def loaded() -> Loaded:
        train = config.train
        root = config.checkpoint.load
        if checkpoints is not None and checkpoints.load.chosen is not None:
            root = checkpoints.load.chosen.root
        return Loaded(finished_steps(), last_step(train), root, current_split(config.model, train), recorded)

    patches.intercept(_module("checkpointing"), "check_checkpoint_args", note_arguments)
    return loaded


def _forget_saves() -> None:
    """A queue numbers its saves, and requires the same numbers on all ranks. Megatron-LM creates the next one."""
    saves = _module("async_utils")
    kill_workers(saves._async_calls_queue)
    saves._async_calls_queue = None
