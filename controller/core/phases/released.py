"""The RELEASED phase: the training function has completed, and the trainers exit or call another one.

If the hot spares wait in that function (`SpareMode.WAITS`), only the ranks count here. The spares leave it when this
phase ends.
"""

from ....protocol.exit_codes import ExitCode
from ....protocol.log_events.checkpoints import LastCommitLateEvent
from ....protocol.messages.controller_agent import SlotPhase
from ..policies.requests import directory_move
from ..policies.stops import stopping
from ..saves import last_step, orders
from ..saves.after_fault import write_policy
from ..saves.ownership import launches
from ..saves.tiers import shard_replication
from ..saves.tracking import missed_saves
from ..state import wording
from ..state.job_state import JobState
from ..state.phase import JobPhase, Timer
from ..state.roster import ALIVE, SlotRecord, SlotStatus

_ABSENT = frozenset(SlotStatus) - ALIVE - {SlotStatus.DYING}


def end_when_all_exited(job: JobState) -> bool:
    """End the job once all processes have exited and the last checkpoints are done."""
    if _has_live_process(job):
        return False
    # A rank that was killed after the training may have left its last checkpoint with its writer process.
    if write_policy.carry_last_writes(job):
        return True
    if job.saves.carried or _awaits_last_checkpoints(job):
        return False
    job.disarm(Timer.COMMIT)
    missed_saves.conclude(job)
    if job.stop.request is not None:
        return stopping.end(job)
    if job.late_code:
        return job.end(job.late_code, f"completed, but a process exited with code {job.late_code} afterwards")
    # The roster forgets the slots of a replaced agent, but the round still has them.
    records = dict.fromkeys((*job.roster.slots(), *job.round.assignments.values()))
    cut_off = [record.slot for record in records if _was_cut_off(job, record)]
    if cut_off:
        text = f"completed, but these slots were lost before their scripts finished: {wording.listing(cut_off)}"
        return job.end(ExitCode.WORLD_TOO_SMALL, text, retry=True)
    reason = "completed"
    if step := job.script.exit_step:
        reason = f"{last_step.describe_stop(job, step)} (exit_interval={job.settings.exit_interval})"
    elif _has_megatron_exited_early(job):
        stop = last_step.describe_stop(job, job.round.highest_step())
        reason = f"{stop} (Megatron's own exit, as at exit_interval or exit_duration_in_mins)"
    else:
        job.completes_training = True
    if launches.has_run_no_step(job):
        reason += f", but no step ran: the training had already ended at step {job.script.phase.step}"
    return job.end(*last_step.checked_end(job, reason))


def _has_megatron_exited_early(job: JobState) -> bool:
    """Whether Megatron has trained in the last round, and has left its loop at a limit in the script's options."""
    script = job.script
    if not script.is_megatron or not script.phase.round == script.plan.round == job.round.index:
        return False
    has_trained = script.phase.is_after_loop and not script.phase.is_finished
    return has_trained and 0 < job.round.highest_step() < script.plan.last_step


def _was_cut_off(job: JobState, record: SlotRecord) -> bool:
    """Whether the slot's agent was lost while the script ran on after training, perhaps writing results."""
    state = record.state
    if not record.agent.lost or record.condemned:
        return False
    returned = state.phase is SlotPhase.RETURNED and state.round == job.round.index
    return returned or (state.phase is SlotPhase.OUTSIDE and state.functions >= job.completed)


def _awaits_last_checkpoints(job: JobState) -> bool:
    """Whether the last checkpoints are still being committed or replicated, within `save_timeout`."""
    if not (orders.committers(job) or shard_replication.are_awaited(job) or directory_move.is_writing(job)):
        return False
    limit = job.settings.save_timeout
    if not job.has_waited(Timer.COMMIT, limit):
        return True
    job.log(LastCommitLateEvent(shard_replication.describe_late(job, f"{limit:g} s (save_timeout)"), level="error"))
    return False


def start_next_function(job: JobState) -> bool:
    """Plan a round once all live processes wait in the next resilient function."""
    if job.saves.carried or (job.stop.request is not None and shard_replication.are_awaited(job)):
        return False
    if not _is_another_called(job) or job.roster.has_any(_is_elsewhere, job):
        return False
    if job.stop.request is not None:
        return stopping.end(job)
    if directory_move.is_awaited(job) or (job.saves.moves.home and _awaits_last_checkpoints(job)):
        return False
    directory_move.undo(job)
    job.disarm(Timer.COMMIT, Timer.REGATHER)
    # Hot spares that have waited follow only now. The round waits for them only if it can use more ranks.
    job.arm(Timer.RESPAWN, job.settings.forming_timeout if job.script.spares_wait else 0.0)
    job.move(JobPhase.PLANNING)
    return True


def await_next_function(job: JobState) -> bool:
    """End the job if only some processes have called the next resilient function within `forming_timeout`."""
    is_moving = job.saves.moves.home and not job.roster.has_any(_is_elsewhere, job)
    # While the job itself holds back the next function, the processes are not late.
    if job.saves.carried or is_moving or not _is_another_called(job):
        job.disarm(Timer.REGATHER)
        return False
    if not job.has_waited(Timer.REGATHER, job.settings.forming_timeout):
        return False
    rest = [record for record in job.roster.slots() if _is_elsewhere(record, job)]
    why = "some ranks called another resilient function, but these did not"
    return job.end(ExitCode.NOT_FORMED, f"{why}: {wording.missing(rest)}")


def _is_another_called(job: JobState) -> bool:
    return any(record.waits_for(job.completed) for record in job.gathered)


def _has_live_process(job: JobState) -> bool:
    """Whether any process is alive, or is dying with an unknown exit status. A stopped job needs no hot spare."""
    if job.script.spares_wait or job.stop.request is not None:
        return job.roster.has_any(_is_live_rank)
    return sum(len(job.roster.census.of[standing]) for standing in _ABSENT) < job.roster.size


def _is_live_rank(record: SlotRecord) -> bool:
    return record.rank is not None and record.standing not in _ABSENT


def _is_elsewhere(record: SlotRecord, job: JobState) -> bool:
    """Whether the next function has to wait for the slot's process."""
    if record.rank is None and job.script.spares_wait:
        return False
    return record.standing in ALIVE and not record.waits_for(job.completed)
