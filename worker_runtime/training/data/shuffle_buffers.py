"""Finds the shuffle buffer of a stream of Hugging Face's `datasets`.

Such a stream's state dict has the position of its source, but not the samples in the buffer, so loading it skips them.
"""

import sys
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

_MODULE = "datasets.iterable_dataset"
_BUFFER = "BufferShuffledExamplesIterable"
_WIDTH = 256
"""The most entries of a list or dict that are searched for further streams."""


def has_shuffle_buffer(loader: object) -> bool:
    """Return whether `loader` reads such a stream, also through other streams that wrap or mix it."""
    if _MODULE not in sys.modules:
        return False
    streams = [loader]
    seen = {id(loader)}
    for stream in streams:
        if (type(stream).__module__, type(stream).__name__) == (_MODULE, _BUFFER):
            return True
        for inner in _members(stream):
            is_stream = issubclass(inner.__class__, DataLoader | IterableDataset) or type(inner).__module__ == _MODULE
            if is_stream and id(inner) not in seen:
                seen.add(id(inner))
                streams.append(inner)
    return False


def _members(stream: object) -> list[Any]:
    members: list[Any] = []
    for value in getattr(stream, "__dict__", {}).values():
        if value.__class__ in (list, tuple):
            members += value[:_WIDTH]
        elif value.__class__ is dict and len(value) <= _WIDTH:
            members += value.values()
        else:
            members.append(value)
    return members
