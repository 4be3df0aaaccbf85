"""Derives the world sizes that Megatron accepts from its parallel layout and its batch sizes.

The world must consist of whole model replicas, for both the dense and the expert layers. Every global batch must
consist of whole microbatches on each replica, in training, during a ramp-up and in evaluation.
"""

import sys
from math import gcd, lcm
from typing import Any

from ...protocol.control.script_requests import GROUP_SIZE

OPTIONAL_INTERNALS = ("_set_moe_expert_tensor_parallel_default",)


def allowed_sizes(model: Any, train: Any, validation: Any, ddp: Any, dist: Any) -> dict[str, int]:
    """Return the settings that limit the world size. Each argument has the fields of Bridge's block of that name."""
    tensor = _size(model, "tensor_model_parallel_size")
    pipeline = _size(model, "pipeline_model_parallel_size")
    context = _size(model, "context_parallel_size")
    experts = _size(model, "expert_model_parallel_size")
    replica = tensor * pipeline * context
    if getattr(getattr(model, "dist_train", None), "use_dist_train", False):
        return {}  # these sizes describe only the language model's part of the world
    eval_replica = tensor * pipeline * _size(dist, "eval_context_parallel_size", context)
    # An unset size is 1 in newer versions of Bridge, and the tensor parallel size elsewhere.
    providers = sys.modules.get("megatron.bridge.training.initialize")
    is_one = experts > 1 and hasattr(providers, "_set_moe_expert_tensor_parallel_default")
    expert_replica = experts * pipeline * _size(model, "expert_tensor_parallel_size", 1 if is_one else tensor)
    instances = _size(ddp, "num_distributed_optimizer_instances")
    expert_instances = _size(ddp, "expert_num_distributed_optimizer_instances", instances)
    multiple = lcm(replica, eval_replica, tensor * pipeline * instances, expert_replica * expert_instances)

    micro = _size(train, "micro_batch_size")
    whole = _size(train, "global_batch_size", 0)
    largest = 0
    if not getattr(train, "decrease_batch_size_if_needed", False):
        largest = gcd(whole, *_ramp_up(train)) // micro * replica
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


def _ramp_up(train: Any) -> list[int]:
    """Return the first batch size and its increment, unless this version of megatron-core ignores them."""
    calculators = sys.modules.get("megatron.core.num_microbatches_calculator")
    if not hasattr(calculators, "RampupBatchsizeNumMicroBatchesCalculator"):
        return []
    given: list[Any] = getattr(train, "rampup_batch_size", None) or []
    return [int(each) for each in given[:2]] if given and int(given[0]) != train.global_batch_size else []
