"""Names of checkpoint files and directories on both tiers.

    <save>/                                           durable tier, shared by all nodes
        iter_0000100/                                 committed
        saving_0000200.<attempt>-<round>/               being written by all ranks of that round
        bad_0000100.<attempt>-<round>/                  replaced, because it was bad or from an earlier job
        kept_0000100.<attempt>-<round>/                 committed, and set aside for another checkpoint of its step
        unreadable_0000100.<attempt>-<round>/           could not be read, and was replaced by that round; never deleted
        superseded/                                   what has made room for Megatron's writer, or was left by it
        standby_0000150.<attempt>-<round>/              committed outside the tracker; see `rename/untracked.py`
        standby_0000150.saving-<attempt>-<round>/       the same, while it is being written
        files_from_iter_0000050/                        what the user had put into a checkpoint that is deleted
        .skipped-iter_0000100                         a job has started without that checkpoint, which it could not read
        latest_checkpointed_iteration.txt
        MOVED                                         see `directory/training_file.py`
        .perdure-*                                    see `side_files.py`
    <non_persistent_local_ckpt_dir>/<node>/           local tier of one node
        iter_0000150.<attempt>-<round>/
            __<rank>_0.distcp  __<rank>_1.distcp  __<rank>.shard

Megatron takes every entry `iter_*` of `save` for a checkpoint, so only committed ones have such a name. Before release
0.12, `bad_0000100.1-0` was `iter_0000100.bad-1-0`, and likewise for the other three kinds.

Entries with other names are never touched. A name that starts with `.trash-` is being deleted. For object stores,
see `storage/commits/marker/layout.py`.
"""

import json
import re
from collections.abc import Iterable, Sequence

from ...protocol.checkpoints import SaveId
from ...protocol.host.text import and_more

TRACKER = "latest_checkpointed_iteration.txt"
SUPERSEDED = "superseded"
"""The directory in `save` into which the Megatron adapter moves checkpoints that are in the way."""
NON_PERSISTENT = "non_persistent"
WHOLE_STATE = "perdure_resume"
"""The directories in `save` in which Megatron's writer may keep further checkpoints, with tracker files."""
ORIGIN_FILE = "perdure_origin.json"
"""The Megatron adapter's record of how a checkpoint was saved."""
MANIFEST = "manifest.json"
MANIFEST_LIMIT = 1 << 20
"""The size of the largest manifest that is read. A manifest has about 400 bytes at any world size.

A larger file raises OSError, so its checkpoint counts as unreadable. Unlike a damaged one, that is never deleted.
"""
DCP_METADATA = ".metadata"
MCORE_METADATA = "metadata.json"
BUNDLE = "sidecars.bundle"
"""All sidecars of a committed checkpoint in one file."""

LOOP_ENTRY = "perdure_loop"
"""The entry that perdure's loop adds to a state."""

_NAMES_SHOWN = 5
_OWN_ENTRIES = {
    LOOP_ENTRY: "the loop's progress",
    "perdure_epoch": "the variables of the current epoch",
    "perdure_variables": "the variables passed to the loop",
    "perdure_own": "the loop's own variables",
    "perdure_changes": "the changes to the training's objects",
}
"""What the top-level entries hold that perdure adds to a state. No user has written their names."""
_UNTRACKED = "standby_"
_SAVE = re.compile(r"iter_(\d{7,18})(?:\.(saving-|bad-|kept-|unreadable-|)([0-9a-f]{1,16})-(\d{1,9}))?")
_OTHER_KIND = re.compile(r"\A(saving|bad|kept|unreadable)_(\d{7,18})\.([0-9a-f]{1,16})-(\d{1,9})\Z")


def committed_name(step: int) -> str:
    return f"iter_{step:07d}"


def _name(save: SaveId, kind: str) -> str:
    return f"{kind}_{save.step:07d}.{save.attempt_id:x}-{save.round}"


def earlier_name(name: str) -> str:
    """Return the name that releases before 0.12 gave to the directory `name`, which may be the same."""
    return _OTHER_KIND.sub(r"iter_\2.\1-\3-\4", name)


def present_name(name: str) -> str:
    """Return the name that this release gives to the directory `name`, which may be the same."""
    found = _SAVE.fullmatch(name)
    if found is None or not found[2]:
        return name
    return f"{found[2].removesuffix('-')}_{found[1]}.{found[3]}-{found[4]}"


def saving_name(save: SaveId) -> str:
    """Return the name of a checkpoint's directory on the durable tier before the commit."""
    return _name(save, "saving")


def bad_name(save: SaveId) -> str:
    return _name(save, "bad")


def kept_name(save: SaveId) -> str:
    return _name(save, "kept")


def unreadable_name(successor: SaveId) -> str:
    """Return the name that an unreadable checkpoint, whose own ID may be unknown, gets when `successor` replaces it."""
    return _name(successor, "unreadable")


def skipped_name(step: int) -> str:
    return f".skipped-{committed_name(step)}"


def users_files_name(step: int) -> str:
    return f"files_from_{committed_name(step)}"


def save_key(save: SaveId) -> str:
    """Return a checkpoint's ID as text. In an object store, this prefix below `iter_N` holds its files."""
    return f"{save.step}-{save.attempt_id:x}-{save.round}"


def local_name(save: SaveId) -> str:
    """Return the name of a checkpoint's directory on the local tier."""
    return _name(save, "iter")


def untracked_name(save: SaveId) -> str:
    """Return the name of a durable checkpoint that the framework which owns the directory must not find."""
    return _UNTRACKED + local_name(save).removeprefix("iter_")


def untracked_saving_name(save: SaveId) -> str:
    return f"{_UNTRACKED}{save.step:07d}.saving-{save.attempt_id:x}-{save.round}"


def committed_step(name: str) -> int | None:
    """Return the step in a committed checkpoint's name, or None for any other name."""
    found = _SAVE.fullmatch(name)
    return int(found[1]) if found and found[3] is None else None


def committed_steps(names: Iterable[str]) -> list[int]:
    """Return the steps of the names spelled like committed checkpoints. `iter_00000100` has a zero too many."""
    steps = ((name, committed_step(name)) for name in names)
    return [step for name, step in steps if step is not None and committed_name(step) == name]


def _save(name: str, kind: str) -> SaveId | None:
    found = _SAVE.fullmatch(earlier_name(name))
    if found is None or found[3] is None or found[2] != kind:
        return None
    return SaveId(int(found[1]), int(found[3], 16), int(found[4]))


def saving_save(name: str) -> SaveId | None:
    return _save(name, "saving-")


def bad_save(name: str) -> SaveId | None:
    return _save(name, "bad-")


def kept_save(name: str) -> SaveId | None:
    return _save(name, "kept-")


def local_save(name: str) -> SaveId | None:
    return _save(name, "")


def untracked_save(name: str) -> SaveId | None:
    return _untracked_save(name, "")


def untracked_saving_save(name: str) -> SaveId | None:
    return _untracked_save(name, "saving-")


def _untracked_save(name: str, kind: str) -> SaveId | None:
    if not name.startswith(_UNTRACKED):
        return None
    return _save("iter_" + name.removeprefix(_UNTRACKED), kind)


def data_name(rank: int, number: int) -> str:
    """Return the name of a shard's data file, as in DCP. File 0 holds tensors, file 1 other values."""
    return f"__{rank}_{number}.distcp"


def sidecar_name(rank: int) -> str:
    return f"__{rank}.shard"


def described(name: str) -> str | None:
    """Return what to call a flattened name in a message if it is part of perdure's own entries, or else None."""
    return _OWN_ENTRIES.get(name.partition(".")[0])


def named(names: Sequence[str]) -> str:
    """Format the first few names of state entries for a message."""
    shown = dict.fromkeys(described(name) or json.dumps(name) for name in names[:_NAMES_SHOWN])
    return and_more(shown, len(names) - _NAMES_SHOWN)
