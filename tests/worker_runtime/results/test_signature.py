"""Signatures differ whenever bits differ. The weighted sum for GPUs is tested on the CPU."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from perdure.worker_runtime.results.signature import COLUMNS, PIECE_ROWS, signature, weighted_sum


def summed(values: Tensor) -> Tensor:
    return weighted_sum(values.view(torch.int32))


@pytest.mark.parametrize("sign", [signature, summed])
@pytest.mark.parametrize("size", [1, 7, COLUMNS, 3 * COLUMNS + 5])
def test_each_change_is_seen(sign: Callable[[Tensor], Tensor], size: int) -> None:
    values = torch.randn(size)
    before = sign(values)
    assert sign(values.clone()) == before
    bits = values.view(torch.int32)
    for place in {0, size // 2, size - 1}:
        for bit in (0, 22, 31):
            bits[place] ^= -(1 << 31) if bit == 31 else 1 << bit
            assert sign(values) != before
            bits[place] ^= -(1 << 31) if bit == 31 else 1 << bit
    assert sign(values) == before
    if size > 1:
        assert sign(values.flip(0)) != before


def test_every_kind_of_tensor_has_a_signature() -> None:
    kinds = [torch.bfloat16, torch.float64, torch.complex64, torch.int64, torch.bool, torch.float8_e4m3fn]
    for kind in kinds:
        value = torch.ones(3, 5).to(kind)
        assert signature(value.T) == signature(value.T.clone())
        assert signature(value) != signature(torch.zeros(3, 5).to(kind))
    for value in (torch.zeros(0), torch.tensor(1.0), torch.eye(3).to_sparse()):
        assert signature(value).shape == ()
    assert signature(torch.tensor(0.0)) != signature(torch.tensor(-0.0))


def test_a_signature_depends_only_on_values_and_leaves_the_tensor_unchanged() -> None:
    """The gradient of a sum is an expanded tensor, and FSDP frees storage after its signature was computed."""
    for value in (torch.ones(1).expand(5), torch.arange(10.0)[::2], torch.ones(3, dtype=torch.complex64).conj().imag):
        assert signature(value) == signature(value.clone(memory_format=torch.contiguous_format).resolve_neg())
    values = torch.ones(5)
    signature(values)
    values.untyped_storage().resize_(0)


def test_a_tensor_without_memory_of_its_own_is_not_read_at_address_zero() -> None:
    from torch.distributed._functional_collectives import AsyncCollectiveTensor
    from torch.testing._internal.logging_tensor import LoggingTensor

    values = torch.ones(3)
    assert signature(AsyncCollectiveTensor(values)) == signature(values)
    assert int(signature(LoggingTensor(values))) != int(signature(LoggingTensor(-values)))


def test_a_large_tensor_is_summed_in_pieces_with_the_same_result() -> None:
    """torch converts the whole input of an int64 sum first, which takes four times the memory of a 16-bit tensor."""
    sizes: list[int] = []

    class Sizes(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            if function.overloadpacket is torch.ops.aten.sum:
                sizes.append(args[0].numel())
            return function(*args, **kwargs or {})

    rows = 2 * PIECE_ROWS + 3
    values = torch.randint(-(1 << 15), 1 << 15, (rows, COLUMNS), dtype=torch.int16)
    with Sizes():
        found = weighted_sum(values.view(-1))
    assert max(sizes) == PIECE_ROWS * COLUMNS
    assert found == (values * (2 * (torch.arange(rows)[:, None] + rows * torch.arange(COLUMNS)) + 1)).sum()
