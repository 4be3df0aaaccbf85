"""The model, optimizer and data of the self-test's default job. Each instance trains to the same bits.

NCCL does not promise the same order of a sum in a new communicator, and least of all with NVLink SHARP. Fixing its
algorithm would hide what a default job uses. Instead, each row of a weight gets its gradient from only one rank. The
other ranks add zeros, which gives the same bits in any order.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from .ranks import dist

BATCH_SIZE = 8
EPOCH_STEPS = 100
"""More than the job trains, because perdure may save an extra checkpoint before the end of an epoch."""
LOADER_WORKERS = 2


@dataclass(frozen=True, slots=True)
class ModelSize:
    layers: int
    width: int
    sequence_length: int


SMALL = ModelSize(layers=1, width=192, sequence_length=1)
"""For CPUs and very small GPUs. The weight is too large for perdure to copy it in every step."""
LARGE = ModelSize(layers=4, width=2048, sequence_length=512)
"""Keeps a GPU busy while the host runs ahead. The state has only 200 MB, because perdure forgoes a slow rescue."""
LARGE_NEEDS_BYTES = 3 << 30


class Layer(nn.Linear):
    def forward(self, input: Tensor) -> Tensor:
        rows = torch.arange(self.out_features, device=input.device).unsqueeze(1)
        is_own_row = rows % dist.get_world_size() == dist.get_rank()
        weight = torch.where(is_own_row, self.weight, self.weight.detach())
        return input + nn.functional.dropout(nn.functional.linear(input, weight).tanh(), 0.1)


class Training:
    """A new model under `parallelism`, which is "ddp" or "fsdp2". The constructor seeds torch's generators."""

    def __init__(self, parallelism: str, size: ModelSize, device: torch.device) -> None:
        seed: Any = torch.manual_seed  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
        seed(0)
        dataset: Any = torch.rand(EPOCH_STEPS * BATCH_SIZE * dist.get_world_size(), 1, 1)
        self.loader = DataLoader[Tensor](
            dataset,
            BATCH_SIZE,
            sampler=DistributedSampler[int](dataset),
            num_workers=LOADER_WORKERS,
            pin_memory=device.type == "cuda",
        )
        self.model = _parallel_model(parallelism, size, device)
        self.optimizer: Any = torch.optim.AdamW(self.model.parameters())
        self._frequencies = torch.randn(size.sequence_length, size.width).to(device)
        seed(1 + dist.get_rank())  # a rescue must not give a dead rank the generators of its replica

    def forward(self, batch: Tensor) -> Tensor:
        """Return the loss of `batch`. Neither this nor `update` waits for the GPU."""
        self.optimizer.zero_grad()
        angles = batch.to(self._frequencies.device, non_blocking=True) * self._frequencies
        return nn.functional.mse_loss(self.model(angles.sin()), angles.cos())

    def update(self, loss: Tensor) -> None:
        loss.backward()  # pyright: ignore[reportUnknownMemberType]
        self.optimizer.step()

    def digest(self) -> str:
        """Return a hash of all bits of this rank's parameters and optimizer state."""
        digest = hashlib.sha256()
        for tensor in self._local_tensors():
            if tensor.numel():  # FSDP2 may leave the last ranks an empty shard
                content = bytearray(tensor.nbytes)
                torch.frombuffer(content, dtype=tensor.dtype).copy_(tensor.flatten())
                digest.update(content)
        return digest.hexdigest()

    def state_bytes(self) -> int:
        return sum(tensor.nbytes for tensor in self._local_tensors())

    def _local_tensors(self) -> Iterator[Tensor]:
        for parameter in self.optimizer.param_groups[0]["params"]:
            state = self.optimizer.state[parameter]
            for tensor in (parameter.detach(), *(state[name] for name in sorted(state))):
                if isinstance(tensor, DTensor):
                    yield tensor.to_local()
                else:
                    yield tensor


def _parallel_model(parallelism: str, size: ModelSize, device: torch.device) -> nn.Module:
    layers = [Layer(size.width, size.width, bias=False) for _ in range(size.layers)]
    model = nn.Sequential(*layers).to(device)
    if parallelism == "ddp":
        return DistributedDataParallel(model)
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for module in (*layers, model):
        fully_shard(module, mesh=mesh)
    return model
