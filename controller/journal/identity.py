"""The identity under which a job owns its checkpoint directories.

The lease allows one controller per run directory, so the run directory identifies the job across controller restarts
and requeues, whatever the job is named. Its path does not suffice, because two hosts may each have a directory with
that path. The directory therefore holds a random token.
"""

import secrets

import msgspec

from ...protocol.checkpoints import JobIdentity
from ...protocol.host.limited_reads import read_limited
from ...protocol.host.text import clean
from ...protocol.run_files.versions import decode_versioned
from .run_directory import RunDirectory


class StoredIdentity(msgspec.Struct, frozen=True):
    """The content of identity.json. `path` reveals a copy of the run directory, which is another job."""

    version: int
    token: str
    path: str


def job_identity(
    directory: RunDirectory, job: str, *, failover: bool = False, series: str = "", element: str = ""
) -> JobIdentity:
    """Read the job's identity, or create it. The caller holds the run directory's lock (lease).

    Args:
        failover: This controller continues a running job, perhaps on a host that mounts the directory elsewhere.
        series: See `JobIdentity`.
        element: See `JobIdentity`.

    Raises:
        RunDirectoryError: If the file cannot be written.
    """
    file = directory.identity
    path = clean(str(directory.path.resolve()))
    try:
        stored = decode_versioned(read_limited(file), StoredIdentity, file)
    except (OSError, msgspec.MsgspecError):
        stored = None
    if stored is None or not stored.token.isalnum() or (stored.path != path and not failover):
        stored = StoredIdentity(1, secrets.token_hex(8), path)
        directory.write_file(file, msgspec.json.encode(stored) + b"\n")
    return JobIdentity(stored.token, job, stored.path, series, element)
