"""Gives each process the rank that its script has read from RANK, because it may still use that after its training.

Rules:
1. If a restart replaces all processes, the ranks are chosen before the new ones start. A hot spare that gets a rank
   starts again together with them, so the restart takes one set-up.
2. The round waits for these processes until `startup_timeout`, because another hot spare would have to start again too.
   If one of them dies or its node is lost, the ranks are chosen again at once.
3. Otherwise the ranks are chosen as usual, and only the processes that have read another one start again.
4. The next plan begins from the one for which processes have started, so that it gives them their ranks.
"""

from collections.abc import Mapping

from .....protocol.log_events.job import ProgramEvent
from .....protocol.names import NO_ROUND
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import Timer
from ...state.roster import SlotRecord, SlotStatus
from ..placement import resizing
from ..placement.placement import CannotPlace
from . import next_round, process_replacement

_WITHOUT_NEXT_PROCESS = (SlotStatus.LOST, SlotStatus.CONDEMNED, SlotStatus.DEAD)


def choose_ahead(job: JobState) -> bool:
    """Choose the ranks of a restart that replaces all processes. Return whether the job has changed."""
    recovery = job.budget.recovery
    if job.awaits_reconnection or not process_replacement.replaces_all(job):
        return False
    # This runs after each report, so the slots are scanned only once for each plan.
    if recovery.ranks_chosen_after == job.round.index and not _has_lost_planned_slot(job):
        return False
    recovery.ranks_chosen_after = job.round.index
    has_read_rank = any(record.state.fixed_rank is not None for record in job.roster.slots())
    if not has_read_rank and not job.script.intended:
        return False

    try:
        assignments = _assign_expected(job)
    except CannotPlace:  # planning waits for more nodes, or ends the job
        forget_plan(job)
        return True
    misfits = {rank: record for rank, record in assignments.items() if _has_other_rank(job, record, rank)}
    begin_plan(job, assignments, misfits)
    process_replacement.await_new_processes(job)
    if misfits:
        job.log(ProgramEvent(_describe(misfits), brief=""))
    return True


def note_failed_start(job: JobState, record: SlotRecord) -> None:
    """Let `choose_ahead` look for another slot if a process has died that was started for a rank."""
    if record.start_rank is not None:
        job.budget.recovery.ranks_chosen_after = NO_ROUND


def _has_lost_planned_slot(job: JobState) -> bool:
    if not job.script.intended:
        return False
    census = job.roster.census
    return any(record.start_rank is not None for standing in _WITHOUT_NEXT_PROCESS for record in census.of[standing])


def _assign_expected(job: JobState) -> dict[int, SlotRecord]:
    """Assign the ranks to the slots that have a process or will get one. Raises CannotPlace."""
    settings = job.settings
    resizing.forget_earlier_function(job)
    slots = job.roster.expected(job.completed, settings.granularity, respawn=settings.respawn)
    return next_round.assign(job, slots)


def _has_other_rank(job: JobState, record: SlotRecord, rank: int) -> bool:
    """Whether the slot has a process that is not replaced anyway, and that has been started for another rank."""
    if record.has_run_function:
        return False
    if record.standing is SlotStatus.READY:
        return record.state.fixed_rank not in (None, rank)
    # The fork server learns its imports from a node's first processes, so those run until they are ready.
    if record.standing is not SlotStatus.STARTING or record.state.generation == 1:
        return False
    if record.start_rank is not None:
        return record.start_rank != rank
    return job.round.rank_of.get(record) != rank


def is_starting_for_plan(record: SlotRecord) -> bool:
    """Whether the slot's process is in its set-up, with a rank that has been chosen for it."""
    return record.standing is SlotStatus.STARTING and record.start_rank is not None and not record.is_excluded


def restart_misfits(job: JobState, assignments: Mapping[int, SlotRecord]) -> bool:
    """Replace the processes that cannot take their rank in `assignments`. Return whether any is replaced."""
    misfits = {rank: record for rank, record in assignments.items() if record.state.fixed_rank not in (None, rank)}
    if not misfits:
        return False
    begin_plan(job, assignments, misfits)
    job.arm(Timer.RESPAWN, job.settings.startup_timeout)
    job.arm(Timer.RENEWAL, job.settings.startup_timeout)
    job.log(ProgramEvent(_describe(misfits)))
    return True


def begin_plan(job: JobState, assignments: Mapping[int, SlotRecord], misfits: Mapping[int, SlotRecord]) -> None:
    """Let later processes start with their ranks in `assignments`, and replace those of `misfits`."""
    forget_plan(job)
    job.script.intended = dict(assignments)
    for rank, record in assignments.items():
        record.start_rank = rank
    job.touch_all()
    for record in misfits.values():
        process_replacement.replace_process(job, record)
    if job.closed is not None:
        job.closed.times.staffed = None  # so that the log counts this wait as the start of processes


def _describe(misfits: Mapping[int, SlotRecord]) -> str:
    slots = wording.listing(record.slot for record in misfits.values())
    return f"starting {slots} again as {wording.ranks(misfits)}, because the script has read RANK before its training"


def forget_plan(job: JobState) -> None:
    """Let later processes start with the ranks of the latest round."""
    for record in job.script.intended.values():
        record.start_rank = None
    job.script.intended = {}
