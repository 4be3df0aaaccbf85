"""Ends live processes between rounds, either to replace them or to drain their slots.

A process that reports that it is *spent* is replaced without blame. `respawn` concerns only processes that die by
themselves, so nothing here depends on it.

A process *keeps failing* if it was reused from an earlier round, and has now ended two rounds in a row without
advancing. An earlier round may have left something behind in it that its own checks cannot see, so it is replaced,
while the other ranks keep their processes. If the new process fails in the same way, `escalation.py` goes on to the
other remedies.
"""

from .....protocol.faults import Fault
from .....protocol.log_events.faults import RestartModeEvent
from ...state.budget import Budget
from ...state.job_state import JobState
from ...state.phase import JobPhase, Timer
from ...state.recovery import FAILURES_LIMIT
from ...state.roster import ALIVE, SlotRecord
from . import editions


def replace_failing_process(job: JobState) -> bool:
    """Replace the process that has ended the round, if it alone keeps failing. Return whether it is replaced."""
    blame = job.round.faults.attribute()
    cause = blame.cause.fault
    # Such failures point to no single process.
    if blame.companions or cause.peer_error or cause.of_job or not _keeps_failing(job.budget, cause):
        return False
    recovery = job.budget.recovery
    if not may_replace_processes(job) or recovery.needs_new_processes(job.round.index, job.settings):
        return False
    record = job.round.assignments.get(blame.cause.rank)
    if record is None or record.standing not in ALIVE or record.dismissed:
        return False
    if record.state.generation != cause.generation:
        return False  # the slot has a new process already
    text = f"rank {blame.cause.rank} keeps failing in a reused process: replacing that process"
    job.log(RestartModeEvent(text, level="warning"))
    recovery.note_single_replacement(job.round.index)
    replace_process(job, record)
    job.arm(Timer.RESPAWN, job.settings.startup_timeout)
    return True


def _keeps_failing(budget: Budget, cause: Fault) -> bool:
    """Whether `cause` is the second failure in a row of a reused process that has not advanced in between."""
    streak = budget.streak
    if streak.last != cause:
        return False  # this round was not counted

    # The process itself shows that it has not advanced, if it fails before its first step both times. The errors and
    # the job's progress then do not matter: a step that another rank reports late is no progress of this process.
    previous = budget.recovery.early_failure
    is_same_process = previous is not None and (previous.slot, previous.generation) == (cause.slot, cause.generation)
    if is_same_process and cause.step < 0:
        return True

    # Otherwise the whole job must be stuck on one failure of this slot, which no new process has had or was tried for.
    is_stuck = min(streak.count, budget.rounds_without_progress) >= FAILURES_LIMIT
    was_replaced = budget.recovery.has_replaced_one_since(streak.first_round)
    return is_stuck and streak.same_slot and streak.all_reused and not was_replaced


def may_replace_processes(job: JobState) -> bool:
    """Return whether new processes are a remedy that the job has not applied anyway, and that loses nothing."""
    if job.round.is_unmodified_script or job.budget.recovery.restarts_processes(job.settings):
        return False
    # The results of earlier resilient functions may exist only in the memory of these processes.
    return not job.completed or job.round.resumes_from is not None


def replace_processes(job: JobState) -> bool:
    """Replace processes before the next round.

    A reload replaces all of them. A job that does not recover in process replaces those that have trained.
    """
    if job.awaits_reconnection:
        return False
    recovery = job.budget.recovery
    is_reload = job.stop.renews
    if not is_reload and not (_is_restart(job) and recovery.needs_new_processes(job.round.index, job.settings)):
        return False
    job.stop.renews = False
    if is_reload:  # the operator may have edited the script's settings
        job.script.open_function = 0
        if job.script.has_own_group:
            job.script.awaits_settings = True
            job.script.megatron_save = ""
        editions.note_reload(job)
    recovery.renewed_after = job.round.index
    for record in job.roster.slots():
        if record.standing in ALIVE and not record.dismissed and (is_reload or record.has_run_function):
            replace_process(job, record)
    await_new_processes(job)
    return True


def _is_restart(job: JobState) -> bool:
    """Whether the job plans a restart, and not the first round of a resilient function."""
    return job.closed is job.round or bool(job.stop.planned)


def replaces_all(job: JobState) -> bool:
    """Whether the job plans a restart in which no rank keeps its process."""
    recovery = job.budget.recovery
    return _is_restart(job) and (recovery.is_single_use or recovery.renewed_after == job.round.index)


def replace_spent(job: JobState) -> bool:
    """Replace the processes that cannot run another round. Return whether any is replaced."""
    if job.phase is JobPhase.RUNNING and job.round.faults.reports:
        return False  # the round is about to be aborted, and its ranks are examined first
    # A drained slot needs no new process. `Roster.dismiss` lists it again if the drain is cancelled.
    spent = [record for record in job.roster.spent if record.is_spent and not record.dismissed]
    job.roster.spent = []
    for record in spent:
        replace_process(job, record)
    if spent and job.phase is JobPhase.PLANNING:
        await_new_processes(job)
    return bool(spent)


def await_new_processes(job: JobState) -> None:
    """Set the deadlines until which the next round waits for the processes that replace healthy ones."""
    job.arm(Timer.RESPAWN, job.settings.startup_timeout)
    job.arm(Timer.RENEWAL, job.settings.recovery_timeout)


def replace_process(job: JobState, record: SlotRecord) -> None:
    """Order a new process in place of the slot's healthy one."""
    # Without a rank, the death of the process is no fault of the round.
    record.rank = None
    record.condemn("replaced by a new process", makes_room=True)
    record.await_generation(record.state.generation + 1)
    record.renewed_by = record.wanted
    job.touch(record.agent)


def end_drained(job: JobState) -> None:
    """End the processes of drained slots, because the next round has started without them."""
    concerned = [agent for agent in job.roster.agents.values() if agent.has_slot_orders]
    for record in (record for agent in concerned for record in agent.slots.values()):
        if record.dismissed and not record.condemned and record.standing in ALIVE:
            record.condemn(record.dismissed, makes_room=True)
            job.touch(record.agent)
