"""Refuses to start again with step 1 from a state that the script has loaded from a later step of this job.

A script that looks for its own checkpoint does that after a fault that precedes perdure's first checkpoint. The job's
first start is stored with the run's values, so that a new process can compare with it too.
"""

from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch.optim import Optimizer

from ..runtime_notes import current_run


class Start(NamedTuple):
    """The state with which a rank begins step 1.

    seeds: those of torch's global generators. Unless the script sets them, a new process has others for the GPUs.
    checksums: one for each trainable parameter.
    """

    seeds: list[int]
    checksums: list[str]
    has_optimizer_state: bool

    def continues(self, first: "Start") -> bool:
        """Return whether this state has been trained since `first`.

        Another seed explains other weights. A few parameters may also come from a generator without a seed.
        """
        if self.has_optimizer_state and not first.has_optimizer_state:
            return True
        if self.seeds != first.seeds or len(self.checksums) != len(first.checksums):
            return False
        changed = sum(own != other for own, other in zip(self.checksums, first.checksums, strict=True))
        return changed > len(self.checksums) / 2


def has_resumed_by_itself(checksums: list[str], optimizers: Iterable[Optimizer], world_size: int) -> bool:
    """Compare rank 0's state with that of the job's first start in a world of this size."""
    run = current_run()
    if run is None or run.rank != 0:
        return False
    seeds = [generator.initial_seed() for generator in (torch.default_generator, *torch.cuda.default_generators)]
    start = Start(seeds, checksums, any(optimizer.state for optimizer in optimizers))
    first = run.value(f"first start with {world_size} ranks", lambda: start)
    return start.continues(Start(*first))
