"""The tracker file, `latest_checkpointed_iteration.txt`, in which Megatron looks up the newest usable checkpoint."""

from contextlib import suppress

from ....protocol.checkpoints import SaveId, abandoned_by_rollback
from ....protocol.host.limited_reads import FileTooLarge
from ....protocol.training import TrainingRecord
from ...format.extra_files import TRAIN_STATE, TRAIN_STATE_TRACKER
from ...format.marks import RESUME_ONLY, read_abandonment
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
    store: CheckpointStore,
    *,
    good: SaveId | None = None,
    record: TrainingRecord | None = None,
    guard: Guard = unguarded,
) -> None:
    """Point `latest_checkpointed_iteration.txt` at the newest usable checkpoint. Raises OSError.

    good: a committed checkpoint that has just been verified, and is not read again.
    record: that of the directory's training.

    Other processes may update the file concurrently, so it is checked again after each write. If a process is killed in
    between, the file may name an older usable checkpoint until the next call.
    """
    root = store.root
    for _ in range(_WRITES):
        tracked = read_tracker(root)
        newest = newest_usable_step(store, good=good, tracked=tracked, record=record)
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


def point_trackers(root: Location, step: int) -> None:
    """Make all of Megatron's tracker files name `step`. Raises OSError."""
    if not copy_train_state(root, step) and not (root / committed_name(step) / TRAIN_STATE).exists():
        (root / TRAIN_STATE_TRACKER).unlink(missing_ok=True)  # an older Megatron-LM has written that checkpoint
    storage(root / TRACKER).write(str(step).encode())
    storage(root).sync()


def remove_trackers(root: Location, suffix: str = "") -> None:
    for name in (TRACKER, TRAIN_STATE_TRACKER):
        (root / (name + suffix)).unlink(missing_ok=True)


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
    store: CheckpointStore,
    *,
    good: SaveId | None = None,
    tracked: int | None = None,
    record: TrainingRecord | None = None,
) -> int | None:
    """Return the highest usable committed step, passing over the checkpoints that a rollback has abandoned.

    One with the mark RESUME_ONLY counts only if the branch has no other. Checkpoints of `dcp.save` count. Only as many
    checkpoints as necessary are inspected.

    good: a committed checkpoint that is known to be usable, and is not read again.
    tracked: the step that was the newest before `good` was committed.
    record: that of the directory's training.

    Raises OSError, including when a newer checkpoint is temporarily unreadable.
    """
    steps = committed_steps(storage(store.root).names())
    known: dict[int, SaveId] = {}
    if good is not None and record is not None and record.abandons(good.step, good.attempt_id):
        good = None  # a job has committed what an earlier one had left unfinished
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
    abandoned = _abandoned_steps(store.root, saves, record)
    passed_over: list[int] = []
    for step in sorted(steps, key=lambda step: (step not in abandoned, step), reverse=True):
        if passed_over and step in abandoned:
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


def _abandoned_steps(root: Location, saves: dict[int, SaveId | None], record: TrainingRecord | None) -> set[int]:
    """saves: the ID of each step's checkpoint, or None if it is not perdure's."""
    abandoned: set[int] = set()
    remaining: list[SaveId] = []
    for step, save in saves.items():
        if save is None:
            with suppress(OSError):  # its inspection raises the error, if that step matters
                if read_abandonment(root / committed_name(step)) is not None:
                    abandoned.add(step)
        elif record is not None and record.abandons(step, save.attempt_id):
            abandoned.add(step)
        else:
            remaining.append(save)
    unrecorded = abandoned_by_rollback(remaining, repeating=record.repeating if record else ())
    return abandoned | {save.step for save in unrecorded}


def _inspect_usable(store: CheckpointStore, step: int) -> FoundSave | None:
    """Return the checkpoint of `step` if it is usable. Raises OSError if that is unknown."""
    found = store.inspect(step)
    if found is None:
        return None
    found.require_readable()
    return found if found.usable else None
