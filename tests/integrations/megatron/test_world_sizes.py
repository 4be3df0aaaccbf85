"""The world sizes that follow from Megatron's configuration."""

from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.world_sizes import allowed_sizes


@pytest.mark.parametrize(
    ("fields", "sizes"),
    [
        ({}, [1, 2, 3, 4, 6, 12]),
        ({"tensor_model_parallel_size": 2, "context_parallel_size": 2}, [4, 8, 12]),
        ({"expert_model_parallel_size": 4}, [4, 12]),
        ({"expert_model_parallel_size": 3, "tensor_model_parallel_size": 2}, [6, 12]),
        (
            {"expert_model_parallel_size": 4, "tensor_model_parallel_size": 2, "expert_tensor_parallel_size": 1},
            [4, 8, 12],
        ),
        ({"eval_global_batch_size": 8}, [1, 2, 4]),
        ({"num_distributed_optimizer_instances": 3}, [3, 6, 12]),
        ({"decrease_batch_size_if_needed": True, "pipeline_model_parallel_size": 2}, [2, 4, 6, 8, 10, 12]),
        ({"expert_model_parallel_size": 5}, [5, 10]),
    ],
)
def test_sizes_up_to_twelve(fields, sizes):
    block = SimpleNamespace(global_batch_size=24, micro_batch_size=2, **fields)
    settings = allowed_sizes(SimpleNamespace(model=block, train=block, validation=block, ddp=block, dist=block))
    multiple, largest = settings.get("world_size_multiple_of", 1), settings.get("world_size_divisor_of", 0)
    assert [size for size in range(multiple, 13, multiple) if largest % size == 0] == sizes
