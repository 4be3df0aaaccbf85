"""Finds the file system and mount options of a path."""

from dataclasses import dataclass
from pathlib import Path

MOUNTS = Path("/proc/self/mounts")


@dataclass(frozen=True, slots=True)
class Mount:
    """One row of /proc/self/mounts."""

    at: Path
    kind: str
    """The file system type, such as `nfs4` or `ext4`."""
    options: frozenset[str]


def mount_of(path: Path, table: Path = MOUNTS) -> Mount | None:
    """Return the mount that contains `path`, or None. Reads only `table`, so a hung file system cannot block it."""
    found: Mount | None = None
    for row in table.read_text(encoding="utf-8", errors="surrogateescape").splitlines():
        fields = row.split()
        # A space in a mount point is escaped as \040. If mounts are stacked, the last row is the visible one.
        at = Path(fields[1].replace("\\040", " "))
        if path.is_relative_to(at) and (found is None or len(at.parts) >= len(found.at.parts)):
            found = Mount(at, fields[2], frozenset(fields[3].split(",")))
    return found
