"""Saves and restores the global random number generators of Python, NumPy and torch."""

from collections.abc import Mapping
from typing import Any

from ...checkpoint_io.random_state import (
    RandomSnapshot,
    get_random,
    preserved_random,
    set_random,
    state_bytes,
    state_tensor,
)

__all__ = [
    "RandomSnapshot",
    "RandomState",
    "get_random",
    "preserved_random",
    "set_random",
    "state_bytes",
    "state_tensor",
]


class RandomState:
    """The global generators of `random`, `numpy.random`, torch's CPU and the current GPU, as an entry of a state.

    `exact_state` adds one. Each rank gets its own generators back.

    Example:
        ```python
        state = {"model": model, "random": perdure.RandomState()}
        ```
    """

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the generators."""
        return {"generators": get_random()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Set the generators to a result of `state_dict`."""
        set_random(state["generators"])
