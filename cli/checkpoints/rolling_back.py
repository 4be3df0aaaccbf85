"""`perdure rollback STEP --save DIR`: records a rollback in a directory that no job owns, for the next job to follow.

The record is that of a running job's rollback (`controller/core/phases/operator_rollback.py`). Nothing changes before
the checkpoint is verified, and an error afterwards undoes all changes.
"""

import secrets
import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from ...checkpoint_io.directory import training_file
from ...checkpoint_io.directory.abandonment import finished_steps, mark_by_record, mark_by_step
from ...checkpoint_io.directory.claim import DirectoryClaim, DirectoryInUse, live_owner
from ...checkpoint_io.directory.training_file import IN_HOME, read_training, write_training
from ...checkpoint_io.format.marks import KEEP, read_abandonment
from ...checkpoint_io.format.names import MCORE_METADATA, ORIGIN_FILE
from ...checkpoint_io.format.origin import read_origin
from ...checkpoint_io.storage.commits.copy_source import Progress
from ...checkpoint_io.storage.commits.found import FoundKind
from ...checkpoint_io.storage.commits.rename.delete import rename_earlier
from ...checkpoint_io.storage.commits.tracker import read_tracker
from ...checkpoint_io.storage.location import Location, storage
from ...protocol.checkpoints import JobIdentity
from ...protocol.exit_codes import ExitCode
from ...protocol.host.process_id import this_process
from ...protocol.skips import SkipRange, describe_change, for_rollback, refusal_of_ranges
from ...protocol.training import Rollback, TrainingRecord, new_attempt_id, new_training_id
from ..printing import CommandError
from .exporting import newest_row
from .listing import Row, read_rows, steps_of
from .verifying import verify


def roll_back(save: Location, step: int, ranges: Sequence[SkipRange], progress: Progress) -> str:
    """Roll the training in `save` back to `step`, and return the outcome. Raises CommandError, BadFormat, OSError."""
    if owner := live_owner(save):
        raise _in_use(f"{save} is in use by {owner}")
    verified = _choose_base(save, read_rows(save, None, trusts_large=True), step, ranges)
    verify(verified, progress)
    if verified.problems:
        raise CommandError(f"{verified.name} is damaged ({verified.problems[0]}); nothing has changed: choose another")
    with _owning(save):  # the verification may have taken an hour
        rename_earlier(save)
        rows = read_rows(save, None, trusts_large=True)
        base = _choose_base(save, rows, step, ranges)
        if (base.save, base.nbytes) != (verified.save, verified.nbytes):
            raise CommandError(f"a job has saved step {step} again meanwhile; nothing has changed: try again")
        kept = _checkpoint_to_keep(save, rows, base)
        record = _next_record(save, rows, base, ranges)
        _store(save, record, rows, base, kept)
    change = f"the steps after {step} are abandoned"
    if base.is_abandoned:
        change = f"the branch of step {step} is valid again"
    outcome = f"{change}, and the next job in {save} resumes from step {step}"
    outcome += describe_change(record.rollbacks[-1].former_ranges or (), record.skip_ranges, step)
    if kept is not None:
        outcome += f"; step {kept.step} is exempt from most_recent_k"
    return outcome


def _in_use(problem: str) -> CommandError:
    fix = "stop that job first, or name it in place of --save"
    return CommandError(f"{problem}; nothing has changed: {fix}", ExitCode.DIRECTORY_IN_USE)


@contextmanager
def _owning(save: Location) -> Generator[None]:
    """Keep a job from starting with the earlier record, with which it would replace the new one."""
    claim = DirectoryClaim(save, JobIdentity(secrets.token_hex(8), "`perdure rollback`", "none"), this_process())
    try:
        claim.hold()
        yield
    except DirectoryInUse as error:
        raise _in_use(str(error)) from None
    finally:
        claim.release()


# ---- the checkpoint to go back to -----------------------------------------------------------------------------


def _choose_base(save: Location, rows: Sequence[Row], step: int, ranges: Sequence[SkipRange]) -> Row:
    """Raises CommandError unless the next job would continue from the result."""
    of_step = [row for row in rows if row.step == step and row.kind is not FoundKind.SAVING]
    base = newest_row(of_step)
    if base is None:
        damage = "".join(f" ({row.name}: {row.why})" for row in of_step[:1])
        raise CommandError(f"{save} has no usable checkpoint of step {step}{damage}; {steps_of(rows)}")
    if why := _refusal(save, rows, base) or _refusal_to_skip(base, ranges):
        raise CommandError(f"{why}; nothing has changed")
    return base


def _newest(save: Location, rows: Sequence[Row]) -> Row | None:
    """Return the checkpoint from which the training would continue. Megatron ignores those beyond its tracker file."""
    tracked = read_tracker(save) or 0
    return newest_row([row for row in rows if row.kind is not FoundKind.FOREIGN or row.step <= tracked])


def _checkpoint_to_keep(save: Location, rows: Sequence[Row], base: Row) -> Row | None:
    """Return the training's newest checkpoint, unless it is on the branch of `base` too."""
    newest = _newest(save, rows)
    mark = read_abandonment(base.directory)
    shared_step = base.step if mark is None else mark.shared
    if newest is None or newest is base or newest.step <= shared_step:
        return None
    return newest


def _refusal(save: Location, rows: Sequence[Row], base: Row) -> str | None:
    fix = "start a job with the trainer's own option for the checkpoint, such as checkpoint.ckpt_step"
    if moved := training_file.read_moved(save):
        return f"`perdure set` has moved the training in {save} to {moved}: pass that directory"
    if any(row.found[0].function > 0 for row in rows):
        return "only a script's first resilient function can be rolled back, and that has completed"
    if later := [each for each in training_file.newest_framework_steps(save) if each > base.step]:
        return f"the framework would load its own checkpoint of step {later[0]}, not step {base.step}: {fix}"
    if base.kind is FoundKind.FOREIGN and not _is_committed_by_megatron(save, base):
        return f"neither perdure nor Megatron has committed {base.name}: {fix}"
    if base.found[0].set_aside and _has_megatrons(save, rows):
        return f"Megatron would not find {base.name}, because another checkpoint of that step has taken its name"
    origin = read_origin(base.directory)
    if origin.lacks:
        return f"step {base.step} was saved without {' and '.join(origin.lacks)}, so no job can continue it exactly"
    newest = read_origin((_newest(save, rows) or base).directory)
    if newest.options and newest.options != origin.options:
        return f"step {base.step} was saved with other load options than the training's newest checkpoint: {fix}"
    return None


def _is_committed_by_megatron(save: Location, row: Row) -> bool:
    path = storage(save).mounted_path()
    if path is None or row.kind is not FoundKind.FOREIGN:
        return False
    has_format = (row.directory / MCORE_METADATA).exists() or (row.directory / ORIGIN_FILE).exists()
    return has_format and row.step in finished_steps(path)


def _has_megatrons(save: Location, rows: Sequence[Row]) -> bool:
    return any(_is_committed_by_megatron(save, row) for row in rows)


def _refusal_to_skip(base: Row, ranges: Sequence[SkipRange]) -> str | None:
    if ranges and base.kind is not FoundKind.FOREIGN and not (base.directory / ORIGIN_FILE).exists():
        fix = "leave the batches out in the script, as docs/training.md#a-loss-spike shows"
        return f"--skip works only for a Megatron training: {fix}"
    return refusal_of_ranges(ranges, base.step, read_origin(base.directory).last_step)


# ---- the record -----------------------------------------------------------------------------------------------


def _next_record(save: Location, rows: Sequence[Row], base: Row, ranges: Sequence[SkipRange]) -> TrainingRecord:
    """Return the training's record after the rollback, which counts as an attempt that has been stopped."""
    file = read_training(save / IN_HOME)
    record = file.training if file else TrainingRecord(new_training_id(), training_file.real_path(save))
    saves = [row.save for row in rows if row.save is not None]
    if record.pending is not None and any(each.attempt_id == record.pending.attempt_id for each in saves):
        record = record.with_rollback_in_effect()  # its job was killed before it could record that
    latest_id = max([*record.attempt_ids, *(each.attempt_id for each in saves)], default=0)
    attempt_id = new_attempt_id(record.id, int(time.time()), latest_id)
    of_branch = None
    if base.is_abandoned:
        of_branch = record.ranges_of_abandoned(base.step, None if base.save is None else base.save.attempt_id)
    skip_ranges = for_rollback(record.skip_ranges if of_branch is None else of_branch, base.step, ranges)
    rollback = Rollback(
        base.step,
        _base_attempt_id(rows, base),
        attempt_id,
        launched_with=record.served or (None, None),
        is_frameworks=base.save is None,
        skip_ranges=skip_ranges,
        is_without_job=True,
    )
    record = replace(record, pending=rollback, attempt_ids=(*record.attempt_ids, attempt_id), revision=0)
    record = replace(record, has_ended=True, ended_early=True, is_paused=True, setback=None, unmarked_until=None)
    return record.with_rollback_in_effect()


def _base_attempt_id(rows: Sequence[Row], base: Row) -> int:
    if base.save is not None:
        return base.save.attempt_id
    earlier = (row.save for row in rows if row.step < base.step and not row.is_abandoned)
    return max((save.attempt_id for save in earlier if save is not None), default=0)


def _store(save: Location, record: TrainingRecord, rows: Sequence[Row], base: Row, kept: Row | None) -> None:
    """Write `record`, and make the marks and the tracker files follow it."""
    path = save / IN_HOME
    has_megatrons = _has_megatrons(save, rows)
    with ExitStack() as undo:
        if kept is not None and not kept.is_kept:
            storage(kept.directory / KEEP).create_empty()
            undo.callback(storage(kept.directory / KEEP).remove)
        if path.exists():
            undo.callback(storage(path).write, storage(path).read_limited())
        else:
            undo.callback(storage(path).remove)
        if has_megatrons:
            write_training(path, replace(record, unmarked_until=read_tracker(save) or 0), had_checkpoint=True)
            mark_by_step(Path(str(save)), base.step)
        else:
            write_training(path, record, had_checkpoint=True)
            mark_by_record(save, record)
        undo.pop_all()
    if has_megatrons:
        with suppress(OSError):  # the rollback has taken effect, and the next job repeats this
            write_training(path, replace(record, revision=1), had_checkpoint=True)
            mark_by_record(save, record)
