"""Checks that a resume has restored the state of FP8's delayed scaling, which hardly affects the next loss.

That state is a scale and an amax history for each tensor that a layer quantizes. The other recipes compute their scales
from the tensor at hand, so they have none. Each rank hashes its own state before a save, and again before the first
step after the load. Transformer Engine waits for the GPU in both, and no other step runs any of this.

A correct resume must have the same hashes, so these leave out what a load may change:

- A layer creates its state in the first forward pass, or in a load. So an unused state counts as absent. Attention has
  such a state, which Megatron does not save.
- A history's first row has the *pending* amaxes, which the ranks have yet to reduce to their maximum. Megatron's
  checkpoint keeps only those of one replica, and its load computes those of the weights again. So of a weight's amax,
  it counts only whether there is one. An evaluation leaves further pending amaxes. Losing them changes the training
  only if one would have been the maximum, so such a resume is unverified.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from xxhash import xxh3_64

from ....protocol.optional.switches import RESUME_CHECK
from ....protocol.patching.patches import Call, Patches
from ....worker_runtime.resume_check.check import current_check
from ..protocols import Config
from .collectives import distributed
from .writer_choice import has_delayed_scaling

FORWARD = "scaling_fwd"
WEIGHTS = slice(1, None, 3)
"""The weights' columns of a forward history, which has an input, a weight and an output for each matrix product."""
LAYOUT = "layout"
SCALES = "scales"
HISTORIES = "amax histories"
PENDING = "pending amaxes"
LAYOUT_FIELDS = (
    *("fp8_recipe", "num_layers", "pipeline_model_parallel_size", "virtual_pipeline_model_parallel_size"),
    *("expert_model_parallel_size", "expert_tensor_parallel_size"),
)
"""With another value of one of these options, a rank has the state of other layers."""


def delayed_scalings(model: list[Any]) -> Iterator[tuple[int, str, Any]]:
    """Yield the number of a layer, a direction, and the object with its `scale` and `amax_history`."""
    metas = (module.fp8_meta for chunk in model for module in chunk.modules() if hasattr(module, "fp8_meta"))
    for number, meta in enumerate(metas):
        for direction in (FORWARD, "scaling_bwd"):
            if isinstance(getattr(meta.get(direction), "amax_history", None), torch.Tensor):
                yield number, direction, meta[direction]


def hash_fp8_state(model: list[Any], options: Any) -> dict[str, int]:
    """Return a hash of each part of this rank's state. options: the model's block of the configuration."""
    scalings = list(delayed_scalings(model))
    parts = _host_copies([tensor for *_, each in scalings for tensor in (each.scale, each.amax_history)])
    hashes = {SCALES: xxh3_64(), HISTORIES: xxh3_64(), PENDING: xxh3_64()}
    for number, direction, _ in scalings:
        scale = next(parts)
        history = next(parts)
        pending = history[0]
        if direction == FORWARD:
            pending[WEIGHTS] = pending[WEIGHTS] != 0
        for name, values, unused in ((SCALES, scale, 1), (HISTORIES, history[1:], 0), (PENDING, pending, 0)):
            if np.any(values != unused):
                hashes[name].update(f"{number} {direction}".encode() + values.tobytes())
    layout = [distributed.get_world_size(), *(getattr(options, name, None) for name in LAYOUT_FIELDS)]
    hashes[LAYOUT] = xxh3_64(repr(layout).encode())
    return {name: each.intdigest() for name, each in hashes.items()}


def _host_copies(tensors: list[torch.Tensor]) -> Iterator[Any]:
    """Yield a copy of each tensor as an array, with one transfer for all."""
    if tensors:
        joined = torch.cat([tensor.detach().flatten() for tensor in tensors]).cpu()
        for part, tensor in zip(joined.split_with_sizes([each.numel() for each in tensors]), tensors, strict=True):
            yield part.view(tensor.shape).numpy()


def has_unloadable_experts(options: Any) -> bool:
    """A layer with FP8 weights loads its state before Megatron's hook has merged the states of its experts."""
    has_grouped_weights = all(getattr(options, name, None) for name in ("fp8_param", "moe_grouped_gemm"))
    experts: int = getattr(options, "num_moe_experts", None) or 0
    return has_grouped_weights and experts > options.expert_model_parallel_size


def _has_fp8_state(model: list[Any], options: Any) -> bool:
    """The options count too, because a load that drops the state leaves no trace of it in the layers."""
    return has_delayed_scaling(options) or any(delayed_scalings(model))


@RESUME_CHECK.local()
def note_fp8_state(step: int, model: list[Any], options: Any) -> None:
    """Call this before Megatron saves `step`. Later, the transfer could queue behind the checkpoint's copy."""
    if _has_fp8_state(model, options):
        current_check().note_state(step, hash_fp8_state(model, options))


def check_before_first_step(loop: Any, patches: Patches, config: Config) -> None:
    """Compare the state with the saved one when Megatron's module `loop` begins its first step."""
    is_first = True

    @RESUME_CHECK.local()
    def before_step(call: Call) -> None:
        nonlocal is_first
        if is_first:
            is_first = False
            _check_resume(call.get(2, "model"), config.model)

    if hasattr(loop, "train_step"):
        patches.intercept(loop, "train_step", before_step)


def _check_resume(model: list[Any], options: Any) -> None:
    check = current_check()
    saved: Mapping[str, int] = check.saved_state
    if check.resumed_step is None or not (saved or _has_fp8_state(model, options)):
        return
    restored = hash_fp8_state(model, options)
    if saved.get(LAYOUT) != restored[LAYOUT]:
        check.note_unconfirmed("has no record of its FP8 scales and amax histories")
    elif lost := [name for name in (SCALES, HISTORIES) if saved.get(name) != restored[name]]:
        check.note_other_state(f"FP8 {' and '.join(lost)}")
    elif saved.get(PENDING) != restored[PENDING]:
        check.note_unconfirmed("lacks FP8 amaxes that had not reached its scales yet, such as those of an evaluation")
