"""Samples of tensors of all layouts."""

import pytest
import torch
from torch import nn

from perdure.worker_runtime.rank.rescue.snapshot import Snapshot
from perdure.worker_runtime.rank.rescue.watching import TensorWatch, sample


class Subclass(nn.Parameter):
    pass


TENSORS = {
    "scalar": lambda: torch.zeros(()),
    "transposed": lambda: torch.zeros(512, 256).T,
    "columns": lambda: torch.zeros(512, 256)[:, 3:9],
    "channels last": lambda: torch.zeros(8, 16, 3, 3).to(memory_format=torch.channels_last),
    "float8": lambda: torch.zeros(999, dtype=torch.float8_e4m3fn),
    "subclass": lambda: Subclass(torch.zeros(999)),
}


@pytest.mark.parametrize("kind", TENSORS)
def test_a_write_through_data_is_found(kind):
    tensor = TENSORS[kind]()
    others = [torch.zeros(0, 3), torch.zeros(3, device="meta"), nn.UninitializedParameter(), torch.eye(2).to_sparse()]
    snapshot = Snapshot(large=[*others, tensor, torch.zeros(1).expand(10**6)])
    watch = TensorWatch(snapshot, is_thorough=False)
    assert not watch.changed()
    tensor.data.fill_(1)
    assert watch.changed()


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.float32, torch.complex128])
@pytest.mark.parametrize("offset", [0, 1])
def test_the_sample_of_a_short_tensor_is_its_bytes_at_any_alignment(dtype, offset):
    data = bytes(range(1, 33))
    assert sample([torch.frombuffer(bytearray(offset) + data, dtype=dtype, offset=offset)]) == data


def test_a_sample_covers_the_last_rows_and_stays_inside_its_view():
    memory = torch.zeros(2, 1024, 1024)
    snapshot = Snapshot(large=[memory[0], memory[1, :, :8]])
    watch = TensorWatch(snapshot, is_thorough=False)
    memory.data[1, :, 8:] = 1
    assert not watch.changed()
    memory.data[0, -64:, 1:] = 1
    assert watch.changed()


def test_a_sample_follows_tensors_that_move_shrink_or_lose_their_storage():
    memory = torch.arange(32, dtype=torch.uint8)
    tensor = memory[:16]
    assert sample([tensor]) == bytes(range(16))
    tensor.data = memory[:8]
    assert sample([tensor]) == bytes(range(8))
    tensor.data = memory[:16:2]
    assert sample([tensor]) == bytes(range(0, 16, 2))
    tensor.data = memory[8:16]
    assert sample([tensor]) == bytes(range(8, 16))
    memory.untyped_storage().resize_(0)
    assert sample([tensor]) == b""


def test_samples_keep_the_order_on_which_stored_hashes_depend():
    kinds = torch.int8, torch.int16, torch.uint8, torch.int8
    tensors = [torch.tensor([number], dtype=dtype) for number, dtype in enumerate(kinds, 1)]
    assert list(sample([*tensors, torch.tensor([5, 0, 6], dtype=torch.int8)[::2]])) == [5, 6, 1, 3, 4, 2, 0]
