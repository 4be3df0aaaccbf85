"""Decides whether the owner and the mode of the run directory, or of a file in it, keep other users out.

Normally the owner must be this process's user, and the group counts as other users. On a pod's volume, the cluster
chooses both. With `fsGroup`, the kubelet gives the group access to every file whenever it mounts the volume. EFS, and
NFS with squashing, give each new file a fixed owner. A pod therefore trusts the group, and the owner of its own files.
"""

import functools
import os
import stat
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from .directory_trial import TRIAL


def in_pod(environ: Mapping[str, str]) -> bool:
    """Whether Kubernetes runs this job. Slurm takes precedence, because its nodes may be pods with many users."""
    return "KUBERNETES_SERVICE_HOST" in environ and "SLURM_JOB_ID" not in environ  # the kubelet sets it everywhere


def is_own(status: os.stat_result, directory: Path) -> bool:
    """Whether `directory`, or a file in it, belongs to this process's user, given the result of its `stat`."""
    if status.st_uid == os.geteuid():
        return True
    with suppress(OSError):
        return in_pod(os.environ) and status.st_uid == _owner_of_new_files(directory)
    return False


def others_access(status: os.stat_result) -> int:
    """Return the permission bits of a file or directory that apply to other users."""
    if in_pod(os.environ):
        return status.st_mode & stat.S_IRWXO
    return status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)


def private_file_status(directory: Path) -> os.stat_result:
    """Create a file with mode 0600 in `directory`, and return the owner and mode that it gets. Raises OSError.

    SMB shares, bucket mounts and the volumes of some rented machines show the same ones for every file.
    """
    with tempfile.TemporaryFile(prefix=TRIAL, dir=directory) as file:
        return os.fstat(file.fileno())


def is_private(status: os.stat_result) -> bool:
    """Whether only this user has access to a file or directory. This makes no exception for a pod."""
    return status.st_uid == os.geteuid() and not status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)


def state_directory() -> Path:
    """Return this user's directory for private files that cannot be kept with their job or its checkpoints."""
    given = os.environ.get("XDG_STATE_HOME", "")
    return Path(given if given.startswith("/") else os.path.expanduser("~/.local/state"), "perdure").absolute()


@functools.cache
def _owner_of_new_files(directory: Path) -> int:
    return private_file_status(directory).st_uid
