"""What all ranks of Megatron do together around a checkpoint."""

from collections.abc import Callable
from typing import Any

import torch

from ....protocol.errors import PerdureError
from ....worker_runtime.training.job_requests import ScriptRefused, refuse_script

distributed: Any = torch.distributed


class CannotResume(PerdureError, RuntimeError):
    """Megatron cannot continue the training exactly, and a restart would not change that."""


def refuse_resume(why: str) -> ScriptRefused:
    """Forbid a restart, and return the error to raise. All ranks must call this."""
    if distributed.get_rank() == 0:
        refuse_script(why)
    distributed.barrier()
    return ScriptRefused(why)


def from_rank_zero[T](function: Callable[[], T]) -> T:
    """Call `function` on rank 0, and return its result on all ranks. Nodes may see a shared directory differently."""
    result: list[Any] = [function() if distributed.get_rank() == 0 else None]
    distributed.broadcast_object_list(result, src=0)
    return result[0]


def gathered[T](value: T, group: object = None) -> list[T]:
    """Return each rank's `value`. torch waits for the GPU three times per rank, which takes long in a large world."""
    values = [value] * int(distributed.get_world_size(group))
    distributed.all_gather_object(values, value, group=group)
    return values


def first_of_any_rank[T](reason: T | None) -> T | None:
    """Return the lowest rank's `reason`, or None if no rank has one. This is a collective call."""
    world_size = distributed.get_world_size()
    first = lowest(distributed.get_rank() if reason else world_size)
    if first == world_size:
        return None
    result = [reason]
    distributed.broadcast_object_list(result, src=first)
    return result[0]


def on_any_rank(condition: bool) -> bool:
    """Return whether `condition` is true on some rank. This is a collective call."""
    return lowest(int(not condition)) == 0


def ranks_with(condition: bool) -> list[int]:
    """Return the ranks on which `condition` is true. This is a collective call."""
    flags = torch.zeros(distributed.get_world_size(), dtype=torch.int32)
    flags[distributed.get_rank()] = condition
    flags = flags.to(_device())
    distributed.all_reduce(flags)
    return [rank for rank, flag in enumerate(flags.cpu().numpy()) if flag]


def _device() -> str:
    is_on_gpu = torch.cuda.is_available() and distributed.get_backend() != "gloo"
    return "cuda" if is_on_gpu else "cpu"


def lowest(number: int) -> int:
    """Return the minimum of all ranks' numbers."""
    tensor = torch.tensor(number, device=_device())
    distributed.all_reduce(tensor, op=distributed.ReduceOp.MIN)
    return int(tensor)
