"""Looks up in a checkpoint's guide which ranks have saved the parts of the tensors that one rank needs."""

from collections.abc import Mapping
from functools import cache
from typing import Any

import numpy as np

from ..format.guide import COORDINATE, RANK, Guide
from ..state.boxes import Box

Wanted = Mapping[str, tuple[Box, ...]]
"""The boxes to restore, by their tensor's name or key. A value has none."""


def writers_of_wanted(guide: Guide, wanted: Wanted) -> set[int] | None:
    """Return the ranks whose chunks overlap the wanted boxes, or None if the guide lacks a name or is inconsistent.

    A name without such a chunk counts with its first writer, whose sidecar shows whether it fits the state.
    """

    @cache
    def chunks_of(tiling: int, count: int, boxes: tuple[Box, ...]) -> Any:
        tiles = np.frombuffer(guide.tilings[tiling], COORDINATE).reshape(count, 2, -1)
        return _overlapping(tiles, boxes)

    found = set[int]()
    try:
        for (tiling, number), boxes in {(guide.names[name], boxes) for name, boxes in wanted.items()}:
            writers = np.frombuffer(guide.writers[number], RANK)
            found.update(writers[chunks_of(tiling, len(writers), boxes)].tolist() or [int(writers[0])])
    except (LookupError, ValueError):
        return None
    return found


def _overlapping(tiles: Any, boxes: tuple[Box, ...]) -> Any:
    """Return the indices of the chunks that overlap a box. tiles: the offsets and the sizes of each chunk."""
    begins = tiles[:, 0].T.copy()
    ends = begins + tiles[:, 1].T
    found = np.zeros(len(tiles), bool)
    for box in boxes:
        overlaps = np.ones(len(tiles), bool)
        for begin, size, tile_begins, tile_ends in zip(*box, begins, ends, strict=True):
            overlaps &= (tile_begins < begin + size) & (tile_ends > begin)
        found |= overlaps
    return found.nonzero()[0]
