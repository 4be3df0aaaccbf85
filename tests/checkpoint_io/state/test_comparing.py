"""A sample depends only on a tensor's elements."""

import pytest
import torch

from perdure.checkpoint_io.state.comparing import sample_of


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.float32, torch.complex64, torch.complex128])
@pytest.mark.parametrize("shape", [(0, 3), (1, 1), (5, 7), (301, 77)])
def test_a_sample_is_the_same_for_any_layout_in_memory(dtype, shape):
    tensor = (torch.rand(shape[0] + 1, shape[1]) * 255).to(dtype)[1:]
    assert sample_of(tensor) == sample_of(tensor.t().contiguous().t())
    if dtype.is_complex:
        assert sample_of(tensor.conj()) == sample_of(tensor.conj().resolve_conj())
