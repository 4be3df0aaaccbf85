"""Follows the start of a job under Slurm: checks that its spares can help, and records that the training has begun."""

import os
from collections.abc import Callable
from contextlib import suppress

import trio

from ..protocol.blocking import run_abandonable
from ..protocol.host.notes import Warn
from ..protocol.run_files.step_files import StepFiles
from .core.state.job_state import JobState
from .journal.run_directory import RunDirectory

POLL_S = 0.25


async def check_spares(job: JobState, check: Callable[[], str | None], warn: Warn) -> None:
    """Log the warning that `check` returns, if the job starts with spares on several nodes."""
    while not _has_spares(job):
        if job.round.assignments:
            return
        await trio.sleep(POLL_S)
    await run_check(check, warn)


async def run_check(check: Callable[[], str | None], warn: Warn) -> None:
    """Log the warning that the blocking `check` returns, if any."""
    if text := await run_abandonable(check):
        warn(text)


def _has_spares(job: JobState) -> bool:
    size = job.round.size or job.settings.active_world_size
    if not size or job.roster.not_lost() <= size:
        return False
    return len({agent.node for agent in job.roster.agents.values()}) > 1


async def note_begun(job: JobState, directory: RunDirectory) -> None:
    """Once the first round has started, let the batch script requeue the job if srun kills the step."""

    def write() -> None:
        directory.counts.stat()  # without the counts, nothing would limit the requeues
        StepFiles(directory.path, os.environ).note_begun(directory.last_attempt())

    while job.settings.num_job_retries_on_failure != 0:
        if job.round.assignments:
            with suppress(OSError):
                await run_abandonable(write)
                return
        await trio.sleep(POLL_S)
