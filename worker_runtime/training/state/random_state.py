"""Saves and restores the global random number generators of Python, NumPy and torch."""

from collections.abc import Mapping
from typing import Any

from ....checkpoint_io.random_state import (
    RandomStates,
    get_random,
    preserved_random,
    seeded_like,
    set_random,
    states_of,
    streams_of,
    with_arrays,
    without_arrays,
    world_size_of,
)
from ....checkpoint_io.random_streams import reseeded
from ...rank.process_hooks import current_round
from ..data.resizing import GLOBAL, seeds_of_new_rank

__all__ = [
    "RandomStates",
    "RandomState",
    "for_this_rank",
    "get_random",
    "preserved_random",
    "seeded_like",
    "set_random",
    "with_arrays",
    "without_arrays",
]


def for_this_rank(restored: RandomStates) -> RandomStates:
    """Return the generators with which this rank continues. All ranks call this before they set any restored state."""
    round = current_round()
    size = world_size_of(restored) or (round and round.resume and round.resume.world_size)
    if round is None or not size or round.world_size <= size:
        return restored
    saved = streams_of(restored)
    return states_of(reseeded(saved, seeds_of_new_rank(GLOBAL, size, streams_of(get_random()), saved)))


class RandomState:
    """The global generators of `random`, `numpy.random`, torch and Megatron's RNG tracker, as an entry of a state.

    `exact_state` adds one. Each rank gets its own generators back. A new rank of a larger world gets new streams,
    except for those that the script seeds alike on all ranks.

    Example:
        ```python
        state = {"model": model, "random": perdure.RandomState()}
        ```
    """

    def __init__(self) -> None:
        if round := current_round():
            round.keep_initial_random()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the generators."""
        return {"generators": get_random()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Set the generators to a result of `state_dict`."""
        set_random(for_this_rank(state["generators"]))
