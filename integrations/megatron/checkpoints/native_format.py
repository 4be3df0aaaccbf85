"""Lists, validates and commits the durable checkpoints of Megatron-LM and of Megatron Bridge.

Both write the directories `iter_N`, and commit one by naming its step in a *tracker file* beside them. Higher steps are
unfinished or abandoned. So each directory that Megatron saves to offers one candidate: its newest intact checkpoint up
to the tracked step that no rollback has abandoned.
"""

from collections.abc import Callable, Mapping
from functools import partial
from itertools import groupby
from math import inf
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from ....checkpoint_io.directory.training_file import record_in
from ....checkpoint_io.format.extra_files import TRAIN_STATE_TRACKER
from ....checkpoint_io.format.names import DCP_METADATA, TRACKER, committed_name
from ....checkpoint_io.format.torch_records import metadata_digest
from ....checkpoint_io.storage.commits.tracker import point_trackers
from ....protocol.host.files import sync_directory
from ....protocol.host.paths import is_same_directory
from ....protocol.training import start_time_of
from ....worker_runtime import Round
from ....worker_runtime.training.boundary.checkpoint_choice import Candidate, NativeCheckpointFormat, Relation
from ....worker_runtime.training.boundary.files import is_url, sync
from ..protocols import CheckpointOptions
from .collectives import first_of_any_rank, from_rank_zero
from .directory import (
    LOAD_FAILED,
    content_damage,
    has_unlisted_files,
    is_abandoned,
    is_perdures,
    read_origin,
    save_roots,
    steps_in,
    tracked_step,
    visible_damage,
)
from .origin import ORIGIN_FILE, Origin, ResumeCandidate
from .resume.load_decision import as_candidate, is_own, order_of
from .writer_choice import has_foreign_manager

UNCOMMITTED = ".uncommitted"
"""The suffix of the tracker files that Megatron writes, until the commit renames them."""


class MegatronFormat(NativeCheckpointFormat[ResumeCandidate]):
    """The checkpoints that Megatron can load from its directories, whichever writer has saved them.

    Args:
        config: Megatron's `CheckpointConfig`.
        current: The origin of this round's checkpoints.
        restores: perdure can restore the controller's choice, so Megatron need not read any of perdure's checkpoints.
        base: The only step to offer, because the tracker files do not have the rollback to it yet.

    Attributes:
        intact: On rank 0, the newest intact checkpoint in each directory, as of the latest listing.
        damage: On rank 0, what is wrong with each damaged checkpoint, in the order of discovery.
    """

    def __init__(
        self,
        round: Round,
        config: CheckpointOptions,
        current: Origin,
        *,
        restores: bool = False,
        base: int | None = None,
    ) -> None:
        self.intact: list[ResumeCandidate] = []
        self.damage: dict[Path, str] = {}
        self._round = round
        self._config = config
        self._current = current
        self._restores = restores
        self._base = base
        self._damaged: list[Candidate[ResumeCandidate]] = []

    # ---- listing --------------------------------------------------------------------------------------------------

    def list_candidates(self) -> list[Candidate[ResumeCandidate]]:
        self.intact = []
        for root in save_roots(self._config):
            newest = None if is_url(root) else self._newest_in(root)
            if newest is not None:
                self.intact.append(newest)
        return [as_candidate(checkpoint, self._current) for checkpoint in self.intact] + self._damaged

    def _newest_in(self, root: str) -> ResumeCandidate | None:
        resume = self._round.resume
        is_controlled = is_same_directory(root, self._round.settings.save)
        for step in self._offered_steps(root):
            checkpoint = ResumeCandidate(step, None, root)
            if is_controlled and is_perdures(checkpoint.path):
                if resume is None or step > resume.step:
                    continue  # the controller has ruled it out
                if self._restores:
                    return None
            if self._looks_intact(checkpoint):
                checkpoint = checkpoint.with_origin(read_origin(checkpoint.path))
                return None if self._predates_rollback(checkpoint) else checkpoint
        return None

    def _predates_rollback(self, checkpoint: ResumeCandidate) -> bool:
        """Whether a rollback without a job has abandoned a checkpoint outside `save`, where it could mark nothing."""
        save = Path(str(self._config.save))
        record = None if Path(checkpoint.root).is_relative_to(save) else record_in(save)
        if record is None:
            return False
        began, *_ = order_of(checkpoint.origin or Origin()) or (inf,)
        return any(began < start_time_of(each.attempt_id) and checkpoint.step > each.step for each in record.rollbacks)

    def _offered_steps(self, root: str) -> list[int]:
        if self._base is not None:
            return [self._base] if root == str(self._config.save) else []
        tracked = tracked_step(Path(root))
        steps = [step for step in steps_in(Path(root)) if 0 < step <= tracked]
        return [step for step in steps if step == tracked or not is_abandoned(Path(root, committed_name(step)))]

    def _looks_intact(self, checkpoint: ResumeCandidate) -> bool:
        if checkpoint.path in self.damage:
            return False
        may_have_own_format = has_foreign_manager(self._config) or has_unlisted_files(checkpoint.path)
        if may_have_own_format and not (checkpoint.path / DCP_METADATA).exists():
            return True  # nothing lists the files of such a checkpoint
        why = visible_damage(checkpoint.path)
        if why:
            self._note_damage(checkpoint, why)
        return not why

    def _note_damage(self, checkpoint: ResumeCandidate, why: str) -> None:
        self.damage[checkpoint.path] = why
        self._round.log(f"the checkpoint {checkpoint.path} is damaged, and is not used: {why}", "warning")
        try:
            may_be_own = is_own(checkpoint.with_origin(read_origin(checkpoint.path)), self._current)
        except ValueError:  # the origin is damaged too
            may_be_own = True
        relation = Relation.OWN if may_be_own else Relation.OTHER
        self._damaged.append(Candidate(checkpoint, checkpoint.step, relation, is_damaged=True))

    # ---- validating -----------------------------------------------------------------------------------------------

    def validate(self, checkpoint: ResumeCandidate) -> bool:
        """Verify a checkpoint of perdure's writer. One of Megatron's is verified as it loads, unless it is suspect."""
        round = self._round
        if not checkpoint.root or is_url(checkpoint.root):
            return True
        path = checkpoint.path
        if not from_rank_zero(partial(self._needs_verification, path)):
            return True
        why = _verify(round, path)
        if round.rank == 0 and why:
            self._note_damage(checkpoint, why)
        elif round.rank == 0 and (path / LOAD_FAILED).exists():
            (path / LOAD_FAILED).unlink()
        return not why

    def _needs_verification(self, checkpoint: Path) -> bool:
        """What has damaged a newer checkpoint may have hit this one too, and each failed load costs a restart."""
        return is_perdures(checkpoint) or bool(self.damage) or (checkpoint / LOAD_FAILED).exists()

    # ---- committing -----------------------------------------------------------------------------------------------

    def commit(self, checkpoint: ResumeCandidate) -> None:
        """Store the origin, and rename the tracker files that Megatron has written with the suffix `UNCOMMITTED`."""
        root = Path(checkpoint.root)
        store_origin(checkpoint)
        # The text must name this step, whichever save has last written the file.
        (root / (TRACKER + UNCOMMITTED)).write_text(str(checkpoint.step))
        for name in (TRAIN_STATE_TRACKER, TRACKER):
            uncommitted = root / (name + UNCOMMITTED)
            if uncommitted.exists():
                sync(uncommitted)
                uncommitted.replace(root / name)
            else:  # before 0.21, Megatron-LM may write only the text file
                (root / name).unlink(missing_ok=True)
        sync_directory(root)

    def untrack_damaged(self) -> None:
        """On rank 0, point the tracker files away from the training's damaged steps, which Megatron will overwrite."""
        if any(candidate.relation is Relation.OWN for candidate in self._damaged):
            for checkpoint in self.intact:
                point_trackers(Path(checkpoint.root), checkpoint.step)


def store_origin(checkpoint: ResumeCandidate) -> None:
    """Add the origin to a checkpoint that Megatron has finished, and make its files durable."""
    assert checkpoint.origin is not None
    origin = replace(checkpoint.origin, metadata=metadata_digest(checkpoint.path))
    (checkpoint.path / ORIGIN_FILE).write_text(origin.to_json())
    for path in checkpoint.path.iterdir():
        if path.suffix != ".distcp":  # the shards were synced by their writers
            sync(path)  # and its directory


def _verify(round: Round, checkpoint: Path) -> str | None:
    """Read all shards, which may take minutes, and describe a damaged one. A collective call."""
    with round.pause(max=round.settings.save_timeout):
        return first_of_any_rank(content_damage(checkpoint, round.rank, round.world_size))


def verify_integrity(
    round: Round, original: Callable[..., None], checkpoint_dir: str, *args: Any, **kwargs: Any
) -> None:
    """Replace Megatron's check of this name, which finds no hashes in perdure's checkpoints. A collective call."""
    path = Path(checkpoint_dir)
    if not is_perdures(path):
        original(checkpoint_dir, *args, **kwargs)
    elif why := _verify(round, path):
        raise ValueError(f"verify_integrity: {path} is damaged: {why}")


def unloadable_steps(
    root: Path, current: Origin, layout: str, local: Mapping[int, Origin | None]
) -> list[tuple[int, int]]:
    """Return the ranges of steps in which the search would not follow the controller's choice after a rollback.

    A checkpoint with other first-load options is not this training's, and one that Megatron has written wins over the
    earlier ones. Each range begins after a loadable checkpoint, so that it covers the local checkpoints in between.

    local: the origins of local checkpoints, by step.
    """
    durable = steps_in(root)
    all_steps = sorted({*durable, *local})
    megatrons = [step for step in durable if not is_perdures(root / committed_name(step))]
    if tracked_step(root) in megatrons:
        return [(0, all_steps[-1])]
    after_rollback = Origin(current.options)  # without an attempt, because only the options count here

    def is_loadable(step: int) -> bool:
        if step <= max(megatrons, default=-1):
            return False
        saved = local[step] if step in local else _readable_origin(root / committed_name(step))
        return saved is not None and saved.layout == layout and is_own(ResumeCandidate(step, saved), after_rollback)

    ranges: list[tuple[int, int]] = []
    first = 0
    for loadable, steps in groupby(all_steps, is_loadable):
        last = max(steps)
        if not loadable:
            ranges.append((first, last))
        first = last + 1
    return ranges


def _readable_origin(checkpoint: Path) -> Origin | None:
    try:
        return read_origin(checkpoint)
    except (OSError, ValueError):
        return None
