"""The generations that TRL's online trainers keep for later steps (`steps_per_generation`, `num_iterations`).

TRL's own checkpoints lack them, so its resume generates again, with newer weights and other random numbers. perdure's
checkpoints hold each rank's generations, and TRL's count of micro-batches. That count cannot be derived from the step,
because the last step of an epoch may have fewer micro-batches.
"""

import io
import math
from typing import Any

import torch

from ...protocol.formats import require_format
from ...worker_runtime.training.data.dealing import length_of
from ...worker_runtime.training.data.loader_parts import samplers_of
from ...worker_runtime.training.data.resizing import log_once

OPTIONAL_INTERNALS = ("_buffered_inputs", "_step")

FORMAT = 1
LAYOUT = (
    "world_size",
    "per_device_train_batch_size",
    "gradient_accumulation_steps",
    "steps_per_generation",
    "num_iterations",
    "num_generations",
)
"""The arguments that decide which rank uses which generation in which step."""


def is_buffering(args: Any, step: int) -> bool:
    """Return whether TRL's own resume from `step` begins among the steps that share a generation."""
    return bool(step * args.gradient_accumulation_steps % _batches_per_generation(args))


def has_known_buffer(trainer: Any) -> bool:
    return hasattr(trainer.args, "steps_per_generation") and all(hasattr(trainer, each) for each in OPTIONAL_INTERNALS)


def generations_of(trainer: Any) -> dict[str, Any] | None:
    """Return this rank's part of a checkpoint, or None for a trainer that does not generate."""
    if not has_known_buffer(trainer):
        return None
    saved: dict[str, Any] = {"format": FORMAT, "layout": _layout(trainer.args), "count": trainer._step, "batches": []}
    if trainer._step % _batches_per_generation(trainer.args):
        # Bytes reach a replica for a rescue, whereas large tensors stay with their rank.
        batches: list[dict[str, Any]] = trainer._buffered_inputs or []
        file = io.BytesIO()
        torch.save([{name: each for name, each in batch.items() if torch.is_tensor(each)} for batch in batches], file)
        others = [{name: each for name, each in batch.items() if not torch.is_tensor(each)} for batch in batches]
        saved |= {"batches": others, "tensors": file.getvalue()}
    return saved


def restore_generations(trainer: Any, saved: dict[str, Any] | None) -> None:
    """Load a result of `generations_of`. If it does not fit the arguments, TRL generates again, which is logged."""
    args = trainer.args
    step = trainer.state.global_step
    if saved is not None:
        require_format("the record of the trainer's generations", saved["format"], FORMAT)
    if not has_known_buffer(trainer) or args.ignore_data_skip:  # the latter begins the epoch again
        return
    if saved is None:
        warn_if_buffering(args, step)
    elif changed := [name for name, each in _layout(args).items() if saved["layout"][name] != each]:
        if saved["batches"] or is_buffering(args, step):
            changes = ", ".join(f"{name} from {saved['layout'][name]} to {getattr(args, name)}" for name in changed)
            _warn(f"TRL generates again after step {step}, because the job has changed {changes}")
    else:
        tensors: list[dict[str, torch.Tensor]] = []
        if saved["batches"]:
            tensors = torch.load(io.BytesIO(saved["tensors"]), map_location="cpu", weights_only=True)
            tensors = [{name: each.to(args.device) for name, each in batch.items()} for batch in tensors]
        # TRL would replace the count if the buffer were None instead of empty.
        trainer._buffered_inputs = [others | each for others, each in zip(saved["batches"], tensors, strict=True)]
        trainer._step = saved["count"]


def skip_shuffles(trainer: Any, loader: Any) -> None:
    """Draw the orders of the epochs before TRL's own resume, whose sampler would begin with that of the first one."""
    batches = length_of(loader)
    if not batches or not getattr(trainer, "shuffle_dataset", False):
        return
    epochs = trainer.state.global_step // math.ceil(batches / trainer.args.gradient_accumulation_steps)
    for sampler in samplers_of(loader):
        if isinstance(getattr(sampler, "generator", None), torch.Generator) and not hasattr(sampler, "set_epoch"):
            for _ in range(epochs):
                next(iter(sampler), None)


def warn_if_buffering(args: Any, step: int) -> None:
    if is_buffering(args, step):
        _warn(f"the checkpoint of step {step} lacks the generations that the next step shares, so TRL generates again")


def _warn(reason: str) -> None:
    log_once(f"the resume is not exact: {reason}", "warning")


def _batches_per_generation(args: Any) -> int:
    return (getattr(args, "steps_per_generation", None) or 1) * (getattr(args, "num_iterations", None) or 1)


def _layout(args: Any) -> dict[str, Any]:
    return {name: getattr(args, name, None) for name in LAYOUT}
