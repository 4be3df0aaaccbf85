"""Assigns each replicated tensor or chunk to one of the ranks that hold it, so that it is written once.

- The replicas of a DTensor chunk are the ranks that differ only in mesh dimensions with the placement `Replicate`.
  Each of them derives the same assignment from the mesh, without communication (`dtensor_chunks`).
- The replicas of a plain tensor are found by comparing checksums at each save (`saving/replicas.py`).

The assignment is greedy: the largest tensor goes first, to the replica with the fewest bytes so far. Ties are broken by
name and by rank, so the result does not depend on the order of a rank's state dict.
"""

import heapq
from collections.abc import Iterable, Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Chunk:
    """A part of a tensor, and the ranks that hold it (global ranks, in order)."""

    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    ranks: tuple[int, ...]


def _greedy[Name: (str, bytes)](sizes: Mapping[Name, int], ranks: Iterable[int]) -> dict[Name, int]:
    loads = [(0, rank) for rank in ranks]
    heapq.heapify(loads)
    writers: dict[Name, int] = {}
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        load, rank = loads[0]
        writers[name] = rank
        heapq.heapreplace(loads, (load + sizes[name], rank))
    return writers


def writers_of[Name: (str, bytes)](held: Mapping[Name, tuple[tuple[int, ...], int]]) -> dict[Name, int]:
    """Return the rank that writes each entry.

    held: for each name or checksum, the ranks that hold the data and its size in bytes.
    """
    groups: dict[tuple[int, ...], dict[Name, int]] = {}
    for name, (ranks, nbytes) in held.items():
        groups.setdefault(ranks, {})[name] = nbytes
    writers: dict[Name, int] = {}
    for ranks, sizes in groups.items():
        writers.update(_greedy(sizes, ranks))
    return writers
