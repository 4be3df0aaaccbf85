"""Shows the passes of Megatron's pipeline to a `PipelineTrace`, which finds the stage in which a NaN begins.

The patches exist only while a rejected step is rerun. They never fail a pass: without them, the trace finds no origin.
The schedule of `overlap_moe_expert_parallel_comm` calls neither function, and nor does the replay of a CUDA graph.
"""

import functools
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, cast

import torch
import torch.distributed as dist

from ...protocol.patching.patches import Call, Patches, imported_value
from ...worker_runtime.training.step_checker import Direction, PipelineTrace

SCHEDULES = "megatron.core.pipeline_parallel.schedules"


def observe_passes(patches: Patches, trace: PipelineTrace) -> None:
    """Report each forward and backward pass to `trace`, until `patches` ends."""
    with suppress(Exception):  # Bridge's `use_decentralized_pg` leaves these groups unset
        group = imported_value("megatron.core.parallel_state", "get_pipeline_model_parallel_group")()
        trace.ranks = dist.get_process_group_ranks(group)
    observer = _Observer(trace)
    schedules = sys.modules.get(SCHEDULES)
    for name, around in (("forward_step", observer.forward), ("backward_step", observer.backward)):
        if hasattr(schedules, name):
            # Not `wrap`: after a fault in the rerun, the round's own patches of the function may end before this one.
            patches.decorate(schedules, name, functools.partial(functools.partial, around))


class _Observer:
    def __init__(self, trace: PipelineTrace) -> None:
        self._trace = trace
        self._chunks: dict[int, int] = {}
        """The number of each model chunk, by its `id`. The first microbatch reaches the chunks in their order."""
        self._chunk_of: dict[int, int] = {}
        """The chunk that has computed each output, by the tensor's `id`. A backward pass gets no model."""

    def forward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        call = Call(original, list(args), kwargs)
        was_finite = _are_finite(call.get(4, "input_tensor"))
        result = original(*args, **kwargs)
        with suppress(Exception):
            chunk = self._number_of(call.get(2, "model"))
            for output in _tensors(result):
                self._chunk_of[id(output)] = chunk
            self._note(Direction.FORWARD, chunk, was_finite, result)
        return result

    def backward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        call = Call(original, list(args), kwargs)
        was_finite = _are_finite(call.get(2, "output_tensor_grad"))
        output = next(_tensors(call.get(1, "output_tensor")), None)
        chunk = self._chunk_of.get(id(output))
        result = original(*args, **kwargs)
        if chunk is not None:
            with suppress(Exception):
                self._note(Direction.BACKWARD, chunk, was_finite, result)
        return result

    def _number_of(self, model: Any) -> int:
        if not self._chunks:
            self._use_pipeline_of(model)
        return self._chunks.setdefault(id(model), len(self._chunks))

    def _use_pipeline_of(self, model: Any) -> None:
        while not hasattr(model, "pg_collection") and hasattr(model, "module"):
            model = model.module
        group = getattr(getattr(model, "pg_collection", None), "pp", None)
        if group is not None:
            self._trace.ranks = dist.get_process_group_ranks(group)

    def _note(self, direction: Direction, chunk: int, was_finite: torch.Tensor | None, outputs: object) -> None:
        is_finite = _are_finite(outputs)
        if was_finite is not None and is_finite is not None:
            self._trace.note(direction, chunk, was_finite & ~is_finite)


def _are_finite(values: object) -> torch.Tensor | None:
    """Return a boolean that is true if all tensors in `values` are finite, or None if that cannot be computed."""
    with suppress(Exception):  # for example, without free memory on the GPU
        is_finite = torch.ones((), dtype=torch.bool, device="cpu")
        for tensor in _tensors(values):
            is_finite = is_finite & tensor.detach().isfinite().all()
        return is_finite
    return None


def _tensors(values: object) -> Iterator[torch.Tensor]:
    """Yield the floating-point tensors in a pass's input or result, whose nesting differs between versions."""
    if isinstance(values, torch.Tensor):
        if values.is_floating_point():
            yield values
    elif isinstance(values, dict):
        yield from _tensors(list(cast("dict[object, object]", values).values()))
    elif isinstance(values, list | tuple):
        for each in cast("list[object]", values):
            yield from _tensors(each)
