"""Makes a file that another node has just created visible on NFS.

An NFS client caches a failed lookup until the attributes of the directory expire, by default for up to 60 s (see
`lookupcache` in nfs(5)). Opening a directory fetches its attributes again, which discards the cached failure.
"""

import os
from pathlib import Path


def refresh_lookup(path: Path) -> None:
    """Make NFS forget that `path` was not found, so that the next attempt to open it asks the file server."""
    for directory in path.parents:  # the failed lookup may have been that of a parent
        try:
            os.close(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))
        except OSError:
            continue
        return
