"""Runs Megatron-LM's `pretrain()` as a resilient function.

Up to version 0.17, `pretrain()` parses the command line itself, so it can run again in the same process. In later
versions the script parses it first and derives its configuration from the result, so every restart uses new processes.

Newer versions of Bridge import `megatron.training` too. So only the entry points are replaced at first, and the other
seams once a script uses one of them.
"""

import functools
import sys
from collections.abc import Callable
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from ... import Round, configure, current_round, resilient
from .progress import HOOK_SEAMS, SIGNAL_HANDLER_SEAMS, LoopProgress, decide_exit, install_hooks, refuse_nesting
from .reruns import RERUN_SEAMS, install_reruns
from .save_workers import kill_workers, schedule_async_save, tracking_workers
from .seams import argument, check, fields_of, replace
from .settings import Blocks, adopt_job_settings, script_settings, warn_of_lost_progress

TRAINING = "megatron.training"
LM_SEAMS = {
    f"{TRAINING}.training": ("pretrain", "checkpoint_and_decide_exit(iteration)", "save_checkpoint"),
    f"{TRAINING}.inprocess_restart": ("maybe_wrap_for_inprocess_restart(pretrain)",),
    f"{TRAINING}.arguments": ("parse_args(ignore_unknown_args)",),
    f"{TRAINING}.global_vars": ("_GLOBAL_ARGS", "set_global_variables(args)", "destroy_global_vars"),
    f"{TRAINING}.async_utils": ("_async_calls_queue", "init_persistent_async_worker", "schedule_async_save"),
    f"{TRAINING}.ft_integration": HOOK_SEAMS,
    f"{TRAINING}.dist_signal_handler": SIGNAL_HANDLER_SEAMS,
    **RERUN_SEAMS,
}
LOCAL_MANAGER = "nvidia_resiliency_ext.checkpointing.local.ckpt_managers.local_manager"


def _module(name: str) -> Any:
    return import_module(f"{TRAINING}.{name}")


@functools.cache
def install() -> None:
    """Replace the two functions with which a script of Megatron-LM starts training, once."""
    if hasattr(training := sys.modules.get(f"{TRAINING}.training"), "pretrain"):
        replace(training, "pretrain", _run_resiliently, everywhere=True)
    if hasattr(restart := sys.modules.get(f"{TRAINING}.inprocess_restart"), "maybe_wrap_for_inprocess_restart"):
        replace(restart, "maybe_wrap_for_inprocess_restart", _without_wrapper, everywhere=True)
    if hasattr(sys.modules[TRAINING], "pretrain") and not hasattr(training, "pretrain"):
        _install_other_seams()  # raises the error that lists what is missing


@functools.cache
def _install_other_seams() -> None:
    check("Megatron-LM", "core_v0.16.1 and the source of August 2026", LM_SEAMS)
    replace(_module("training"), "checkpoint_and_decide_exit", _decide_exit)
    replace(_module("training"), "save_checkpoint", tracking_workers)
    replace(_module("async_utils"), "init_persistent_async_worker", tracking_workers, everywhere=True)
    replace(_module("async_utils"), "schedule_async_save", schedule_async_save, everywhere=True)
    replace(_module("global_vars"), "set_global_variables", _set_global_variables, everywhere=True)
    install_hooks(_module("ft_integration"), _module("dist_signal_handler").DistributedSignalHandler)
    install_reruns()


def _without_wrapper(original: object, pretrain: Any) -> tuple[Any, None]:
    _install_other_seams()
    return _module("training").pretrain if pretrain is _module("training").pretrain.__wrapped__ else pretrain, None


def _arguments() -> Any:
    """Return Megatron's parsed command line, or None if it is not set yet."""
    return _module("global_vars")._GLOBAL_ARGS


def _finished_steps() -> int:
    return _arguments().curr_iteration + 1  # set before each step


def _decide_exit(original: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
    step = argument(original, "iteration", args, kwargs)
    return decide_exit(step, _arguments(), lambda: original(*args, **kwargs))


def _set_global_variables(original: Callable[..., None], args: Any, *more: Any, **kwargs: Any) -> None:
    if (round := current_round()) is not None:
        _adopt(args, round)
    original(args, *more, **kwargs)
    _ensure_signal_handler()


def _ensure_signal_handler() -> None:
    """Create the object that Megatron asks whether to stop, which it does only with `--exit-signal-handler`."""
    _module("global_vars")._GLOBAL_SIGNAL_HANDLER = _module("dist_signal_handler").DistributedSignalHandler()


def _adopt(args: Any, round: Round) -> None:
    """Write the job's settings into Megatron's arguments, and connect its local checkpoints to the round."""
    adopt_job_settings(_blocks(args), round)
    warn_of_lost_progress(args, round)
    args.check_for_nan_in_loss_and_grad = args.check_for_nan_in_loss
    if args.non_persistent_ckpt_type == "local":
        from ..nvrx.local_checkpoints import MegatronLocalCheckpoints

        args.replication = False  # perdure replicates
        vars(import_module(LOCAL_MANAGER))["LocalCheckpointManager"] = functools.partial(
            MegatronLocalCheckpoints, round
        )


def _blocks(args: Any) -> Blocks:
    """Present Megatron-LM's flat arguments as the blocks of Bridge's configuration."""
    args.check_for_nan_in_loss = args.check_for_nan_in_loss_and_grad
    prefix = "inprocess_"
    restart = {name.removeprefix(prefix): value for name, value in fields_of(args).items() if name.startswith(prefix)}
    restart["enabled"] = restart.pop("restart")
    return {
        "ft": SimpleNamespace(enable_ft_package=args.enable_ft_package, calc_ft_timeouts=args.calc_ft_timeouts)
        if args.enable_ft_package
        else None,
        "nvrx_straggler": None,
        "inprocess_restart": SimpleNamespace(**restart) if restart["enabled"] else None,
        **dict.fromkeys(("rerun_state_machine", "train", "checkpoint"), args),
    }


def _run_resiliently(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    refuse_nesting()
    _install_other_seams()
    parsed = _arguments()
    arguments = parsed or _module("arguments").parse_args(ignore_unknown_args=True)
    size = arguments.tensor_model_parallel_size * arguments.pipeline_model_parallel_size
    settings = script_settings(_blocks(arguments), size * arguments.context_parallel_size)
    if parsed is not None:
        settings["restart_mode"] = "process"
    configure(settings)

    @resilient(finalize=[_forget_saves])
    def pretrain(round: Round) -> None:
        if parsed is not None:
            _adopt_rank(parsed, round)
        with LoopProgress(round, _finished_steps, uses_sections=arguments.enable_ft_package):
            original(*args, **kwargs)

    try:
        pretrain()
    finally:
        _forget_saves()


def _adopt_rank(args: Any, round: Round) -> None:
    """Update arguments that the script has parsed before this process had a rank."""
    if args.world_size != round.world_size:
        raise RuntimeError(
            f"the script parsed its arguments for {args.world_size} ranks, but this round has {round.world_size}: "
            "pass --active-world-size and --min-world-size to the launcher"
        )
    args.rank, args.local_rank = round.rank, round.local_rank
    _adopt(args, round)
    _ensure_signal_handler()


def _forget_saves() -> None:
    saves = _module("async_utils")
    queue = saves._async_calls_queue
    kill_workers(queue)
    saves._async_calls_queue = None if queue is None else type(queue)()
