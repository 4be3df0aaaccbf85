"""The RUNNING and COMPLETING phases: ranks enter the training function and return from it, or a fault occurs.

COMPLETING begins when the first rank returns.
"""

from ....protocol.exit_codes import ExitCode
from ....protocol.faults import ExpiredTimeout
from ....protocol.log_events.job import CompleteEvent, StopLateEvent, TerminatedEvent, WaitingEvent
from ....protocol.messages.controller_agent import Activity
from ....protocol.reports.spares import SpareMode
from ..agents import intake
from ..policies import round_summary
from ..policies.diagnosis import hangs, output_timeout
from ..policies.moves import straggler_actions, unwritable_nodes
from ..policies.nodes import stragglers
from ..policies.placement import segments
from ..policies.processes import failed_imports
from ..policies.retries import code_errors, overwrite_guard
from ..policies.stops import stop_rescue, stopping
from ..saves.after_fault import standbys
from ..saves.ownership import launches
from ..saves.tracking import outcomes
from ..state import wording
from ..state.job_state import JobState
from ..state.phase import JobPhase, Timer
from ..state.roster import SlotStatus
from ..state.round import RoundState
from . import planned_restart


def abort_on_fault(job: JobState) -> bool:
    """Abort the round if it has a fault. If a stop was requested, end the job instead, unless work can be saved."""
    round = job.round
    if not round.faults.reports:
        return False
    if job.stop.request is not None:
        is_decided = round.times.fault is not None and round.transfers.writes  # avoids a scan for each rank's position
        if not is_decided and not stopping.can_save_after_fault(job):
            return stopping.after_a_fault(job)
    if round.times.fault is None:
        round.times.fault = job.now
    if not round.faults.has_failure:  # a hang, and the abort would destroy the evidence of who waits for whom
        if hangs.await_positions(job):
            return False
        hangs.log_diagnosis(job)
    if code_errors.awaits_other_ranks(job) or failed_imports.awaits_other_nodes(job):
        return False
    return _abort(job)


def abort_for_rescue(job: JobState) -> bool:
    """Interrupt ranks that are too slow to stop by themselves, while there is time to save their last finished step."""
    if not stop_rescue.is_time_to_interrupt(job):
        return False
    text = "the ranks have not stopped by themselves: interrupting them, to save the last finished step in time"
    job.log(StopLateEvent(text, level="warning"))
    # The rescue may use all the time that the stop has left.
    job.arm(Timer.GRACE, max(job.stop.until - job.now, 0.0))
    return _abort(job)


def abort_for_standby(job: JobState) -> bool:
    """Interrupt ranks that have neither stopped nor allowed a rescue, so that they write their standby checkpoint."""
    if not stop_rescue.needs_standby(job):
        return False
    text = "the ranks have not stopped by themselves: interrupting them, to save their standby checkpoint in time"
    job.log(StopLateEvent(text, level="warning"))
    return _abort(job)


def _abort(job: JobState) -> bool:
    """Move to ABORTING, in which every agent is ordered to interrupt its ranks."""
    round = job.round
    round.times.ran_s = 0.0
    if round.times.runs_since is not None:
        round.times.ran_s = job.now - round.times.runs_since
    # There is no need to wait for a process that has been replaced, has died, or is back at the restart barrier.
    round.to_settle = {
        rank for rank, record in round.assignments.items() if record.rank == rank and record.left_round < round.index
    }
    job.disarm(Timer.LOCATE, Timer.OTHER_RANKS, Timer.ENTRY, Timer.COMPLETION, Timer.RESCUE, Timer.STANDBY)
    standbys.on_abort(job)
    # A fault ends the deadline of a planned restart. That of a stop request also limits the abort.
    if job.stop.request is None:
        job.disarm(Timer.GRACE)
    job.arm(Timer.BARRIER, job.settings.barrier_timeout)
    if round.stragglers.found:
        straggler_actions.swap_at_fault(job)
        stragglers.conclude(job)
    job.move(JobPhase.ABORTING)
    return True


def note_all_entered(job: JobState) -> bool:
    """Log that the round runs, once its last rank has entered the training function."""
    round = job.round
    if round.to_enter or round.times.entered is not None:
        return False
    round.times.entered = job.now
    round.times.runs_since = job.now
    job.disarm(Timer.ENTRY)
    round_summary.log_running(job)
    output_timeout.log_coverage(job)
    overwrite_guard.log_terms(job)
    segments.warn_of_ignored_domains(job)
    return bool(job.operator.pending)  # requests may have waited for this round


def on_entry_timeout(job: JobState) -> bool:
    """Kill the ranks that have not entered the training function in time."""
    limit, name = job.script.entry_timeout(job.settings)
    why = f"did not enter the round within {limit:g} s ({name})"
    intake.give_up(job, job.round.to_enter, why, timeout=ExpiredTimeout(name))
    return True


def start_completing(job: JobState) -> bool:
    """Move to COMPLETING once the first rank has returned."""
    round = job.round
    if len(round.to_return) == round.size:
        return False
    job.disarm(Timer.ENTRY)  # the completion timeout also covers ranks that have not entered
    job.disarm(Timer.RESCUE, Timer.STANDBY)
    stragglers.conclude(job)
    arm_completion_timer(job)
    job.move(JobPhase.COMPLETING)
    return True


def arm_completion_timer(job: JobState) -> None:
    """Set the deadline for the other ranks after the first one has returned.

    An unmodified script has no deadline, as under torchrun. During an orderly stop the stop's deadline applies, because
    each rank waits for its checkpoint.
    """
    if job.stop.holds:
        if Timer.GRACE not in job.timers:  # the ranks are stopping after the planned restart's deadline
            stopping.start_deadline(job)
    elif not job.round.is_unmodified_script:
        job.arm(Timer.COMPLETION, job.settings.completion_timeout)


def complete_when_all_returned(job: JobState) -> bool:
    """Once all ranks have returned, complete the resilient function, unless they have stopped for a restart."""
    round = job.round
    if round.to_return or unwritable_nodes.holds_completion(job):
        return False
    relaunch_step = min(record.state.exit_step if record.state.left else 0 for record in round.assignments.values())
    if relaunch_step:
        if not job.stop.holds:
            return planned_restart.relaunch(job, relaunch_step)
        job.stop.step = min(job.stop.step, relaunch_step)  # a pending stop may name a step that no rank has begun
    if job.stop.request is None:
        if job.stop.planned and round.is_unmodified_script:
            return planned_restart.end_round(job)  # after SIGTERM, no exit code shows that the training is complete
        # `sys.exit(0)` completes the training only if no other rank has trained on without that rank.
        if further := _continued_after_exit(round):
            intake.blame_exits(job, f"{wording.ranks(further)} continued and returned")
            return True
        if job.stop.planned:
            # Only a rank that has returned because of the stop shows that there is training left to do.
            if round.has_any_left():
                return planned_restart.end_round(job)
            planned_restart.cancel(job)
        if _has_skipped_training(job):
            return job.end(ExitCode.FAILED, _describe_skipped_training(job))
    _complete_function(job)
    return True


def _has_skipped_training(job: JobState) -> bool:
    """Whether the ranks have returned before the loop of a training that an earlier round has left unfinished."""
    phase = job.script.phase
    if phase.has_ended or not job.budget.first_round <= phase.round < job.round.index:
        return False
    # This round's report may still be on its way. But a loop reports a step even if it has none left to run.
    return job.round.highest_step() < 0


def _describe_skipped_training(job: JobState) -> str:
    return (
        f"the training that round {job.script.phase.round} has begun is not finished, but round {job.round.index} has "
        "ended before its loop: each restart repeats the set-up, so let the set-up continue if it finds its own output"
    )


def _complete_function(job: JobState) -> None:
    assert not job.round.to_return, "a function is complete only when all ranks have returned"
    job.disarm(Timer.COMPLETION)
    _log_outcome(job)
    job.script.spares_wait = job.round.assignments[0].state.spare_mode is SpareMode.WAITS
    job.script.has_exited = len(job.round.exited) == job.round.size
    starting = [record.slot for record in job.roster.slots() if record.standing is SlotStatus.STARTING]
    if starting and not job.script.spares_wait and job.stop.request is None:
        text = f"waiting for hot spares that are still starting (startup_timeout): {wording.listing(starting)}"
        job.log(WaitingEvent(text))
    outcomes.note_returned(job)
    launches.note_returned(job)
    job.retries.last_return = job.function_progress()
    job.completed += 1
    job.chaos.lasting.clear()  # the next function has other steps
    job.budget.function_completed(job.round.index + 1)
    job.gathered.clear()
    job.move(JobPhase.RELEASED)


def _continued_after_exit(round: RoundState) -> list[int]:
    """If some ranks called `sys.exit(0)`, return the other ranks that may have trained beyond the earliest exit."""
    if not round.exited:
        return []
    step = min(round.assignments[rank].state.step for rank in round.exited)
    others = (rank for rank in round.assignments if rank not in round.exited)
    return [rank for rank in others if step < 0 or round.assignments[rank].state.step > step]


def _log_outcome(job: JobState) -> None:
    """Log how the round ended. A round in which the stop signal ended a rank is not logged as complete."""
    round = job.round
    everyone = wording.ranks(round.assignments)
    cut = [rank for rank in round.exited if round.assignments[rank].state.exit_code not in (0, ExitCode.REQUEUE)]
    have_exited = len(round.exited) == round.size  # at a stop, perdure's loop and the adapters exit for the script
    if cut:
        text = f"round {round.index} was cut short: {wording.ranks(cut)} ended by a signal or with an error"
        job.log(TerminatedEvent(f"{text}; work after the last checkpoint is lost", level="warning"))
    elif job.stop.request is not None and (round.is_unmodified_script or job.stop.own_handlers or have_exited):
        job.log(CompleteEvent(f"round {round.index} is over: {everyone} stopped on request"))
    elif have_exited:
        job.log(CompleteEvent(f"round {round.index} is complete: {everyone} exited with code 0"))
    else:
        job.log(CompleteEvent(f"round {round.index} is complete: {everyone} finished"))


def on_completion_timeout(job: JobState) -> bool:
    """Record a fault if ranks have not returned within `completion_timeout`, unless one does declared long work."""
    round = job.round
    limit = job.settings.completion_timeout
    if round.activities.work is Activity.DECLARED:
        job.arm(Timer.COMPLETION, limit)
        return False
    timeout = ExpiredTimeout("completion_timeout")
    if round.exited:
        late = wording.ranks(round.to_return)
        intake.blame_exits(job, f"{late} did not finish within {limit:g} s (completion_timeout)", timeout)
        return True
    why = f"did not return within {limit:g} s of the first rank (completion_timeout)"
    intake.give_up(job, round.to_return, why, kill=False, timeout=timeout)
    return True
