"""Inspects only those durable checkpoints that a job may need, so that keeping thousands does not slow its start.

Rules:
1. Of every checkpoint, only the id is read. A name is not enough, because the highest step may belong to an abandoned
   branch or to another resilient function.
2. The `resume_candidates`, or all that retention may delete, are inspected for their manifests and marks.
3. The sidecars are read only for `ckpt_step` and the best few. A restore verifies all that it reads in any case.
4. A checkpoint that turns out to be unusable gives its place to the next one.
5. A checkpoint that cannot be read is left out if a newer one is usable. Otherwise the scan fails, because the job
   would discard its steps. A job that has begun already knows its checkpoints, and waits only for `ckpt_step`.
6. If an older checkpoint is usable, the storage works, and the error may never pass. The caller then waits for some
   time, after which the scan leaves the unreadable checkpoint out. That does not apply to `ckpt_step`, or to a denied
   access, which the user can correct.
"""

from collections import defaultdict

from msgspec.structs import replace

from ...protocol.checkpoints import SaveId, abandoned_by_rollback, resume_candidates
from ...protocol.messages.agent_daemon import Begin
from ...protocol.training import TrainingRecord
from ..directory.prune import sweep
from ..storage.commits.found import FoundKind, FoundSave, newest_first
from ..storage.commits.interface import CheckpointStore

VERIFIED = 3
"""The number of each function's best checkpoints whose sidecars are read."""


class UnreadableCheckpoint(OSError):
    """A checkpoint that the job needs cannot be read, and waiting does not help."""


class OnlyOlderReadable(OSError):
    """The newest checkpoint cannot be read, but the job could resume from an older one."""


def scan_candidates(
    store: CheckpointStore, begin: Begin, training: TrainingRecord | None, *, has_begun: bool, has_waited: bool
) -> list[FoundSave]:
    """Clean up the store, and return all but its old committed checkpoints. Raises OSError."""
    founds = store.outline()
    outlined = {found.step: found for found in founds}
    unclear = {found.step for found in founds if found.kind is not FoundKind.COMMITTED}
    sweep(store.root, unclear | _best_steps(founds, begin, training) | _candidate_steps(founds, begin, training))
    verified: set[int] = set()
    inspected: set[int] = set()
    while True:
        steps = _best_steps(founds, begin, training) - verified
        reads_shards = bool(steps)
        verified |= steps
        if not steps:
            steps = (unclear | _candidate_steps(founds, begin, training)) - inspected
        if not steps:
            break
        inspected |= steps
        founds = [found for found in founds if found.step not in steps]
        founds += [_identified(found, outlined) for found in store.scan(steps, reads_shards=reads_shards)]
    for found in _skippable(founds, begin, training, has_begun=has_begun):
        if not has_waited:
            raise OnlyOlderReadable(_describe_unreadable(found))
        store.skip_unreadable(found.step)
    return newest_first(found for found in founds if found.step in inspected)


def _identified(found: FoundSave, outlined: dict[int, FoundSave]) -> FoundSave:
    """Give an unreadable checkpoint the id that the outline has found."""
    if found.unsure and found.save is None and found.step in outlined:
        return replace(found, save=outlined[found.step].save, function=outlined[found.step].function)
    return found


def _best_steps(founds: list[FoundSave], begin: Begin, training: TrainingRecord | None) -> set[int]:
    steps = {found.step for found in founds if found.step == begin.ckpt_step}
    for saves in _by_function([found for found in founds if found.usable and not _is_abandoned(found, training)]):
        left = abandoned_by_rollback(saves, repeating=training.repeating if training else ())
        steps.update(sorted(save.step for save in saves - left)[-VERIFIED:])
    return steps


def _candidate_steps(founds: list[FoundSave], begin: Begin, training: TrainingRecord | None) -> set[int]:
    """Unreadable checkpoints keep their places, because the older ones have probably been archived too."""
    if begin.lists_all:
        return {found.step for found in founds}
    possible = [found for found in founds if found.usable or found.unsure]
    remaining = [found for found in possible if not _is_abandoned(found, training)]
    groups = _by_function(possible) + _by_function(remaining)
    return {save.step for saves in groups for save in resume_candidates(saves)}


def _by_function(founds: list[FoundSave]) -> list[set[SaveId]]:
    saves: dict[int, set[SaveId]] = defaultdict(set)
    for found in founds:
        if found.save is not None:
            saves[found.function].add(found.save)
    return list(saves.values())


def _is_abandoned(found: FoundSave, training: TrainingRecord | None) -> bool:
    if training is None or found.save is None:
        return False
    return training.abandons(found.step, found.save.attempt_id, found.function)


def _skippable(
    founds: list[FoundSave], begin: Begin, training: TrainingRecord | None, *, has_begun: bool
) -> list[FoundSave]:
    """Return the unreadable checkpoints that the job may need. Raise OSError if no older one can replace them."""
    skippable: list[FoundSave] = []
    usable = [found for found in founds if found.usable and not _is_abandoned(found, training)]
    for found in newest_first(found for found in founds if found.is_unreadable):
        is_awaited = found.may_pass and found.step == begin.ckpt_step
        if not is_awaited and (has_begun or _is_abandoned(found, training) or _is_superseded(found, usable)):
            continue
        if _can_do_without(found, usable, begin):
            skippable.append(found)
        elif found.may_pass:
            raise OSError(_describe_unreadable(found))
        else:
            raise UnreadableCheckpoint(_describe_unreadable(found))
    return skippable


def _can_do_without(found: FoundSave, usable: list[FoundSave], begin: Begin) -> bool:
    if found.is_denied or found.step == begin.ckpt_step:
        return False
    if begin.trainer_save_dir is not None:
        return False  # the framework searches the directory itself, and would meet the same error
    return any(other.step < found.step for other in usable)


def _describe_unreadable(found: FoundSave) -> str:
    return f"step {found.step} cannot be read ({found.why}); to do without it, move {found.path} away"


def _is_superseded(found: FoundSave, usable: list[FoundSave]) -> bool:
    """Whether a newer checkpoint is usable. An unknown function counts as the first, on which all others depend."""
    if found.save is None:
        groups = [saves - abandoned_by_rollback(saves) for saves in _by_function(usable)]
        return bool(groups) and all(max(saves).step > found.step for saves in groups)
    age = (found.save.attempt_id, found.save.round, found.step)
    saves = (other.save for other in usable if other.function == found.function and other.save is not None)
    return any((save.attempt_id, save.round, save.step) > age for save in saves)
