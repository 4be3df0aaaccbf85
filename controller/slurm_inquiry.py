"""Asks Slurm for the job's state when a signal stops the job; see `core/policies/stops/stop_cause.py`."""

import os
import time
from collections.abc import Callable

import trio

from ..protocol.commands import run_process
from ..protocol.host.slurm import query_environment, slurm_job
from ..protocol.reports.slurm_job import SQUEUE_FORMAT, SlurmJobState, parse_slurm_job
from .core.state.events import SlurmAnswered

PATIENCE_S = 2.0
"""How long the log and the exit status wait for Slurm. A later answer counts if the job has not ended by then."""
TIMEOUT_S = 30.0
TRIES = 3
"""Slurm repeats its signal to all processes of the job, which may kill `squeue`."""


async def ask_slurm(code: int, answer: Callable[[SlurmAnswered], None]) -> None:
    """Call `answer` within PATIENCE_S, and again if Slurm answers later. code: the exit code of the stop request"""

    async def report_delay() -> None:
        await trio.sleep(PATIENCE_S)
        answer(SlurmAnswered(code, None))

    state = None
    with trio.move_on_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(report_delay)
            state = await query_job()
            nursery.cancel_scope.cancel()
    answer(SlurmAnswered(code, state))


async def query_job() -> SlurmJobState | None:
    """Return Slurm's view of this job, or None if it has none or cannot be asked. Has no deadline."""
    command = ["squeue", "--noheader", f"--jobs={slurm_job(os.environ)}", "--states=all", SQUEUE_FORMAT]
    env = query_environment(os.environ)
    for _ in range(TRIES):
        try:
            done = await run_process(command, env)
        except OSError:
            return None  # squeue is not available on this host
        if done.returncode >= 0:
            return parse_slurm_job(done.stdout.decode(errors="replace"), os.environ, time.time())
    return None
