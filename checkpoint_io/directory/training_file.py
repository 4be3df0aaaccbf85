"""The files that hold a training's record (see `protocol/training.py`). All functions block on the file system.

The home has one such file. A node's local directory has one for each training that keeps checkpoints there.
"""

import json
import os
import re
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ...protocol.frameworks import RECORD
from ...protocol.host.directory_trial import TRIAL_S, Outage, is_unwritable, within
from ...protocol.host.mounts import mount_of
from ...protocol.run_files.versions import NewerFormat, decode_versioned, encode_readable
from ...protocol.training import ID_BITS, VERSION, TrainingRecord
from ..format.names import TRACKER, committed_steps
from ..format.sidecar import BadFormat
from ..storage.location import Location, location_of, storage

IN_HOME = ".perdure-training.json"
MOVED = "MOVED"
"""The file with the directory in which a training has continued after `perdure set save=...`."""
_ON_NODE = re.compile(r"\.perdure-training-[0-9a-f]{8}\.json")
_INVENTED_INODES = ("fuse", "cifs", "smb", "9p", "virtiofs", "overlay")
"""The beginnings of the types of file systems that may number their inodes anew at each mount."""


class TrainingFile(msgspec.Struct, frozen=True):
    """The content of a training's file.

    had_checkpoint: A home has had a tracker file; on a node, a local checkpoint of the training has been complete.
    inode: That of the home when the file was written there; 0 on a node, and if it is unknown.
    """

    version: int
    training: TrainingRecord
    had_checkpoint: bool = False
    inode: int = 0


def name_on_node(training_id: int) -> str:
    return f".perdure-training-{training_id:08x}.json"


def read_training(path: Location) -> TrainingFile | None:
    """Read a training's file, or return None if there is none. Raises BadFormat, OSError."""
    try:
        found = decode_versioned(storage(path).read_limited(), TrainingFile, str(path), VERSION)
        if found.training.id >> ID_BITS or any(attempt_id >> 63 for attempt_id in found.training.attempt_ids):
            raise ValueError("a number is out of range")
    except (FileNotFoundError, NotADirectoryError):
        return None
    except NewerFormat as error:
        raise BadFormat(str(error)) from None
    except (msgspec.MsgspecError, ValueError, PermissionError) as error:
        fix = "repair it, or delete it to forget the training's rollbacks and which local checkpoints it owns"
        raise BadFormat(f"{path} identifies the training, and cannot be read ({error}); {fix}") from None
    return found


def record_in(home: Location) -> TrainingRecord | None:
    """Return the record in `home` for a reader that can do without it. Raises OSError."""
    try:
        file = read_training(home / IN_HOME)
    except BadFormat:  # a job refuses such a directory
        return None
    return None if file is None else file.training


def check_home(directory: Location, *, creates: bool = True) -> str | None:
    """Test a job's `save` as `Storage.check` does. A full or read-only home of a training has an `Outage`.

    creates: False leaves a missing directory missing, and tests the one in which it would be created.
    """
    path = storage(directory).mounted_path()
    if path is not None and not creates:
        directory = next(filter(os.path.lexists, (path, *path.parents)))
    why = storage(directory).check()
    if why is None:
        return None
    with suppress(OSError):
        if is_unwritable(why) and (directory / IN_HOME).exists() and not read_moved(directory):
            return Outage(why)
    return why


def check_local(directory: Location) -> str | None:
    """Test a local tier, or a node's part of it. A full or read-only one that a training has used has an `Outage`."""
    why = storage(directory).check()
    if why is None:
        return None
    with suppress(OSError):
        if is_unwritable(why) and any(_ON_NODE.fullmatch(path.name) for path in _two_levels(Path(str(directory)))):
            return Outage(why)
    return why


def _two_levels(directory: Path) -> list[Path]:
    return [*directory.glob("*"), *directory.glob("*/*")]


def write_training(path: Location, record: TrainingRecord, *, had_checkpoint: bool) -> None:
    """Store `record`, unless the file has a newer one. Raises OSError."""
    stored = None
    with suppress(BadFormat):
        stored = read_training(path)
    if stored is not None and stored.training.id == record.id:
        had_checkpoint = had_checkpoint or stored.had_checkpoint
        if record.home_age is not None and stored.training.home_age is not None:
            record = replace(record, home_age=max(record.home_age, stored.training.home_age))
    inode = _lasting_inode(path.parent) if path.name == IN_HOME else 0
    content = TrainingFile(record.version, record, had_checkpoint, inode)
    if content != stored and record.replaces(stored.training if stored else None):
        storage(path).write(encode_readable(content))
        storage(path.parent).sync()


def mark_moved(former: Location, home: str) -> None:
    """Note in the directory `former` that its training has continued in `home`. Raises OSError."""
    if read_moved(former) != home:
        storage(former / MOVED).write_note(home)


def read_moved(home: Location) -> str:
    """Return the directory in which the training of `home` has continued, or an empty string. Raises OSError."""
    return storage(home / MOVED).read_note()


def trainings_on_node(directory: Path) -> list[TrainingFile]:
    """Return the readable training files in a node's local directory. Raises OSError."""
    files: list[TrainingFile] = []
    for name in sorted(filter(_ON_NODE.fullmatch, os.listdir(directory))):
        with suppress(BadFormat):
            files += filter(None, [read_training(directory / name)])
    return files


def real_path(home: Location) -> str:
    return storage(home).real_path()


def has_checkpoints(home: Location) -> bool:
    """Whether `home` has a committed checkpoint or a tracker file. Raises OSError."""
    names = storage(home).names()
    return TRACKER in names or bool(committed_steps(names))


def lists_framework_checkpoints(home: Location) -> bool:
    """Whether `home` lists a checkpoint that a framework has committed at the fallback level."""
    return bool(newest_framework_steps(home))


def newest_framework_steps(home: Location) -> tuple[int, ...]:
    """Return the step of the newest such checkpoint of each training in `home`."""
    directory = storage(home).mounted_path()
    if directory is None:
        return ()
    steps: list[int] = []
    for path in sorted(directory.glob(RECORD.format("*"))):
        with suppress(OSError, ValueError, LookupError, TypeError):  # the ranks report a record that cannot be read
            steps.append(int(json.loads(storage(path).read_limited())["checkpoints"][-1]["step"]))
    return tuple(steps)


def is_copy(home: Location, record: TrainingRecord) -> bool:
    """Whether `home`, which holds `record`, is a copy of the directory that the record names, and was not moved.

    An original that cannot be read counts as existing, because a copy takes nothing from it.
    """

    def has_original() -> bool:
        try:
            original = location_of(record.directory)
            there = read_training(original / IN_HOME)
            if there is None or there.training.id != record.id:
                return False
            return not storage(home).is_same(storage(original))
        except (OSError, ValueError):
            return True

    return record.directory != real_path(home) and within(TRIAL_S, has_original, late=True)


def is_recreated(home: Location, file: TrainingFile) -> bool:
    """Whether `home` has checkpoints, and `file` was written in another directory of the same path. Raises OSError."""
    if not file.inode or file.training.directory != real_path(home):
        return False
    if _lasting_inode(home) in (0, file.inode):
        return False
    return has_checkpoints(home) or lists_framework_checkpoints(home)


def _lasting_inode(home: Location) -> int:
    """Return the inode number of `home`, or 0 if it has none that is the same on all nodes and after a mount."""
    path = storage(home).mounted_path()
    if path is None:
        return 0
    with suppress(OSError):
        mount = mount_of(path.resolve())
        if mount is not None and not mount.kind.startswith(_INVENTED_INODES):
            return path.stat().st_ino
    return 0
