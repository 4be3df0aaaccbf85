"""Runs the body of Megatron Bridge's `pretrain()` as a resilient function.

Every round gets a new `GlobalState`, and the configuration as the script built it. Bridge's setup stores the model's
callbacks, the tokenizer, timers and sizes that depend on the world size in the configuration, so a round must not
inherit it from the previous one.
"""

import functools
from collections.abc import Callable
from dataclasses import is_dataclass
from importlib import import_module
from typing import Any, cast

from ... import Round, configure, resilient
from .bridge_checkpoints import CHECKPOINT_SEAMS, BridgeSaves, install_saves
from .progress import HOOK_SEAMS, SIGNAL_HANDLER_SEAMS, LoopProgress, decide_exit, install_hooks, refuse_nesting
from .reruns import RERUN_SEAMS, install_reruns
from .save_workers import kill_workers, tracking_workers
from .seams import check, replace, skipped
from .settings import adopt_job_settings, is_enabled, script_settings, warn_of_lost_progress

TRAINING = "megatron.bridge.training"
BRIDGE_SEAMS = {
    f"{TRAINING}.pretrain": ("_pretrain(state)", "runtime_config_update"),
    f"{TRAINING}.inprocess_restart": ("maybe_wrap_for_inprocess_restart(train_fn)",),
    f"{TRAINING}.train": ("checkpoint_and_decide_exit(state)",),
    f"{TRAINING}.fault_tolerance": (*HOOK_SEAMS, "on_checkpoint_loaded(is_local_chkpt, global_state)"),
    f"{TRAINING}.state": (
        "NVRxStragglerDetectionManager",
        "GlobalState.async_calls_queue",
        "GlobalState.initialize_async_checkpoint_worker",
    ),
    f"{TRAINING}.checkpointing": CHECKPOINT_SEAMS,
    f"{TRAINING}.utils.sig_utils": SIGNAL_HANDLER_SEAMS,
    **RERUN_SEAMS,
}
BLOCKS = ("ft", "nvrx_straggler", "inprocess_restart", "rerun_state_machine", "train", "checkpoint")


def _module(name: str) -> Any:
    return import_module(f"{TRAINING}.{name}")


@functools.cache
def install() -> None:
    """Replace Bridge's seams, once. Raises UnsupportedVersion."""
    check("Megatron Bridge", "0.3.1 and 0.8.0", BRIDGE_SEAMS)
    pretrain, state, fault_tolerance = _module("pretrain"), _module("state"), _module("fault_tolerance")
    # `pretrain` would derive sizes from WORLD_SIZE, which is known only inside a round.
    replace(pretrain, "_pretrain", functools.partial(_run_resiliently, pretrain.runtime_config_update))
    replace(pretrain, "runtime_config_update", skipped)
    if hasattr(pretrain, "_cleanup_after_pretrain_failure"):  # it would abort the groups before the fault is reported
        replace(pretrain, "_cleanup_after_pretrain_failure", skipped)
    replace(_module("inprocess_restart"), "maybe_wrap_for_inprocess_restart", _without_wrapper)
    replace(_module("train"), "checkpoint_and_decide_exit", _decide_exit)
    replace(state.GlobalState, "initialize_async_checkpoint_worker", tracking_workers)
    state.NVRxStragglerDetectionManager = functools.partial(skipped, None)
    install_hooks(fault_tolerance, _module("utils.sig_utils").DistributedSignalHandler)
    install_saves(_module("checkpointing"), fault_tolerance)
    install_reruns()


def _without_wrapper(original: object, train_fn: Any, *args: object, **kwargs: object) -> tuple[Any, None]:
    return train_fn, None  # without a store, Bridge finds the round's store by MASTER_PORT


def _decide_exit(original: Callable[..., bool], state: Any, *args: Any, **kwargs: Any) -> bool:
    return decide_exit(state.train_state.step, state.cfg.train, lambda: original(state, *args, **kwargs))


def _run_resiliently(
    finalize_config: Callable[[Any], None], original: Callable[..., None], state: Any, *args: Any, **kwargs: Any
) -> None:
    refuse_nesting()
    config, latest = state.cfg, state
    blocks = {name: getattr(config, name) for name in BLOCKS}
    model_parallel_size = 1
    for kind in ("tensor_model", "pipeline_model", "context"):
        model_parallel_size *= getattr(config.model, f"{kind}_parallel_size", None) or 1
    configure(script_settings(blocks, model_parallel_size))
    snapshot = ConfigSnapshot(config)

    def forget_round() -> None:
        nonlocal latest
        kill_workers(latest.async_calls_queue)
        if (writer := getattr(latest, "_tensorboard_logger", None)) is not None:
            writer.close()
        latest = state
        snapshot.restore()

    @resilient(finalize=[forget_round])
    def pretrain(round: Round) -> None:
        nonlocal latest
        adopt_job_settings(blocks, round)
        warn_of_lost_progress(config.checkpoint, round)
        finalize_config(config)
        latest = type(state)()
        latest.cfg, latest.start_time = config, state.start_time
        progress = LoopProgress(round, lambda: latest.train_state.step, uses_sections=is_enabled(blocks, "ft"))
        with progress, BridgeSaves(round):
            original(latest, *args, **kwargs)

    try:
        pretrain()
    finally:
        kill_workers(latest.async_calls_queue)


class ConfigSnapshot:
    """The contents of a tree of dataclasses, lists and dicts, which can be restored in place.

    The script may hold references into the tree, so it is not replaced by a copy. Other objects are not looked into.
    """

    def __init__(self, root: object) -> None:
        self._contents: dict[int, tuple[Any, Any]] = {}
        waiting = [root]
        while waiting:
            node = waiting.pop()
            if is_dataclass(node) and not isinstance(node, type):
                node = getattr(node, "__dict__", None)
            if type(node) in (dict, list) and id(node) not in self._contents:
                container = cast(Any, node)
                self._contents[id(node)] = container, container.copy()
                waiting += container.values() if hasattr(container, "values") else container

    def restore(self) -> None:
        for container, contents in self._contents.values():
            container.clear()
            container.update(contents) if hasattr(container, "update") else container.extend(contents)
