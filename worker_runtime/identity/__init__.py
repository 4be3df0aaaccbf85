"""Keeps one training one run: the same output directories and tracker IDs in all rounds, processes and jobs.

The patches are applied once for each process, and act only inside a resilient function. They never replace a directory
or an ID that the user has chosen.
"""

import functools
from collections.abc import Generator
from contextlib import contextmanager, suppress

from ...protocol.host.notes import Warn
from ...protocol.messages.agent_rank import Enter
from . import hydra_runs, lightning_loggers, output_directory, run_clock, swift_directories, trackers
from .record import RunRecord, set_current


@contextmanager
def same_run(enter: Enter, warn: Warn) -> Generator[None]:
    """Apply the training's identity to one round. `warn` logs a warning. Call `install_patches` first."""
    record = RunRecord(enter, warn)
    set_current(record)
    try:
        hydra_runs.redirect_running_job(record)
        trackers.begin_round(record)
        yield
    finally:
        set_current(None)
        if enter.rank == 0:
            with suppress(OSError):  # only a job with another run directory would miss the values
                record.copy_to_lazy_save()


@functools.cache
def install_patches() -> None:
    """Call this before a round, which would take a patched global of the script for a change by its set-up."""
    for module in (run_clock, lightning_loggers, output_directory, swift_directories, trackers):
        module.install()
