"""Starts a process again before it gets a rank, if its script has read another value of RANK.

The script may still use that value after its training, where the job would then lack a rank 0. All other processes
stay. The next plan begins from the one that has caused the restarts, so that it gives the new processes their ranks.
"""

from collections.abc import Mapping

from .....protocol.log_events.job import ProgramEvent
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import Timer
from ...state.roster import SlotRecord
from . import process_replacement


def restart_misfits(job: JobState, assignments: Mapping[int, SlotRecord]) -> bool:
    """Replace the processes that cannot take their rank in `assignments`. Return whether any is replaced."""
    misfits = {rank: record for rank, record in assignments.items() if record.state.fixed_rank not in (None, rank)}
    if not misfits:
        return False
    job.script.intended = dict(assignments)
    for rank, record in misfits.items():
        record.start_rank = rank
        process_replacement.replace_process(job, record)
    if job.closed is not None:
        job.closed.times.staffed = None  # so that the log counts this wait as the start of processes
    # Another hot spare would have to start again too, so there is no reason to give up on these early.
    job.arm(Timer.RESPAWN, job.settings.startup_timeout)
    job.arm(Timer.RENEWAL, job.settings.startup_timeout)
    slots = wording.listing(record.slot for record in misfits.values())
    text = f"starting {slots} again as {wording.ranks(misfits)}, because the script has read RANK before its training"
    job.log(ProgramEvent(text))
    return True


def forget_plan(job: JobState) -> None:
    """Let later processes start with the ranks of the round that begins."""
    if not job.script.intended:
        return
    job.script.intended = {}
    for record in job.roster.slots():
        record.start_rank = None
