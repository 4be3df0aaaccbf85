"""The checksums that a device computes."""

import itertools

import pytest
import torch

from perdure.checkpoint_io.saving import device_sums
from perdure.checkpoint_io.saving.device_sums import hash_on_devices, is_summable, sum_on_devices, sum_on_host
from perdure.checkpoint_io.state.memory import view_of


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.complex64])
def test_both_sides_agree_and_notice_changes_that_keep_a_plain_sum(dtype):
    base = torch.randn(52, 36, generator=torch.Generator().manual_seed(0)).to(dtype)
    tensors = {"base": base, "negated": -base, "rolled": base.roll(1, 0), "swapped": base.clone(), "end": base.clone()}
    tensors["swapped"][0, :8] = base[0, :8].roll(4)
    tensors["end"][-1, -1] += 1
    found = sum_on_devices(tensors)
    assert found == {name: sum_on_host(view_of(each)) for name, each in tensors.items()}
    assert len(set(found.values())) == len(tensors)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_the_hash_tells_apart_all_signs_and_orders_but_no_layouts(monkeypatch, dtype):
    monkeypatch.setattr(device_sums, "_ROW", 4)
    monkeypatch.setattr(device_sums, "_BLOCK_BYTES", 32)
    base = torch.arange(1, 10, dtype=dtype)
    variants = [base * torch.tensor(signs, dtype=dtype) for signs in itertools.product((1, -1), repeat=9)]
    variants += [base[[*order, 0, 2, 4, 6]] for order in itertools.permutations((1, 3, 5, 7, 8))]
    assert len(set(hash_on_devices(dict(enumerate(variants))).values())) == len(variants)
    unaligned = torch.arange(25, dtype=dtype)[1:].view(3, 8)
    layouts = [unaligned, unaligned.clone(), unaligned.t().contiguous().t()]
    assert len(set(hash_on_devices(dict(enumerate(layouts))).values())) == 1


def test_only_whole_aligned_words_are_summed():
    row = torch.zeros(8)
    assert [is_summable(each) for each in (row[2:], row[1:7], row[:3], row[::2])] == [True, False, False, False]
