"""Derives the world sizes that Megatron accepts from its parallel layout and its batch sizes.

The world must consist of whole model replicas, for both the dense and the expert layers. Every global batch must
consist of whole microbatches on each replica, in training and in evaluation.
"""

from math import gcd, lcm
from typing import Any

from ...protocol.control.script_requests import GROUP_SIZE


def allowed_sizes(config: object) -> dict[str, int]:
    """Return the settings that limit the world size. config: see `Framework.config`."""
    names = ("model", "train", "validation", "ddp", "dist")
    model, train, validation, ddp, dist = (getattr(config, name, None) for name in names)
    tensor = _size(model, "tensor_model_parallel_size")
    pipeline = _size(model, "pipeline_model_parallel_size")
    context = _size(model, "context_parallel_size")
    experts = _size(model, "expert_model_parallel_size")
    replica = tensor * pipeline * context
    if getattr(getattr(model, "dist_train", None), "use_dist_train", False):
        return {}  # these sizes describe only the language model's part of the world
    eval_replica = tensor * pipeline * _size(dist, "eval_context_parallel_size", context)
    # Bridge's default is 1 with expert parallelism, and the tensor parallel size without it.
    expert_replica = experts * pipeline * _size(model, "expert_tensor_parallel_size", 1 if experts > 1 else tensor)
    instances = _size(ddp, "num_distributed_optimizer_instances")
    expert_instances = _size(ddp, "expert_num_distributed_optimizer_instances", instances)
    multiple = lcm(replica, eval_replica, tensor * pipeline * instances, expert_replica * expert_instances)

    micro = _size(train, "micro_batch_size")
    whole = _size(train, "global_batch_size", 0)
    largest = 0
    if not getattr(train, "decrease_batch_size_if_needed", False):
        largest = whole // micro * replica
    if hasattr(validation, "eval_global_batch_size"):
        microbatches = _size(validation, "eval_global_batch_size", whole) // _size(
            validation, "eval_micro_batch_size", micro
        )
        largest = gcd(largest, microbatches * eval_replica)
    settings = {"world_size_multiple_of": multiple} if multiple > 1 else {}
    # If no size fits, Megatron's own error explains why.
    return settings | ({"world_size_divisor_of": largest} if largest and largest % multiple == 0 else {})


def group_size(model: Any) -> dict[str, int]:
    """Return the entry for `perdure.configure` that shows whether the job has groups which belong on one node."""
    kinds = ("tensor_model", "context", "expert_model")
    return {GROUP_SIZE: max(_size(model, f"{kind}_parallel_size") for kind in kinds)}


def _size(block: Any, name: str, default: int = 1) -> int:
    return getattr(block, name, None) or default
