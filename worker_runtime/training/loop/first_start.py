"""Notices that a restart begins step 1 with a state that the script has loaded from a later step of this job.

A script that looks for its own checkpoint does that after a fault that precedes perdure's first checkpoint. The check
of resumes cannot see that, because perdure has restored nothing. The job's first start is stored with the run's values,
so that a new process can compare with it too.

Optimizer state that the first start lacked is evidence. Other weights are only a doubt, because they may also come from
a generator without a seed.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

import torch
from torch.optim import Optimizer

from ....protocol.host.notes import Warn
from ..runtime_notes import current_run


class Start(NamedTuple):
    """The state with which a rank begins step 1.

    seeds: those of torch's global generators. Unless the script sets them, a new process has others for the GPUs.
    checksums: one for each trainable parameter.
    """

    seeds: list[int]
    checksums: list[str]
    has_optimizer_state: bool

    def has_other_weights(self, first: "Start") -> bool:
        """Return whether most parameters differ from those of `first`, although the seeds are the same."""
        if self.seeds != first.seeds or len(self.checksums) != len(first.checksums):
            return False
        changed = sum(own != other for own, other in zip(self.checksums, first.checksums, strict=True))
        return changed > len(self.checksums) / 2


def check_start(
    checksums: list[str],
    optimizers: Iterable[Optimizer],
    world_size: int,
    *,
    refuse: Callable[[str], None],
    doubt: Warn,
) -> None:
    """Compare rank 0's state with that of the job's first start in a world of this size."""
    run = current_run()
    if run is None or run.rank != 0:
        return
    seeds = [generator.initial_seed() for generator in (torch.default_generator, *torch.cuda.default_generators)]
    states = (getattr(optimizer, "state", None) for optimizer in optimizers)  # a wrapper may have none
    start = Start(seeds, checksums, any(states))
    first = Start(*run.value(f"first start with {world_size} ranks", lambda: start))
    if start.has_optimizer_state and not first.has_optimizer_state:
        refuse(
            "the restarted script has loaded a trained optimizer, but perdure has no checkpoint yet and would start "
            "with step 1: remove the script's code that resumes"
        )
    elif start.has_other_weights(first):
        doubt(
            "the restarted script begins step 1 with other weights than at its first start. If it loads its own "
            "checkpoint, remove the script's code that resumes. Otherwise seed what initializes the model"
        )
