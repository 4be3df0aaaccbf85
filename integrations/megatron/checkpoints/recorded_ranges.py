"""Finds the ranges of `perdure rollback --skip` for a job whose controller does not read Megatron's directory."""

from pathlib import Path

from ....checkpoint_io.directory.training_file import record_in
from ....worker_runtime.training.runtime_notes import SkipRange


def recorded_ranges(save: str) -> tuple[SkipRange, ...]:
    """Return the ranges in the training's record in `save`. A record that cannot be read ends no such job."""
    try:
        record = record_in(Path(save))
    except OSError:
        return ()
    return () if record is None else record.skip_ranges
