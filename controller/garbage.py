"""Frees the records of replaced nodes, which form reference cycles.

The controller's collection threshold is high, so Python would run a full collection only after millions of allocations.
"""

import gc

import trio

from .core.state.job_state import JobState
from .core.state.phase import JobPhase

INTERVAL_S = 3600.0


async def collect_garbage(job: JobState) -> None:
    """Run a full collection every hour, unless that would delay a recovery."""
    while True:
        await trio.sleep(INTERVAL_S)
        if job.phase is JobPhase.RUNNING:
            gc.collect()
