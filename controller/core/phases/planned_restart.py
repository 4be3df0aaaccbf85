"""Planned restarts: nothing has failed, but the next round needs another rank assignment or new processes.

Rules:
1. Both operator requests and the job's own policies start a planned restart through `policies/moves/plans.py`.
2. All ranks stop after a common step (`policies/stops/stopping.py`) and save it. The next round begins when that
   checkpoint is usable, so no step is lost. If it fails, the restart is called off (`tentative_restart.py`).
3. If no rank ever checks whether to stop, the round ends right after its next complete checkpoint instead.
4. A training function that completes first is not run again.
5. A fault in the meantime ends the round as usual, and the next round includes the planned changes.
6. An unmodified script restarts only if nodes are evicted or join. All its ranks get SIGTERM, on which it may save.
"""

from ....protocol.log_events.checkpoints import LastCommitLateEvent
from ....protocol.log_events.job import LeftEvent, PlannedEvent
from ..agents import intake
from ..policies.nodes import stragglers
from ..policies.stops import stopping
from ..saves import orders
from ..saves.safety import Loss, safe_step
from ..saves.tiers import shard_replication
from ..saves.tracking import outcomes
from ..state.job_state import JobState, StopState
from ..state.phase import JobPhase, Timer
from . import planning, tentative_restart


def relaunch(job: JobState, step: int) -> bool:
    """Restart ranks that have left by themselves to be launched again. Without any progress, that is a fault."""
    # A rollback and another resilient function both begin at lower steps.
    position = (job.training.first_round, job.completed, step)
    if position <= job.script.last_relaunch:
        intake.blame_exits(job, f"the last relaunch did not resume from step {step}")
        return True
    job.script.last_relaunch = position
    job.stop = StopState(planned="the trainer's request for a relaunch", step=step)
    stopping.start_deadline(job)
    return True


def end_round(job: JobState) -> bool:
    """End the round for a planned restart once its last checkpoint is committed. Return whether it has ended.

    During a drain, also wait for the checkpoint's copies, because the drained node may be switched off next.
    """
    round = job.round
    stop = job.stop
    if orders.is_committing(job) or (
        not round.to_return and shard_replication.are_awaited(job) and job.daemons.drained
    ):
        if Timer.GRACE in job.timers:
            return False
        job.log(
            LastCommitLateEvent(
                shard_replication.describe_late(job, f"{stopping.lead_s(job):g} s (save_timeout)"), level="error"
            )
        )
    text = f"round {round.index} is over"
    if stop.step > 0:
        text += f": its ranks stopped after step {stop.step}"
    job.log(LeftEvent(text, step=stop.step))
    if loss := _describe_loss(job):
        job.log(PlannedEvent(f"{stop.planned}: {loss}", level="error"))
    tentative_restart.answer_operators(job, loss)
    leave_round(job)
    return True


def leave_round(job: JobState) -> None:
    """End the round without a fault. Ranks that are still training are interrupted."""
    job.round.times.quiesced = job.now
    job.disarm(Timer.GRACE, Timer.ENTRY, Timer.COMPLETION, Timer.LOCATE)
    for record in job.round.assignments.values():
        record.rank = None  # a later death of the process is not a fault of this round
    stragglers.conclude(job)
    planning.await_ranks(job)
    job.arm(Timer.RENEWAL, job.settings.recovery_timeout)
    job.move(JobPhase.PLANNING)


def _describe_loss(job: JobState) -> str:
    """Explain why ranks that have left for a planned restart will repeat steps, or return an empty string."""
    step = job.stop.step
    error = outcomes.current(job).drop_in_error
    if step <= 0 or outcomes.is_stored(job, step) or safe_step(job, Loss.JOB) >= step:
        return ""
    if any(record.local.sound for record in job.saves.of_step(step)) or not (error or outcomes.uses_checkpointer(job)):
        return ""
    why = error or outcomes.error_of(job, step) or "the ranks did not save it"
    return f"the job restarts from an older checkpoint, because the ranks have left and step {step} is missing: {why}"


def cancel(job: JobState) -> None:
    """Cancel the planned restart, because the training function has completed and must not run again."""
    job.log(PlannedEvent(f"{job.stop.planned}: restart cancelled, because the training is complete"))
    tentative_restart.answer_operators(job)
    tentative_restart.answer_operators(job, "the training has completed with the earlier code")  # only reloads are left
    job.editions.requested = []
    job.stop = StopState()
    job.disarm(Timer.GRACE)


def restart_after_checkpoint(job: JobState) -> bool:
    """If no rank checks whether to stop, restart after the next complete checkpoint. Only later steps are lost."""
    stop = job.stop
    if stop.step == 0:
        tentative_restart.answer_operators(job)  # the next checkpoint may be hours away
    if not stop.planned or stop.request is not None or stop.step != 0:
        return False
    saved_step = job.round.checkpoints.saved_step
    if saved_step <= stop.saved_before:
        return False
    if outcomes.error_of(job, saved_step) and stop.tentative is not None:
        return False  # a restart that is not final can wait for a checkpoint that succeeds
    # A drained node may be switched off as soon as the round ends, so wait for the copies of its shards.
    is_copying = job.saves.copying or shard_replication.may_follow(job)
    if is_copying and job.daemons.drained and not shard_replication.has_protected_checkpoint(job, stop.saved_before):
        return False
    return not orders.is_committing(job) and end_round(job)  # the next round needs the committed checkpoint


def on_stop_timeout(job: JobState) -> bool:
    """Handle ranks that have not stopped for a planned restart within `save_timeout`."""
    round = job.round
    limit = f"{stopping.lead_s(job):g} s (save_timeout)"
    if job.stop.step < 0:  # the other ranks are blocked until these reply
        intake.give_up(job, stopping.unanswered(job), f"did not report its step within {limit}", kill=False)
        return True
    if len(round.to_return) < round.size:
        intake.give_up(job, round.to_return, f"did not stop within {limit} for a planned restart", kill=False)
        return True  # if all ranks have stopped, only the commit is late, and `end_round` stops waiting for it
    text = f"no rank stopped within {limit}: training continues, and restarts when the ranks stop or a fault occurs"
    job.log(PlannedEvent(text, level="warning"))
    tentative_restart.answer_operators(job, text)
    return False
