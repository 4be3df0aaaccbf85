"""Samples of tensors of all layouts."""

import pytest
import torch
from torch import nn

from perdure.worker_runtime.rank.rescue.sampling import Sampler, sample
from perdure.worker_runtime.rank.rescue.snapshot import Snapshot
from perdure.worker_runtime.rank.rescue.watching import TensorWatch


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
    watch = TensorWatch(snapshot)
    assert not watch.changed(snapshot)
    tensor.data.fill_(1)
    assert watch.changed(snapshot)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.float32, torch.complex128])
@pytest.mark.parametrize("offset", [0, 1])
def test_the_sample_of_a_short_tensor_is_its_bytes_at_any_alignment(dtype, offset):
    data = bytes(range(1, 33))
    assert sample([torch.frombuffer(bytearray(offset) + data, dtype=dtype, offset=offset)]) == data


def test_a_sample_covers_the_last_rows_and_stays_inside_its_view():
    memory = torch.zeros(2, 1024, 1024)
    snapshot = Snapshot(large=[memory[0], memory[1, :, :8]])
    watch = TensorWatch(snapshot)
    memory.data[1, :, 8:] = 1
    assert not watch.changed(snapshot)
    memory.data[0, -64:, 1:] = 1
    assert watch.changed(snapshot)


def test_a_sampler_follows_tensors_that_move_shrink_or_lose_their_storage():
    memory = torch.arange(32, dtype=torch.uint8)
    tensor = memory[:16]
    sampler = Sampler()
    assert sampler.sample([tensor]) == bytes(range(16))
    tensor.data = memory[:8]
    assert sampler.sample([tensor]) == bytes(range(8))
    tensor.data = memory[:16:2]
    assert sampler.sample([tensor]) == bytes(range(0, 16, 2))
    tensor.data = memory[8:16]
    assert sampler.sample([tensor]) == bytes(range(8, 16))
    memory.untyped_storage().resize_(0)
    assert sampler.sample([tensor]) == b""
