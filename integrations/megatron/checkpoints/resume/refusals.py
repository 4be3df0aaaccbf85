"""Distinguishes a load that refuses the job's options from one that has met a fault.

Neither a restart nor an older checkpoint helps against a refusal, so it ends the job at once. Megatron has no type for
such errors, and their texts change with each version. An error counts as a refusal if all of this holds:

1. Megatron has raised it, or the code of torch that fits a checkpoint to a state. An error of the script, of a file's
   reader or of a collective comes from elsewhere. So does damage, because `verified_reads.py` checks all that is read.
2. It does not point to the storage, the memory, a GPU or another rank.
3. An option that can shape the state differs from the checkpoint's, or Megatron's own comparison of them has failed.

Predicting the refusal from the options was rejected, because each version of Megatron accepts other changes.
The ranks may fail at different points of a load, so nothing here is a collective call.
"""

import os
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch.distributed.checkpoint

from .....checkpoint_io.format.extra_files import EXTRA_FILES, unpack_files
from .....checkpoint_io.format.names import committed_name
from .....checkpoint_io.restore.plan import StateMismatch
from .....protocol.host.text import first_few, shortened
from .....worker_runtime import Round
from .....worker_runtime.training.checkpointer import checkpointer_of
from .....worker_runtime.training.runtime_notes import chain, points_to_machine
from ...protocols import CheckpointOptions
from ..directory import RELEASE, RUN_CONFIG, has_trackers, tracked_step
from ..framework import Framework
from ..job_save import ConfigurationMismatch

DcpError: type[BaseException] = vars(torch.distributed.checkpoint)["CheckpointException"]
TORCH_MATCHERS = ("distributed/checkpoint/default_planner.py", "optim/", "nn/")
"""The files of torch that compare saved names and shapes with those of a state."""
COMPARISON = "check_checkpoint_args"
BLOCKS = ("model", "peft", "tokenizer", "optimizer", "ddp")
OPTIMIZER_BLOCKS = ("optimizer.", "ddp.")
SIZES = ("model_parallel_size", "tensor_parallel_size")
"""The endings of the options that divide the model. The data and context parallel sizes do not."""
RESHARDABLE = "dist_ckpt_optim_fully_reshardable"
CHANGES_SHOWN = 8
ERROR_LIMIT = 300
"""The characters of Megatron's error that a refusal quotes. The traceback has the rest."""

Options = Mapping[str, Any]
"""A checkpoint's options, by block and name, as in its run_config.yaml."""


class Change(NamedTuple):
    """An option with another value than in the checkpoint. path: its block and its name, such as `model.num_layers`."""

    path: str
    value: object
    saved: object


def option_name(framework: Framework, path: str) -> str:
    """Like `Framework.option`, for an option of any block, such as `optimizer.lr`."""
    block, _, name = path.rpartition(".")
    return framework.option(name).replace("checkpoint.", f"{block}.")


def load_or_refuse[T](
    load: Callable[[], T], framework: Framework, read_options: Callable[[], Options], *, loads_optimizer: bool
) -> T:
    """Call `load`. Raises ConfigurationMismatch in place of an error with which it refuses the job's options.

    read_options: returns the options of the checkpoint. It is called only after an error.
    """
    try:
        return load()
    except (Exception, DcpError) as error:
        if refusal := _refusal_of(error, framework, read_options, loads_optimizer=loads_optimizer):
            raise refusal from error
        raise


def _refusal_of(
    error: BaseException, framework: Framework, read_options: Callable[[], Options], *, loads_optimizer: bool
) -> ConfigurationMismatch | None:
    if not isinstance(error, StateMismatch) and not is_megatrons_objection(error):
        return None
    saved: Options = {}
    changes: list[Change] = []
    with suppress(Exception, DcpError):  # the storage may be at fault, or the checkpoint records no options
        saved = read_options()
        changes = changes_from(saved, _live_options(framework, saved))
    has_compared = any(frame.name == COMPARISON for frame in traceback.extract_tb(error.__traceback__))
    if not changes and not has_compared:
        return None
    fix = "Restore the options of that checkpoint"
    reason = f". Its error is {_summary(error)}"
    without_optimizer = f"or do without the optimizer's state: {framework.option('load_optim', value=False)}"
    if loads_optimizer and _has_other_sizes(changes) and not _is_reshardable(saved):
        fix = (
            f"Other parallel sizes need a checkpoint that was saved with {framework.option(RESHARDABLE)}. Save one "
            f"with that option and the earlier sizes, {without_optimizer}"
        )
        reason = ""  # Megatron's text advises an option that does not help
    elif loads_optimizer and (_has_other_sizes(changes) or _has_only_other_optimizer(changes)):
        fix += f", {without_optimizer}"
    texts = [f"{option_name(framework, path)} is {value} instead of {before}" for path, value, before in changes]
    listed = f": {first_few(texts, CHANGES_SHOWN)}" if texts else ""
    return ConfigurationMismatch(
        f"{framework.name} cannot load its checkpoint with the job's options{listed}. {fix}{reason}"
    )


# ---- the error --------------------------------------------------------------------------------------------------


def is_megatrons_objection(error: BaseException) -> bool:
    """Whether an error and all its causes fulfil the first two conditions."""
    torch_root = os.path.dirname(torch.__file__)
    packages = (os.path.join(path, "") for path in sys.modules["megatron"].__path__)
    places = (*packages, *(os.path.join(torch_root, name) for name in TORCH_MATCHERS))
    for cause, frames in _failures_in(error):
        if points_to_machine(cause) or not frames or not frames[-1].filename.startswith(places):
            return False
    return True


def _failures_in(error: BaseException) -> Iterator[tuple[BaseException, traceback.StackSummary]]:
    """Yield an error and its causes with their frames. torch's `CheckpointException` stands for those of all ranks."""
    for cause in chain(error):
        if isinstance(cause, DcpError):
            yield from cast(Any, cause).failures.values()
        else:
            yield cause, traceback.extract_tb(cause.__traceback__)


def _summary(error: BaseException) -> str:
    first, _ = next(_failures_in(error))
    text = " ".join(str(first).split())
    return f"{type(first).__name__}: {shortened(text, ERROR_LIMIT)}"


# ---- the options ------------------------------------------------------------------------------------------------


def changes_from(saved: Options, live: Mapping[str, object]) -> list[Change]:
    """Compare the options that can shape a state, the parallel sizes first. live: the job's object for each block."""
    changes = [change for block in BLOCKS for change in _compare(block, saved.get(block), live.get(block))]
    return sorted(changes, key=lambda change: not change.path.endswith(SIZES))


def _compare(path: str, saved: object, live: object) -> Iterator[Change]:
    if isinstance(saved, dict):
        for name, value in cast(Options, saved).items():
            if not name.startswith("_") and hasattr(live, name):
                yield from _compare(f"{path}.{name}", value, getattr(live, name))
        return
    if isinstance(live, tuple):
        live = list(cast(tuple[object, ...], live))
    if _can_shape_state(saved) and _can_shape_state(live) and saved != live:
        yield Change(path, live, saved)


def _can_shape_state(value: object) -> bool:
    """No float does. `learning_rates.py` answers for the rates and the schedule."""
    if isinstance(value, list):
        return all(map(_can_shape_state, cast(list[object], value)))
    return value is None or type(value) in (bool, int, str)


def _has_other_sizes(changes: list[Change]) -> bool:
    return any(change.path.endswith(SIZES) for change in changes)


def _has_only_other_optimizer(changes: list[Change]) -> bool:
    return bool(changes) and all(change.path.startswith(OPTIMIZER_BLOCKS) for change in changes)


def _is_reshardable(saved: Options) -> bool:
    optimizer: Options = saved.get("optimizer") or {}
    checkpoint: Options = saved.get("checkpoint") or {}
    is_distributed = optimizer.get("use_distributed_optimizer") or optimizer.get("optimizer", "adam") != "adam"
    return not is_distributed or bool(checkpoint.get(RESHARDABLE))


def _live_options(framework: Framework, saved: Options) -> dict[str, object]:
    """Return the objects from which Megatron would save the options that `saved` has."""
    megatron = framework.checkpointing
    if "args" in saved and hasattr(megatron, "get_args") and megatron.get_args() is not None:
        return dict.fromkeys(BLOCKS, cast(object, megatron.get_args()))
    container = megatron.get_run_config() if hasattr(megatron, "get_run_config") else framework.config
    return {block: getattr(container, block, None) for block in BLOCKS}


def options_in(checkpoint: Path) -> Options:
    """Return the options of a checkpoint in one of Megatron's directories."""
    if (checkpoint / RUN_CONFIG).exists():
        return import_module("yaml").safe_load((checkpoint / RUN_CONFIG).read_bytes())
    # Before version 0.21, Megatron-LM saves only its arguments, which include paths and counters.
    common = import_module("megatron.core.dist_checkpointing").load_common_state_dict(str(checkpoint))
    arguments = cast(Options, vars(common["args"]))
    model = [field.name for field in fields(import_module("megatron.core.transformer").TransformerConfig)]
    model += ["num_experts", "padded_vocab_size", "untie_embeddings_and_output_weights", "position_embedding_type"]
    if not arguments.get("group_query_attention"):  # the loop of version 0.19 then overwrites this argument
        model.remove("num_query_groups")
    optimizer = [field.name for field in fields(import_module("megatron.core.optimizer").OptimizerConfig)]
    blocks = {"model": model, "optimizer": [name for name in optimizer if name not in model]}
    options = {block: {name: arguments[name] for name in names if name in arguments} for block, names in blocks.items()}
    return options | {"args": arguments, "checkpoint": arguments}


def restored_options(round: Round) -> Options:
    """Return the options of `round.resume`, which perdure's writer has saved."""
    entries: dict[str, Any] = {EXTRA_FILES: None}
    checkpointer_of(round).restorer.read(entries, partial=True, rank=0)
    return import_module("yaml").safe_load(unpack_files(entries[EXTRA_FILES])[RUN_CONFIG])


def options_beside_local(options: CheckpointOptions) -> Options:
    """Megatron's local save records no options, so return those of the latest durable checkpoint in their place."""
    saved = named_options(options.save, options)
    if _is_reshardable(saved):  # it may load where the local one does not, so the job must get to try it
        return _without_sizes(saved)
    return saved


def _without_sizes(saved: Options) -> Options:
    options = {name: value for name, value in saved.items() if not name.endswith(SIZES)}
    for name, value in options.items():
        if isinstance(value, dict):
            options[name] = _without_sizes(cast(Options, value))
    return options


def named_options(root: str | None, options: CheckpointOptions) -> Options:
    return options_in(named_checkpoint(root, options))


def named_checkpoint(root: str | None, options: CheckpointOptions) -> Path:
    """Return the checkpoint that Megatron loads from `root`, which may also be that checkpoint."""
    path = Path(str(root))
    if not has_trackers(path):
        return path
    step = options.ckpt_step or tracked_step(path)
    if step < 0 and (path / RELEASE).exists():
        return path / RELEASE
    return path / committed_name(max(step, 0))
