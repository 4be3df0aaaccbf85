"""Values and checkpoints that the tests of restores share."""

import os
from pathlib import Path
from typing import Any

import torch

from perdure.checkpoint_io.format.names import committed_name

from ..shards import SAVE


class Mine:
    """A class of the user's, in a value."""

    def __init__(self, number: int) -> None:
        self.number = number

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Mine) and other.number == self.number

    __hash__ = None  # pyright: ignore[reportAssignmentType]


class Hostile:
    """Unpickling this creates a file."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.path),)


def durable(root: Path) -> Path:
    return root / committed_name(SAVE.step)


def numbers(*shape: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    count = torch.Size(shape).numel()
    return (torch.arange(count) % 251).to(dtype).reshape(shape)
