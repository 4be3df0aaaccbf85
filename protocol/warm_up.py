"""Marks the process of a hot spare, and its children, while it warms up."""

import os

WARMING_UP = "PERDURE_WARMING_UP"


def warming_up() -> bool:
    """Return whether this process is a hot spare that runs the training function only to warm up (`warm_spares`).

    Its rank is pretended, its collectives are fake, and nothing that it computes is kept. Use this to skip what a
    warm-up must not do, such as starting a program or a tracker's run.

    Example:
        ```python
        if not perdure.warming_up():
            wandb.init(group="pretraining")
        ```
    """
    return WARMING_UP in os.environ


def pretended_rank(world_size: int) -> int:
    """Return the rank of a warm-up. It is in the middle, because scripts log and write on the first or last rank."""
    return world_size // 2
