"""Saves and restores the global random number generators of Python, NumPy and torch."""

import random
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

RandomSnapshot = tuple[Any, Any, bytes, bytes | None]
"""The states of Python's, NumPy's, torch's CPU and the current GPU's generator. A checkpoint stores it as one value."""


def state_bytes(state: torch.Tensor) -> bytes:
    return state.numpy().tobytes()


def state_tensor(state: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)


def get_random() -> RandomSnapshot:
    """Return the state of the global generators. This never creates a CUDA context."""
    cuda = state_bytes(torch.cuda.get_rng_state()) if torch.cuda.is_initialized() else None
    return random.getstate(), np.random.get_state(legacy=False), state_bytes(torch.get_rng_state()), cuda


def set_random(snapshot: RandomSnapshot) -> None:
    python, numpy, cpu, cuda = snapshot
    random.setstate(python)
    np.random.set_state(numpy)
    torch.set_rng_state(state_tensor(cpu))
    if cuda is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state_tensor(cuda), torch.cuda.current_device())


@contextmanager
def preserved_random() -> Generator[None]:
    """Undo all changes that a block makes to the global generators."""
    before = get_random()
    try:
        yield
    finally:
        set_random(before)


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
