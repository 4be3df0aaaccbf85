"""The tracker file, `latest_checkpointed_iteration.txt`, in which Megatron looks up the newest usable checkpoint."""

from collections.abc import Container
from contextlib import suppress

from ....protocol.checkpoints import SaveId, abandoned_by_rollback
from ....protocol.host.limited_reads import FileTooLarge
from ...format.extra_files import TRAIN_STATE, TRAIN_STATE_TRACKER
from ...format.marks import RESUME_ONLY
from ...format.names import TRACKER, committed_name, committed_steps
from ...format.shards import save_id_in
from ..interface import Guard, unguarded
from ..location import Location, storage
from .found import FoundSave
from .interface import CheckpointStore

_WRITES = 10
"""The most writes of one update, which other processes may disturb."""


def read_tracker(root: Location) -> int | None:
    """Return the step in `latest_checkpointed_iteration.txt`, or None if the file is missing or holds no step."""
    try:
        text = storage(root / TRACKER).read_limited().strip()
    except (FileNotFoundError, FileTooLarge):
        return None
    if not text.isdigit():
        return None
    return int(text)


def point_tracker(
    store: CheckpointStore, *, good: SaveId | None = None, repeating: Container[int] = (), guard: Guard = unguarded
) -> None:
    """Point `latest_checkpointed_iteration.txt` at the newest usable checkpoint. Raises OSError.

    good: a committed checkpoint that has just been verified, and is not read again.
    repeating: `TrainingRecord.repeating`.

    Other processes may update the file concurrently, so it is checked again after each write. If a process is killed in
    between, the file may name an older usable checkpoint until the next call.
    """
    root = store.root
    for _ in range(_WRITES):
        tracked = read_tracker(root)
        newest = newest_usable_step(store, good=good, tracked=tracked, repeating=repeating)
        if newest is None:
            return
        has_copied = copy_train_state(root, newest, guard)
        if tracked == newest and not has_copied:
            return
        storage(root / TRACKER).write(str(newest).encode(), guard=guard)
        storage(root).sync()


def untrack_only_checkpoint(root: Location, save: SaveId, guard: Guard = unguarded) -> bool:
    """Remove Megatron Bridge's tracker files if `save`, which is about to be deleted, is the only checkpoint.

    Bridge then starts over. Tracker files that name a missing checkpoint are thus a sign of lost data, and never of
    perdure's own deletion. Return whether they were removed. Raises OSError.
    """
    if not (root / TRAIN_STATE_TRACKER).exists() or set(committed_steps(storage(root).names())) != {save.step}:
        return False
    if save_id_in(root / committed_name(save.step)) != save:
        return False
    for name in (TRACKER, TRAIN_STATE_TRACKER):
        guard()
        storage(root / name).remove()
    storage(root).sync()
    return True


def copy_train_state(root: Location, step: int, guard: Guard = unguarded) -> bool:
    """Point Megatron Bridge's own tracker file at `step`, if Bridge has saved that step. Return whether it changed."""
    tracker = root / TRAIN_STATE_TRACKER
    try:
        content = storage(root / committed_name(step) / TRAIN_STATE).read_limited()
    except (FileNotFoundError, FileTooLarge):
        return False
    with suppress(FileNotFoundError, FileTooLarge):
        if storage(tracker).read_limited(len(content)) == content:
            return False
    storage(tracker).write(content, guard=guard)
    return True


def newest_usable_step(
    store: CheckpointStore, *, good: SaveId | None = None, tracked: int | None = None, repeating: Container[int] = ()
) -> int | None:
    """Return the highest usable committed step, passing over checkpoints that a later job has rolled back from.

    One with the mark RESUME_ONLY counts only if the branch has no other. Checkpoints of `dcp.save` count. Only as many
    checkpoints as necessary are inspected.

    good: a committed checkpoint that is known to be usable, and is not read again.
    tracked: the step that was the newest before `good` was committed.
    repeating: `TrainingRecord.repeating`.

    Raises OSError, including when a newer checkpoint is temporarily unreadable.
    """
    steps = committed_steps(storage(store.root).names())
    known: dict[int, SaveId] = {}
    if good is not None and (store.committed_directory(good) / RESUME_ONLY).exists():
        # The script's checkpoint is older. If the tracker file names it, the earlier ones need not be read.
        if tracked is not None and tracked < good.step and tracked in steps:
            steps = [step for step in steps if step >= tracked]
    elif good is not None:
        if good.step == max(steps, default=None) and tracked in (None, good.step):
            return good.step  # there is no other to compare it with
        steps = [step for step in steps if step >= good.step or step == tracked]
        known[good.step] = good
    saves = {step: known.get(step) or save_id_in(store.root / committed_name(step)) for step in steps}
    abandoned = abandoned_by_rollback((save for save in saves.values() if save is not None), repeating=repeating)
    passed_over: list[int] = []
    for step in sorted(steps, key=lambda step: (saves[step] not in abandoned, step), reverse=True):
        if passed_over and saves[step] in abandoned:
            break
        if step in known:
            return step
        found = _inspect_usable(store, step)
        if found is None:
            continue
        if not found.is_resume_only:
            return step
        passed_over.append(step)
    return max(passed_over, default=None)


def _inspect_usable(store: CheckpointStore, step: int) -> FoundSave | None:
    """Return the checkpoint of `step` if it is usable. Raises OSError if that is unknown."""
    found = store.inspect(step)
    if found is None:
        return None
    found.require_readable()
    return found if found.usable else None
