"""Bounds the quarantined and damaged checkpoints that newer ones have replaced (`bad_N.*`).

They are kept only for diagnosis, and each is as large as any checkpoint. The limit is applied to the directory, so it
holds across attempts and jobs. An intact checkpoint that was replaced after a rollback has the same kind of name, but
not the mark QUARANTINED, and is never deleted here. An error of the storage must not fail the commit, so it leaves the
deletion to the next one.
"""

from collections.abc import Mapping
from pathlib import Path

from ...format.marks import QUARANTINED as QUARANTINED
from ..objects import ObjectPath

QUARANTINED_KEPT = 2


def beyond_limit[Directory: (Path, ObjectPath)](
    marked_at: Mapping[Directory, float], just_marked: Directory
) -> list[Directory]:
    """Return the quarantined directories to delete, given when each was marked. Clocks may differ between nodes."""
    oldest_first = sorted(marked_at, key=lambda directory: (directory == just_marked, marked_at[directory], directory))
    return oldest_first[:-QUARANTINED_KEPT]
