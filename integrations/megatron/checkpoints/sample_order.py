"""Digests of the order in which Megatron's `GPTDataset`, or a blend of them, yields its samples.

The options do not show that order. Megatron reshuffles a dataset whenever the training needs another number of its
epochs, and a dataset that has moved keeps its order. So the digests come from the built indices and from the tokens.

A round cannot know how many samples its checkpoints will have consumed. It therefore keeps a digest for each of a
growing series of counts, and a resume compares those up to its own count. The indices may have billions of entries in
mapped files, so only a few are read: a new shuffle shows in the first sample of its dataset.

Checkpoints store the digests, and a later release compares them. So the result for a given order must never change.
"""

import time
from collections.abc import Iterator
from typing import Any

import msgspec
import numpy as np
from xxhash import xxh32

from ....worker_runtime.training.boundary.files import is_url

FIRST_SAMPLES = 32
"""How many of the first samples are read, besides the first one of each dataset."""
SEARCHED_SAMPLES = 2**20
"""A dataset that has none of a blend's first samples is not read."""
WINDOW = 8
"""How many neighbouring entries of an index are read, so that two small shuffles do not agree by chance."""
TOKENS = 256
LIMIT_S = 5.0
"""After this time, as for thousands of datasets on slow storage, the digests end early."""


class SampleOrder(msgspec.Struct, frozen=True):
    """The order of a training's samples.

    digests: one for each of `_counts()`, which covers that many of the first samples.
    has_tokens: False for object storage, where one read downloads hundreds of megabytes.
    is_complete: False if the digests have ended early, after `LIMIT_S`.
    """

    digests: tuple[int, ...]
    has_tokens: bool
    is_complete: bool

    def begins_like(self, other: "SampleOrder", consumed: int) -> bool:
        """Whether both orders have the same first `consumed` samples, as far as their digests show."""
        pairs = zip(_counts(), self.digests, other.digests, strict=False)
        return all(own == others for count, own, others in pairs if count <= consumed)


def read_order(dataset: Any, cyclic_length: int | None = None) -> SampleOrder | None:
    """Return the order of a training's dataset, or None if it is of another kind.

    cyclic_length: the dataset's length if the sampler shuffles it again, in a way that depends on that length.
    """
    is_blend = hasattr(dataset, "dataset_sample_index")
    parts: list[Any] = dataset.datasets if is_blend else [dataset]
    if not all(hasattr(part, "shuffle_index") for part in parts):
        return None
    has_tokens = not any(is_url(part.dataset_path) for part in parts)
    deadline = time.monotonic() + LIMIT_S
    if is_blend:
        samples = _index(dataset, "dataset_sample_index")
        owners = _index(dataset, "dataset_index")[:SEARCHED_SAMPLES]
    else:
        samples = range(len(_index(dataset, "shuffle_index")))
        owners = np.zeros(min(len(samples), FIRST_SAMPLES), dtype=np.int16)
    _, firsts = np.unique(owners, return_index=True)
    unread: list[int] = sorted({*range(FIRST_SAMPLES), *firsts.tolist()})
    digest = xxh32(repr(cyclic_length).encode())
    digests: list[int] = []
    for count in _counts():
        if count > len(samples):
            break
        while unread and unread[0] < count and time.monotonic() < deadline:
            position = unread.pop(0)
            digest.update(_describe_sample(parts[owners[position]], samples[position], has_tokens=has_tokens))
        if time.monotonic() >= deadline:
            return SampleOrder(tuple(digests), has_tokens, is_complete=False)
        # These numbers count the samples that each dataset has given so far, so they show other weights.
        digest.update(np.array(samples[max(count - WINDOW, 0) : count], dtype=np.int64).tobytes())
        digests.append(digest.intdigest())
    return SampleOrder(tuple(digests), has_tokens, is_complete=True)


def _counts() -> Iterator[int]:
    """Yield counts that grow by a quarter, so that a hundred of them reach ten billion."""
    count = 1
    while True:
        yield count
        count += max(count // 4, 1)


def _describe_sample(dataset: Any, number: int, *, has_tokens: bool) -> bytes:
    """Describe a sample of a `GPTDataset`. Its own `__getitem__` may draw random numbers, and builds large masks."""
    shuffled = _index(dataset, "shuffle_index")[number : number + WINDOW].tolist()
    bounds = _index(dataset, "sample_index")[shuffled[0] : shuffled[0] + 2].tolist()
    document = int(_index(dataset, "document_index")[bounds[0][0]])
    length = int(dataset.dataset.sequence_lengths[document])
    tokens: list[int] = []
    if has_tokens:
        tokens = dataset.dataset.get(document, offset=0, length=min(length, TOKENS)).tolist()
    return repr([shuffled, bounds, document, length, tokens]).encode()


def _index(dataset: Any, name: str) -> Any:
    """Return an index. A deferred one stays deferred, or a loader would pickle all of it for each spawned worker."""
    index = getattr(dataset, name)
    if index is None:
        return np.load(getattr(dataset, f"path_to_{name}"), mmap_mode="r")
    return index
