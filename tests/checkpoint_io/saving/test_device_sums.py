"""The checksum that torch and NumPy compute alike."""

import pytest
import torch

from perdure.checkpoint_io.saving.device_sums import is_summable, sum_on_devices, sum_on_host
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


def test_only_whole_aligned_words_are_summed():
    row = torch.zeros(8)
    assert [is_summable(each) for each in (row[2:], row[1:7], row[:3], row[::2])] == [True, False, False, False]
