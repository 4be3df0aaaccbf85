"""Finds the ranges of `perdure rollback --skip` for a job whose controller does not read Megatron's directory."""

from pathlib import Path

from ....checkpoint_io.directory.training_file import IN_HOME, read_training
from ....checkpoint_io.format.sidecar import BadFormat
from ....worker_runtime.training.runtime_notes import SkipRange


def recorded_ranges(save: str) -> tuple[SkipRange, ...]:
    """Return the ranges in the training's record in `save`. A record that cannot be read ends no such job."""
    try:
        found = read_training(Path(save, IN_HOME))
    except (BadFormat, OSError):
        return ()
    return () if found is None else found.training.skip_ranges
