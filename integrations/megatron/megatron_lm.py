"""Runs Megatron-LM's `pretrain()` as a resilient function.

Up to version 0.17, `pretrain()` parses the command line itself, so it can run again in the same process. In later
versions the script parses it first and derives its configuration from the result, so every restart uses new processes.

Newer versions of Bridge import `megatron.training` too. So only the entry points are replaced permanently, and all
other patches last for one round.
"""

import functools
import sys
from collections.abc import Callable
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from ... import Round, configure, resilient
from ...protocol.patching.internals import Internals
from ...protocol.patching.patches import PERMANENT, Call, Patches, argument, fields_of, ignored
from .autograd_graphs import RoundGraphs
from .checkpoint_origin import BatchSplit, current_split, split_of
from .commands import SAVE_NOW, LoopCommands, declare_limits
from .data_order import BUILD_LOADERS, Loaded, check_data_order, first_world_size
from .lm_options import TRAINING, MegatronOptions, global_variable
from .lm_resume import MegatronResume
from .progress import EVAL_HOOKS, SAVE_HOOKS, SIGNAL_HANDLER, STEP_HOOKS, LoopProgress, refuse_nesting, refuse_own_group
from .reruns import install_reruns
from .save_workers import kill_workers, schedule_async_save, tracking_workers
from .settings import Blocks, adopt_job_settings, is_enabled, script_settings
from .training_fields import FIELDS, TrainingFields
from .world_sizes import allowed_sizes

HOOKS = (*STEP_HOOKS, *EVAL_HOOKS, *SAVE_HOOKS)
MEGATRON_LM = Internals(
    "perdure.megatron",
    "Megatron-LM",
    {
        f"{TRAINING}.training": (
            "pretrain",
            "checkpoint_and_decide_exit(iteration)",
            "save_checkpoint(iteration, optimizer, non_persistent_ckpt)",
            SAVE_NOW,
            "setup_model_and_optimizer",
            BUILD_LOADERS,
        ),
        f"{TRAINING}.checkpointing": (
            "get_checkpoint_tracker_filename",
            "schedule_async_save",
            "check_checkpoint_args(checkpoint_args)",
        ),
        f"{TRAINING}.global_vars": ("_GLOBAL_ARGS", "_GLOBAL_SIGNAL_HANDLER"),
        f"{TRAINING}.async_utils": ("_async_calls_queue",),
        f"{TRAINING}.ft_integration": HOOKS,
        f"{TRAINING}.dist_signal_handler": SIGNAL_HANDLER,
    },
    "Use the version that perdure is tested with (0.21.0), or run without perdure.megatron",
)
OPTIONAL_INTERNALS = ("_GLOBAL_TRAIN_STATE",)
EVERYWHERE = ("megatron", "__main__")


def _module(name: str) -> Any:
    return import_module(f"{TRAINING}.{name}")


@functools.cache
def install() -> None:
    """Replace the two functions with which a script of Megatron-LM starts training, once."""
    if hasattr(training := sys.modules.get(f"{TRAINING}.training"), "pretrain"):
        PERMANENT.wrap(training, "pretrain", _run_resiliently, also_in=EVERYWHERE)
        PERMANENT.when_imported(f"{TRAINING}.inprocess_restart", _remove_wrapper)
    elif hasattr(sys.modules[TRAINING], "pretrain"):
        PERMANENT.before(sys.modules[TRAINING], "pretrain", MEGATRON_LM.require)  # a job of Bridge never calls it


def _remove_wrapper(module: object) -> None:
    def unwrapped(original: object, pretrain: Any) -> tuple[Any, None]:
        ours = _module("training").pretrain
        return ours if pretrain is ours.__wrapped__ else pretrain, None

    if hasattr(module, "maybe_wrap_for_inprocess_restart"):
        PERMANENT.wrap(module, "maybe_wrap_for_inprocess_restart", unwrapped, also_in=EVERYWHERE)


def _run_resiliently(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    refuse_nesting()
    refuse_own_group()
    MEGATRON_LM.require()
    if (handler := global_variable("_GLOBAL_SIGNAL_HANDLER")) is not None:
        handler.release()  # some versions install it while the script parses its arguments
    parsed = global_variable("_GLOBAL_ARGS")
    config = next((each for each in (*args[:1], *kwargs.values()) if hasattr(each, "rerun_state_machine")), None)
    arguments = parsed or _module("arguments").parse_args(ignore_unknown_args=True)
    blocks = _blocks(arguments, config)
    options = {name: MegatronOptions(arguments, getattr(config, name, None)) for name in FIELDS}
    fields = TrainingFields(options, blocks["checkpoint"].save)
    settings = script_settings(blocks) | fields.settings()
    first_size = first_world_size()
    if parsed is None:
        configure(settings | allowed_sizes(arguments, arguments, arguments, arguments, arguments))
    else:  # the script has derived its configuration from this world size
        sizes = dict.fromkeys(("world_size_multiple_of", "world_size_divisor_of"), parsed.world_size)
        configure(settings | sizes | {"restart_mode": "process"})

    @resilient(finalize=[_forget_saves, RoundGraphs().release])
    def pretrain(round: Round) -> None:
        def set_global_variables(original: Callable[..., None], args: Any, *more: Any, **kwargs: Any) -> None:
            _adopt(_blocks(args, config), round, progress, patches, first_size)
            original(args, *more, **kwargs)

        fields.check(round)
        progress = LoopProgress(round, _finished_steps, uses_sections=is_enabled(blocks, "ft"))
        with progress, Patches() as patches:
            if parsed is None:
                patches.wrap(_module("global_vars"), "set_global_variables", set_global_variables, also_in=EVERYWHERE)
            else:
                _adopt_rank(MegatronOptions(parsed, getattr(config, "dist", None)), round)
                _adopt(blocks, round, progress, patches, first_size)
            original(*args, **kwargs)

    try:
        pretrain()
    finally:
        _forget_saves()


def _blocks(args: Any, config: Any) -> Blocks:
    """Present Megatron-LM's arguments and its configuration, if it has one, as the blocks of Bridge's configuration."""
    prefix = "inprocess_"
    restart = {name.removeprefix(prefix): value for name, value in fields_of(args).items() if name.startswith(prefix)}
    restart["enabled"] = restart.pop("restart", False)
    ft = MegatronOptions(args, getattr(config, "fault_tolerance", None))
    shared = ("rerun_state_machine", "train", "checkpoint")
    return {
        "ft": SimpleNamespace(enable_ft_package=True, calc_ft_timeouts=ft.calc_ft_timeouts)
        if ft.enable_ft_package
        else None,
        "nvrx_straggler": None,
        "inprocess_restart": SimpleNamespace(**restart) if restart["enabled"] else None,
        **{name: MegatronOptions(args, getattr(config, name, None)) for name in shared},
    }


def _adopt_rank(options: MegatronOptions, round: Round) -> None:
    """Update arguments that the script has parsed before this process had a rank."""
    if options.world_size != round.world_size:
        raise RuntimeError(
            f"the script parsed its arguments for {options.world_size} ranks, but this round has {round.world_size}: "
            "pass --active-world-size and --min-world-size to the launcher"
        )
    options.rank = round.rank
    options.local_rank = round.local_rank


def _adopt(blocks: Blocks, round: Round, progress: LoopProgress, patches: Patches, first_size: int) -> None:
    """Write the job's settings into Megatron's options, and patch what the features in use need.

    first_size: the WORLD_SIZE with which the job's processes start.
    """
    training = _module("training")
    fault_tolerance = _module("ft_integration")
    handler = _module("dist_signal_handler").DistributedSignalHandler

    def decide_exit(original: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
        if progress.finish_step(step := argument(original, "iteration", args, kwargs)):
            blocks["train"].exit_signal_handler = True
            patches.replace(_module("global_vars"), "_GLOBAL_SIGNAL_HANDLER", handler())
        saves = progress.must_save and step != blocks["train"].train_iters  # Megatron saves the last step anyway
        exits = commands.decide_exit(original, args, kwargs, step, getattr(training, SAVE_NOW) if saves else None)
        if exits or step == blocks["train"].train_iters:  # older versions have no callback for that
            progress.on_train_end()
        return exits

    commands = LoopCommands(round, blocks["checkpoint"])
    adopt_job_settings(blocks, round)
    refusals = {"most_recent_k": "Megatron-LM keeps checkpoints only by --save-retain-interval: delete them by hand"}
    declare_limits(round, blocks["checkpoint"], refusals, saves_itself=True)
    progress.connect(patches, fault_tolerance, (*HOOKS, "shutdown"), handler)
    patches.wrap(training, "checkpoint_and_decide_exit", decide_exit)
    install_reruns(patches, blocks["rerun_state_machine"].rerun_mode)
    for name in ("setup", "maybe_setup_simulated_fault"):  # Megatron's simulated fault would recur after every restart
        if is_enabled(blocks, "ft") and hasattr(fault_tolerance, name):
            patches.replace(fault_tolerance, name, ignored)
    resume = None
    if blocks["checkpoint"].save:
        resume = MegatronResume(round, blocks["checkpoint"], blocks["train"])
        resume.install(patches)
    check_data_order(patches, training, round, first_size, _follow_load(patches, blocks, resume))
    if blocks["checkpoint"].async_save:
        patches.wrap(_module("async_utils"), "init_persistent_async_worker", tracking_workers, also_in=EVERYWHERE)
        patches.wrap(_module("async_utils"), "schedule_async_save", schedule_async_save, also_in=EVERYWHERE)


def _follow_load(patches: Patches, blocks: Blocks, resume: MegatronResume | None) -> Callable[[], Loaded]:
    """Return a function that describes what Megatron-LM has loaded in this round."""
    recorded: BatchSplit | None = None

    def note_arguments(call: Call) -> None:
        nonlocal recorded
        saved = call.argument("checkpoint_args")
        if world_size := getattr(saved, "world_size", None):
            recorded = split_of(saved, saved, world_size)

    def loaded() -> Loaded:
        train = blocks["train"]
        root = blocks["checkpoint"].load
        if resume is not None and resume.chosen is not None:
            root = resume.chosen.root
        step = (global_variable("_GLOBAL_TRAIN_STATE") or train).iteration
        return Loaded(step, train.train_iters, root, current_split(train, train), recorded)

    patches.intercept(_module("checkpointing"), "check_checkpoint_args", note_arguments)
    return loaded


def _finished_steps() -> int:
    if (state := global_variable("_GLOBAL_TRAIN_STATE")) is not None:
        return state.iteration
    return global_variable("_GLOBAL_ARGS").curr_iteration + 1  # set before each step


def _forget_saves() -> None:
    saves = _module("async_utils")
    queue = saves._async_calls_queue
    kill_workers(queue)
    saves._async_calls_queue = None if queue is None else type(queue)()
