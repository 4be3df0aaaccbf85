"""Marks and unmarks checkpoints for `perdure checkpoints keep` and `unkeep`.

Only the storage is involved, so both work with and without a running job; see `checkpoint_io/format/keep_mark.py`.
"""

from ...checkpoint_io.format.keep_mark import NotKept, keep, unkeep
from ...checkpoint_io.format.names import committed_steps
from ...checkpoint_io.storage.commits.found import FoundKind, FoundSave
from ...checkpoint_io.storage.commits.stores import checkpoint_store
from ...checkpoint_io.storage.location import Location, storage
from ..printing import CommandError

SHOWN_STEPS = 10


def keep_step(save: Location, step: int) -> list[str]:
    """Mark the checkpoint that has the name of `step`, and return the lines to print. Raises CommandError, OSError."""
    founds = _checkpoints_of(save, step)
    named = [found for found in founds if found.kind is not FoundKind.OTHER and not found.set_aside]
    found = (named or founds)[0]
    if not found.usable:
        raise CommandError(f"step {step} was not marked as kept, because {found.path} is not usable: {found.why}")

    def is_intact() -> bool:
        now = checkpoint_store(save).scan([step], reads_shards=False)
        return any(each.usable and (each.path, each.save) == (found.path, found.save) for each in now)

    try:
        keep(found.path, is_intact)
    except NotKept as error:
        raise CommandError(f"step {step} was not marked as kept, because {error}") from None
    return [f"step {step} is kept: {found.path}"]


def unkeep_step(save: Location, step: int) -> list[str]:
    """Unmark all checkpoints of `step`, and return the lines to print. Raises CommandError, OSError."""
    founds = _checkpoints_of(save, step)
    for found in founds:
        found.require_readable()
    marked = [found for found in founds if found.is_kept]
    if not marked:
        return [f"step {step} is not marked as kept"]
    for found in marked:
        unkeep(found.path)
    return [f"step {step} is no longer marked as kept: {found.path}" for found in marked]


def _checkpoints_of(save: Location, step: int) -> list[FoundSave]:
    """Return the checkpoints of `step` that are or were committed. Raises CommandError if there is none."""
    founds = checkpoint_store(save).scan([step], reads_shards=False)
    founds = [found for found in founds if found.step == step and found.kind is not FoundKind.SAVING]
    if founds:
        return founds
    steps = sorted(committed_steps(storage(save).names()))
    newest = ", ".join(map(str, steps[-SHOWN_STEPS:])) or "none"
    raise CommandError(f"step {step} has no committed checkpoint in {save}; its newest steps: {newest}")
