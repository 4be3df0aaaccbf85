"""What a scan finds, and when a committed checkpoint counts as complete.

A name proves nothing. A committed checkpoint is complete if its manifest is intact, its sidecars match the manifest,
and every file has the recorded size. Everything else is listed with the reason why it is unusable.

Other processes change these directories concurrently, so entries that vanish are left out. An error of the storage is
no evidence against a checkpoint: it is listed as `unsure` and is not reported as bad.
"""

import errno
import time
from collections.abc import Iterable
from enum import Enum

import msgspec
from msgspec.structs import replace

from ....protocol.checkpoints import SaveId
from ....protocol.host.files import may_pass
from ...format.checksums import Checksums
from ...format.names import DCP_METADATA, MANIFEST
from ...format.shards import is_unsure, read_all, read_manifest, save_id_in
from ...format.sidecar import BadFormat, Manifest, checkpoint_digest
from ..location import Location, storage

# Values of `FoundSave.why` that several scans share.
UPLOADED = "it was uploaded as a directory; move it away, and bring it here with `perdure checkpoints copy`"
UNCOMMITTED = "not committed: it is being written, or was left unfinished"
NOT_PERDURES = "not written by perdure"
OVERWRITTEN = "not written by perdure: another writer has saved it over a checkpoint of perdure"
NO_CHECKPOINT = "it has neither a manifest nor DCP's .metadata"
REPLACED_AS_BAD = "found bad, and replaced"

_DENIED = (errno.EACCES, errno.EPERM, errno.ENOMEDIUM, errno.EKEYREJECTED)
"""The errors of a missing permission, an archived object and rejected credentials."""


class FoundKind(str, Enum):
    COMMITTED = "committed"
    """A committed checkpoint: `iter_N` or `kept_N.*` on the durable tier, written by perdure."""
    SAVING = "saving"
    """A checkpoint on the durable tier that is being written, or was left unfinished."""
    FOREIGN = "foreign"
    """`iter_N` written by `dcp.save` or Megatron. Its `.metadata` is a pickle, so reading it needs `trust`."""
    SHARD = "shard"
    """One rank's shard on the local tier."""
    OTHER = "other"
    """Anything else."""


class FoundSave(msgspec.Struct, frozen=True, kw_only=True):
    """A checkpoint, shard or other entry that a scan of a checkpoint directory found.

    path: the sidecar of a shard; otherwise the directory, which in an object store is the data directory.
    save: the checkpoint's id, or None if it is unknown.
    step, rank: -1 if not applicable.
    node: the node that has the shard.
    function: the index of the resilient function that saved it.
    nbytes: the size of the data files.
    digest: the digest of the shard's sidecar, or of all the checkpoint's sidecars.
    complete: no file is missing.
    bad, certified: it has that mark; see `controller/core/saves/trust/certification.py`.
    is_kept, is_extra, is_resume_only: it has the mark KEEP, EXTRA or RESUME_ONLY.
    set_aside: it is committed, and another checkpoint has taken its name.
    is_uploaded: another tool has copied it into an object store as a plain directory.
    unsure: it counts as incomplete only because something could not be read.
    may_pass: that error is in `TRANSIENT`.
    is_denied: that error is one that the user can correct, such as a missing permission.
    why: why it is incomplete or marked as bad.
    age: wall-clock seconds since its last change, for display.
    """

    kind: FoundKind
    path: Location
    save: SaveId | None = None
    step: int = -1
    node: str = ""
    rank: int = -1
    world_size: int = 0
    function: int = 0
    nbytes: int = 0
    digest: bytes = b""
    complete: bool = False
    bad: bool = False
    certified: bool = False
    is_kept: bool = False
    is_extra: bool = False
    is_resume_only: bool = False
    set_aside: bool = False
    is_uploaded: bool = False
    unsure: bool = False
    may_pass: bool = False
    is_denied: bool = False
    why: str = ""
    age: float = 0.0

    @property
    def usable(self) -> bool:
        return self.complete and not self.bad

    @property
    def is_unreadable(self) -> bool:
        """Whether it cannot be read now, and may well be intact."""
        return self.unsure and not self.bad

    def require_readable(self, subject: str = "") -> None:
        """Raise OSError if it cannot be read now. `subject` begins the message."""
        if self.is_unreadable:
            raise OSError(errno.EIO, f"{subject}{self.path} cannot be read now: {self.why}")

    def after_error(self, error: Exception, subject: str = "") -> "FoundSave":
        """Return this entry with the error that has ended its inspection. `subject` precedes the error's text."""
        return replace(
            self,
            why=f"{subject}{error}",
            unsure=is_unsure(error),
            may_pass=may_pass(error),
            is_denied=isinstance(error, OSError) and error.errno in _DENIED,
        )

    def outlasts(self, new: Manifest) -> bool:
        """Whether the checkpoint is set aside, and so stays usable, when `new` takes its name."""
        return self.usable and (self.is_kept or self.function != (new.function or 0))

    def why_replaced_by(self, new: Manifest) -> str:
        """Return the reason to record if `new` takes the name of a checkpoint that does not outlast that."""
        return self.why or f"{new.save} has replaced it"


def check_committed(found: FoundSave, *, any_step: bool = False, reads_shards: bool = True) -> FoundSave:
    """Read the manifest and the sidecars in `found.path`. Return `found` with their facts, and whether it is complete.

    any_step: the checkpoint's name gives no step that the manifest must have.
    reads_shards: if False, the manifest vouches for the shards. That of format 1 cannot.
    """
    try:
        manifest = read_manifest(found.path)
    except FileNotFoundError:
        return replace(found, save=save_id_in(found.path), why=f"{MANIFEST} is missing")
    except (OSError, BadFormat) as error:
        return replace(found.after_error(error, f"{MANIFEST}: "), save=save_id_in(found.path))
    found = replace(
        found,
        save=manifest.save,
        world_size=manifest.world_size,
        function=manifest.function or 0,
        nbytes=manifest.nbytes,
        digest=bytes.fromhex(manifest.digest),
    )
    if manifest.step != found.step and not any_step:
        return replace(found, why=f"its {MANIFEST} belongs to step {manifest.step}")
    if not reads_shards and manifest.version > 1:
        return replace(found, complete=True)
    try:
        why = _check_shards(found.path, manifest)
    except (OSError, BadFormat) as error:
        return found.after_error(error)
    return replace(found, complete=not why, why=why)


def _check_shards(directory: Location, manifest: Manifest) -> str:
    """Return how intact shards contradict the manifest or each other, or else "". Raises OSError, BadFormat."""
    digests: list[bytes] = []
    checksums = Checksums()
    for shard in read_all(directory, manifest.save, manifest.world_size):
        digests.append(shard.digest)
        if manifest.version == 1:  # later formats are checked before the commit
            checksums.add(shard.sidecar)
    storage(directory / DCP_METADATA).stat()
    if checkpoint_digest(digests) != bytes.fromhex(manifest.digest):
        return f"its sidecars do not match {MANIFEST}"
    return checksums.lost()


def age_s(modified: float) -> float:
    """Return the value of `FoundSave.age` for a modification time."""
    return max(0.0, time.time() - modified)


def newest_first(founds: Iterable[FoundSave]) -> list[FoundSave]:
    """Sort the results of a scan by descending step."""
    return sorted(founds, key=lambda found: (-found.step, found.save or SaveId(0, 0, 0), found.rank, found.path.name))
