"""Fills a GPU as a large model would, so that the self-test's saves and restores find little free memory.

Only the first round measures what fits. Later rounds allocate the same amount as soon as they start, like a real job.
They therefore fail if an old process, or one of its loader workers, still holds its memory.
"""

import os
from pathlib import Path
from typing import Any
from urllib.parse import quote

import torch
from torch import Tensor

from .ranks import dist

cuda: Any = torch.cuda
"""torch.cuda is not fully typed."""

HEADROOM_BYTES = 2 << 30
"""Left free for NCCL's buffers and CUDA's kernels, which are allocated at their first use and outside of torch."""
HEADROOM_SHARE = 1 / 8
"""The limit of the headroom on a small GPU."""
BLOCK_BYTES = 1 << 30


class Ballast:
    """Unused memory on one rank's GPU. It stays allocated as long as this object lives."""

    def __init__(self, device: torch.device, run_dir: str) -> None:
        self._device = device
        self._size_file = Path(run_dir, f"ballast-{quote(os.environ['PERDURE_SLOT'], safe='')}")
        self._blocks: list[Tensor] = []

    def fill_free_memory(self, *, is_shared: bool) -> None:
        """Leave room for another training like the one that has just ended, which has set up NCCL and cuBLAS.

        is_shared: all ranks use this GPU, and divide its free memory.
        """
        # An integrated GPU shares the host's memory, so filling it would invoke the kernel's OOM killer.
        if self._device.type != "cuda" or cuda.get_device_properties(self._device).is_integrated:
            return
        training_bytes = cuda.max_memory_reserved(self._device)
        cuda.empty_cache()
        free, capacity = cuda.mem_get_info(self._device)
        if is_shared:
            least = torch.tensor([free], device=self._device)
            dist.all_reduce(least, dist.ReduceOp.MIN)  # no rank fills the GPU before all have measured it
            free = int(least.item()) // dist.get_world_size()
        headroom = min(HEADROOM_BYTES, int(HEADROOM_SHARE * capacity))
        self._size_file.write_text(str(max(free - training_bytes - headroom, 0)))
        self.fill_as_before()

    def fill_as_before(self) -> None:
        """Allocate what `fill_free_memory` has chosen for this GPU, if anything."""
        if not self._size_file.exists():
            return
        nbytes = int(self._size_file.read_text())
        for start in range(0, nbytes, BLOCK_BYTES):
            self._blocks.append(torch.empty(min(BLOCK_BYTES, nbytes - start), dtype=torch.uint8, device=self._device))

    def used_percent(self) -> float:
        """Return how full the GPU is, with the memory of the training and of other processes."""
        free, capacity = cuda.mem_get_info(self._device)
        return 100 * (1 - free / capacity)
