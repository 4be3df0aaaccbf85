"""The changes that a trainer has made to its state after a checkpoint was copied, and whether a resume skips them.

A resumed trainer may make such a change again, as an epoch loop does that enters its exhausted loader once more. So
the two runs are compared at a place that both pass: the beginning of the next update.

The checkpoint may be committed before the changes are known. So each rank lists them in a file of its own in the
checkpoint directory, of which the checkpoint gets a copy (`side_files.py`). The file has only names and hashes.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Literal

import msgspec

from ...checkpoint_io.directory.catalog import committed_directory
from ...checkpoint_io.format.names import committed_name
from ...checkpoint_io.format.shards import read_manifest
from ...checkpoint_io.format.side_files import CHANGES, mirror_changes, own_changes_file, rank_file
from ...checkpoint_io.format.sidecar import BadFormat
from ...checkpoint_io.storage.location import Location, location_of, storage
from ...protocol.checkpoints import SaveId

FORMAT = 1
CHECKPOINTS_LISTED = 256
"""This many of the latest checkpoints stay listed even if the directory lacks them, as it does the local ones."""

Kind = Literal["random", "schedule", "tensor", "value", "version"]
"""A version counter means nothing in another process, and is never listed."""
WHOLE = "[:]"
"""Ends the name that stands for all elements of an entry's large tensors."""
Hashes = Mapping[str, tuple[Kind, int]]
"""The kind and the hash of each entry of a state."""


class Change(msgspec.Struct, omit_defaults=True):
    """An entry that has changed after the copy.

    saved, expected: its hash in the checkpoint, and at the next update if the saving run got there.
    is_after_loop: it has changed after the inner loop that saved, and not in the same iteration.
    changes_again: the next step has changed it once more before its update.
    """

    name: str
    kind: Kind
    saved: int
    expected: int | None = None
    is_after_loop: bool = False
    changes_again: bool = False

    def is_skipped(self, now: int, *, is_comparable: bool) -> bool:
        """Judge the hash of a resumed run. is_comparable: its next step is known to be that of the saving run."""
        if now == self.expected:
            return False
        if now == self.saved:
            return True
        if self.expected is None:
            return self.kind == "random" and not self.is_after_loop
        if self.is_after_loop:
            return is_comparable and self.kind in ("random", "schedule")
        # Unless the next step has changed a value, the trainer's set-up has replaced it, as it does a start time.
        return self.kind != "value" or self.changes_again

    def __str__(self) -> str:
        return "its random number generators" if self.kind == "random" else repr(self.name)


ChangesBySave = dict[SaveId, list[Change]]
"""The changes that follow each checkpoint."""


class _Contents(msgspec.Struct):
    format: int
    checkpoints: list[tuple[SaveId, list[Change]]]


_unwritten: dict[Location, ChangesBySave] = {}
"""What this process has yet to add to each file, because a write has failed. Later rounds read it from here."""


def _read_file(path: Location) -> ChangesBySave:
    try:
        contents = msgspec.json.decode(storage(path).read_limited(), type=_Contents)
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
    if contents.format != FORMAT:
        raise ValueError(f"it has format {contents.format}, not {FORMAT}")
    return dict(contents.checkpoints)


class ChangesFile:
    """The file of one rank. Its methods raise OSError, or ValueError if it is damaged."""

    def __init__(self, directory: str, function: int, rank: int) -> None:
        self._root = location_of(directory)
        self._rank = rank
        self.path = rank_file(self._root, CHANGES, function, rank)

    def changes_after(self, save: SaveId) -> list[Change]:
        """Return the changes of one checkpoint. If it was copied here, only the checkpoint itself lists them."""
        listed = self.read()
        if save not in listed:
            listed = _read_file(own_changes_file(committed_directory(self._root, save), self._rank))
        return listed.get(save, [])

    def read(self) -> ChangesBySave:
        directory = self.path.parent
        if storage(directory).rejects_writes():
            raise PermissionError(f"{directory} is not a writable directory")  # so a saving run may have failed too
        return _read_file(self.path) | _unwritten.get(self.path, {})

    def write(self, save: SaveId, changes: list[Change]) -> None:
        _unwritten[self.path] = self._still_needed(_unwritten.get(self.path, {}) | {save: changes})
        self.flush()

    def flush(self) -> None:
        """Write what earlier calls of `write` could not."""
        if self.path not in _unwritten:
            return
        listed = self._still_needed({save: changes for save, changes in self.read().items() if changes})
        storage(self.path).write_own(msgspec.json.encode(_Contents(FORMAT, list(listed.items()))))
        for save in _unwritten[self.path]:
            self._mirror(save)
        del _unwritten[self.path]

    def _mirror(self, save: SaveId) -> None:
        """Update the copy inside the checkpoint if that is committed. Otherwise its commit will make the copy."""
        checkpoint = committed_directory(self._root, save)
        with suppress(FileNotFoundError, NotADirectoryError, BadFormat):
            if read_manifest(checkpoint).save == save:
                mirror_changes(self.path, save, own_changes_file(checkpoint, self._rank))

    def _still_needed(self, listed: ChangesBySave) -> ChangesBySave:
        """Return the latest entries, and the older ones of steps that the checkpoint directory still has."""
        older = list(listed)[:-CHECKPOINTS_LISTED]
        if not older:
            return listed
        try:
            names = {name.partition(".")[0] for name in storage(self._root).names()}
        except OSError:
            return listed
        deleted = {save for save in older if committed_name(save.step) not in names}
        return {save: changes for save, changes in listed.items() if save not in deleted}
