"""Recognizes DTensors without importing torch's DTensor, which would add a second to a restart.

If the module has not been imported, no value can be a DTensor.
"""

import sys
from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor
    from typing_extensions import TypeIs


def is_dtensor(value: object) -> "TypeIs[DTensor]":
    return is_dtensor_class(type(value))


def local_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or a plain tensor itself."""
    if not is_dtensor(tensor):
        return tensor
    # `to_local` is many times slower, and would record the call for autograd.
    return tensor._local_tensor  # pyright: ignore[reportPrivateUsage]


def is_dtensor_class(kind: type[object]) -> "TypeIs[type[DTensor]]":
    module = sys.modules.get("torch.distributed.tensor")
    known = getattr(module, "DTensor", None)  # another thread may be in the middle of loading it
    return known is not None and issubclass(kind, known)
