"""Reads many scalar tensors with one transfer per device, because each transfer blocks until the device is done."""

from collections.abc import Iterator, Sequence
from typing import Any, cast

import torch
from torch import Tensor


def read(numbers: Sequence[Tensor]) -> list[Any]:
    """Return the values of the 0-dimensional tensors `numbers`, in order. Tensors on one device must share a dtype."""
    by_device: dict[torch.device, list[Tensor]] = {}
    for each in numbers:
        by_device.setdefault(each.device, []).append(each)
    values: dict[torch.device, Iterator[Any]] = {
        device: iter(cast(list[Any], torch.stack(found).tolist()))  # pyright: ignore[reportUnknownMemberType]
        for device, found in by_device.items()
    }
    return [next(values[each.device]) for each in numbers]
