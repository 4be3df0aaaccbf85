"""Finds the checkpoints in a directory. `format/names.py` shows their names, and `found.py` has the rules."""

from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from .....protocol.host.files import TRASH
from ....format.marks import CERTIFIED, EXTRA, KEEP, RESUME_ONLY, bad_mark
from ....format.names import (
    DCP_METADATA,
    MANIFEST,
    bad_save,
    committed_step,
    committed_steps,
    earlier_name,
    kept_save,
    saving_save,
    untracked_save,
)
from ....format.overwritten import is_overwritten
from ....format.shards import read_manifest, sidecar_ranks
from ....format.sidecar import BadFormat
from ...location import storage
from ..found import (
    NO_CHECKPOINT,
    NOT_PERDURES,
    OVERWRITTEN,
    REPLACED_AS_BAD,
    UNCOMMITTED,
    FoundKind,
    FoundSave,
    age_s,
    check_committed,
    newest_first,
)


def outline(root: Path) -> list[FoundSave]:
    """See `CheckpointStore.outline`. This reads each manifest."""
    return scan_entries(root, _outline_entry)


def _outline_entry(path: Path) -> list[FoundSave]:
    found = _from_name(path)
    if found.step < 0:
        return []
    if saving_save(path.name) is None:
        with suppress(OSError, BadFormat):
            manifest = read_manifest(path)
            found = replace(found, save=manifest.save, function=manifest.function or 0)
            if manifest.step == found.step:
                found = replace(found, kind=FoundKind.COMMITTED, complete=True)
    return [found]


def scan(root: Path, steps: Collection[int] | None, *, reads_shards: bool) -> list[FoundSave]:
    """See `CheckpointStore.scan`."""

    def inspect_if_wanted(path: Path) -> list[FoundSave]:
        if steps is not None and _from_name(path).step not in steps:
            return []
        return _inspect_entry(path, reads_shards=reads_shards)

    return scan_entries(root, inspect_if_wanted)


def scan_entries(root: Path, inspect_entry: Callable[[Path], list[FoundSave]]) -> list[FoundSave]:
    """Apply `inspect_entry` to every entry of `root`, and sort by descending step. A missing root counts as empty."""
    try:
        names = storage(root).names()
    except FileNotFoundError:
        return []
    founds: list[FoundSave] = []
    for name in names:
        founds += inspect_entry(root / name)
    return newest_first(founds)


def why_ignored(name: str) -> str:
    """Return the `why` of an entry whose name is not that of a checkpoint."""
    if name.startswith(TRASH):
        return "is being deleted"
    return "not a name that perdure uses"


def _inspect_entry(path: Path, *, reads_shards: bool) -> list[FoundSave]:
    name = path.name
    if not earlier_name(name).startswith(("iter_", TRASH)):
        return []  # the tracker file, and the user's own files
    if committed_steps([name]) or kept_save(name):
        committed = inspect(path, reads_shards=reads_shards)
        return [] if committed is None else [committed]
    try:
        found = FoundSave(kind=FoundKind.OTHER, path=path, age=age_s(path.stat().st_mtime))
    except OSError:
        return []
    if (save := saving_save(name)) is not None:
        return [replace(found, kind=FoundKind.SAVING, save=save, step=save.step, why=UNCOMMITTED)]
    if (save := bad_save(name)) is not None:
        return [replace(found, save=save, step=save.step, bad=True, why=bad_mark(path) or REPLACED_AS_BAD)]
    return [replace(found, why=why_ignored(name))]


def inspect(directory: Path, *, reads_shards: bool = True) -> FoundSave | None:
    """See `StoredCheckpoint.inspect`."""
    found = _from_name(directory)
    try:
        names = storage(directory).names()
        mark = bad_mark(directory)
        age = age_s(directory.stat().st_mtime)
        has_other_writer = is_overwritten(directory)
    except FileNotFoundError:
        return None
    except OSError as error:
        return found.after_error(error, "cannot be read: ")
    found = replace(found, age=age, is_kept=KEEP in names)
    if has_other_writer:  # the other marks are judgements of the overwritten checkpoint
        return replace(found, kind=FoundKind.FOREIGN, complete=True, why=OVERWRITTEN)
    found = replace(found, certified=CERTIFIED in names, is_extra=EXTRA in names, is_resume_only=RESUME_ONLY in names)
    if MANIFEST in names or sidecar_ranks(names):
        found = check_committed(replace(found, kind=FoundKind.COMMITTED), reads_shards=reads_shards)
    elif DCP_METADATA in names:
        found = replace(found, kind=FoundKind.FOREIGN, complete=True, why=NOT_PERDURES)
    else:
        found = replace(found, why=NO_CHECKPOINT)
    if mark is not None:
        return replace(found, bad=True, why=mark)
    if not found.complete and not found.unsure and not directory.exists():
        return None  # it was deleted meanwhile
    return found


def _from_name(directory: Path) -> FoundSave:
    """Return what the name of a checkpoint's directory shows."""
    found = FoundSave(kind=FoundKind.OTHER, path=directory)
    if (save := kept_save(directory.name) or untracked_save(directory.name)) is not None:
        return replace(found, step=save.step, set_aside=True)
    if (save := saving_save(directory.name)) is not None:
        return replace(found, step=save.step)
    if (step := committed_step(directory.name)) is not None:
        return replace(found, step=step)
    return found
