"""Verifies the checkpoint of Megatron's writer that `perdure rollback` names; see `megatron_writer/rollback.py`."""

from pathlib import Path

from .....checkpoint_io.directory.abandonment import finished_steps
from .....checkpoint_io.format.names import DCP_METADATA
from .....worker_runtime import Round
from ...commands import OWN_ROLLBACK
from ...protocols import CheckpointOptions
from ..directory import content_damage, has_unlisted_files, is_perdures, read_origin, visible_damage
from ..origin import Origin, ResumeCandidate
from .load_decision import LoadDecision, is_own, judge

NEAREST = 5
"""How many other steps the refusal of a missing one names."""


def objection_to_base(round: Round, config: CheckpointOptions, current: Origin, step: int) -> str | None:
    """Return why the training cannot go back to `step`, as far as this rank's share shows. This is no collective call.

    It runs in another thread than the training's, and raises OSError or ValueError if it cannot read a file.
    """
    base = ResumeCandidate(step, None, str(config.save))
    if round.rank == 0 and (why := _why_unusable(base, current)):
        return why
    return content_damage(base.path, round.rank, round.world_size)


def _why_unusable(base: ResumeCandidate, current: Origin) -> str | None:
    root = Path(base.root)
    committed = finished_steps(root)
    if base.step not in committed:
        nearest = sorted(committed, key=lambda step: abs(step - base.step))[:NEAREST]
        others = f"the nearest are {', '.join(map(str, sorted(nearest)))}" if nearest else "it has none"
        return f"Megatron has committed no checkpoint of that step to {root}; {others}"
    if is_perdures(base.path):
        return f"perdure's writer has saved it, and this job has Megatron's: {OWN_ROLLBACK}"
    lists_files = (base.path / DCP_METADATA).exists() or not has_unlisted_files(base.path)
    if lists_files and (damage := visible_damage(base.path)):
        return damage
    base = base.with_origin(read_origin(base.path))
    if base.origin is not None and base.origin.lacks:
        return f"it was saved without {' and '.join(base.origin.lacks)}, so the training cannot continue exactly"
    if not is_own(base, current) or judge(base, current, is_restart=True) is not LoadDecision.RESUME:
        return f"it has other load options than this job, or belongs to another training: {OWN_ROLLBACK}"
    return None
