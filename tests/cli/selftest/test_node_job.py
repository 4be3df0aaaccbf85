"""The environment of a self-test's jobs."""

import pytest

from perdure.cli.selftest.node_job import allocator_defaults


def test_gpus_get_expandable_segments():
    assert allocator_defaults({}, "nccl") == {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}
    assert allocator_defaults({}, "gloo") == {}


@pytest.mark.parametrize("name", ["PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF"])
@pytest.mark.parametrize("value", ["expandable_segments:False", "backend:cudaMallocAsync", ""])
def test_any_allocator_setting_of_the_user_stays_in_effect(name, value):
    assert allocator_defaults({name: value}, "nccl") == {}
