"""The marks of a checkpoint: small files in its directory, which may be added after its commit.

A text file `BAD` (or `BAD-<rank>` for one shard) marks a checkpoint as bad and gives the reason; nothing is deleted.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from ..storage.location import Location, storage
from .names import DCP_METADATA
from .torch_records import metadata_digest

ABANDONED = "ABANDONED"
"""The mark of a checkpoint on a branch that a rollback has left; see `directory/abandonment.py`.

It contains the numbers of an `Abandonment`, and `_identity`. Before release 0.12 it had only the first number.
"""
BAD = "BAD"
CERTIFIED = "CERTIFIED"
"""The mark of a certified checkpoint."""
KEEP = "KEEP"
"""The mark of a checkpoint that is exempt from retention."""
EXTRA = "EXTRA"
"""The mark of a checkpoint that displaces no regular one. It contains the kind, such as `final_copy`, for users."""
RESUME_ONLY = "RESUME_ONLY"
"""The mark of an extra checkpoint in a job whose script alone chooses the regular ones, such as its best models.

The tracker file, `load` and an export pass over it if the script has a checkpoint.
"""
QUARANTINED = "QUARANTINED"
"""The mark of a replaced checkpoint that is kept only for diagnosis; see `storage/commits/quarantined.py`."""

_ANY_BAD = re.compile(BAD + r"(-\d{1,9})?")
_REASON_LIMIT = 1000
_SAVED_AGAIN_S = 1.0
"""A checkpoint whose last file is this much younger than its mark ABANDONED has been saved again, or copied."""


def mark_bad(directory: Location, why: str, rank: int = -1) -> None:
    """Mark a checkpoint, or one rank's shard in it, as bad. An existing mark is kept. Raises OSError."""
    mark = directory / (BAD if rank < 0 else f"{BAD}-{rank}")
    if not mark.exists():
        storage(mark).write(why.encode("utf-8", "replace") + b"\n")
        storage(directory).sync()


class Abandonment(NamedTuple):
    """The content of the mark ABANDONED.

    shared: the last step that the checkpoint's branch shares with the training.
    branch: counts the rollbacks that have marked Megatron's checkpoints. Those of one number were on one branch.
    """

    shared: int = 0
    branch: int = 0


def write_abandonment(directory: Location, content: Abandonment | None) -> None:
    """Give a checkpoint the mark ABANDONED, or remove it for None. Raises OSError."""
    if content is None:
        (directory / ABANDONED).unlink(missing_ok=True)
    else:
        storage(directory / ABANDONED).write(f"{content.shared} {content.branch} {_identity(directory)}\n".encode())


def read_abandonment(directory: Location, *, verifies: bool = False) -> Abandonment | None:
    """Return a checkpoint's mark ABANDONED, or None if it has no valid one. Raises OSError.

    Plain Megatron overwrites a checkpoint in place, and leaves the mark of the earlier one there.

    verifies: rely on no file time, which a copy may have changed. That reads the checkpoint's index.
    """
    mark = storage(directory / ABANDONED)
    try:
        marked_at = mark.stat().modified
        words = mark.read_limited().split()
    except (FileNotFoundError, NotADirectoryError):
        return None
    is_saved_again = False
    with suppress(FileNotFoundError):
        is_saved_again = storage(directory / DCP_METADATA).stat().modified > marked_at + _SAVED_AGAIN_S
    numbers, identity = words[:2], words[2:]
    if identity and (verifies or is_saved_again):
        is_saved_again = identity != [_identity(directory).encode()]
    if is_saved_again:
        return None
    if not all(word.isdigit() for word in numbers):  # a user has made the mark
        return Abandonment()
    return Abandonment(*map(int, numbers))


def _identity(directory: Location) -> str:
    """Return the random ID that torch has given to the save, or a dash for one of perdure's writer."""
    found = metadata_digest(directory)
    return "-" if found is None else found.save_id


def judgements_among(names: Iterable[str]) -> list[str]:
    """Return the file names that mark a checkpoint or a shard as bad, as certified or as extra."""
    return [name for name in names if name in (CERTIFIED, EXTRA, RESUME_ONLY) or _ANY_BAD.fullmatch(name)]


def bad_mark(directory: Location, rank: int = -1) -> str | None:
    """Return why the checkpoint or the rank's shard is marked as bad, or None. One bad shard makes a checkpoint bad."""
    if rank >= 0:
        names = [BAD, f"{BAD}-{rank}"]
    else:
        names = [name for name in storage(directory).names() if _ANY_BAD.fullmatch(name)]
    for name in names:
        try:
            text = storage(directory / name).read_limited().decode(errors="replace")
        except FileNotFoundError:
            continue
        except OSError as error:
            return f"{name} cannot be read: {error}"
        return text.strip()[:_REASON_LIMIT] or "no reason given"
    return None
