"""The STOPPING phase: waits for agents to stop their ranks and for the last commits, then ends the job."""

from ....protocol.checkpoints import Tier
from ....protocol.exactness import ResumeResult
from ....protocol.exit_codes import ExitCode
from ....protocol.log_events.job import StopLateEvent, StoppedEvent
from ....protocol.optional.parts import OptionalPart
from ....protocol.remarks import Topic
from ..agents import sizing
from ..policies.diagnosis import learned_limits
from ..policies.results import skips
from ..policies.retries import optional_parts
from ..policies.stops import stop_cause
from ..saves import last_step, orders, safety
from ..saves.after_fault import carried_writes
from ..saves.risk import lost_work
from ..saves.tiers import shard_replication
from ..saves.tracking import missed_saves, outcomes
from ..saves.trust import divergence, quarantine
from ..state import wording
from ..state.commands import Finished
from ..state.job_state import JobState
from ..state.phase import JobPhase, Timer
from ..state.roster import has_process
from . import last_work, operator_stop


def lift_quarantines(job: JobState) -> bool:
    """Lift the unconfirmed quarantines of a training that a later attempt continues. Return whether there were any.

    That attempt judges for itself. It must not lose the steps to an error that the user has fixed by then.
    """
    return not job.completes_training and quarantine.lift(job, "the job got no further without it")


def finish_when_stopped(job: JobState) -> bool:
    """End the job once all processes have exited and all checkpoint commits are done, or at the deadline."""
    # Agents keep their processes while writes are carried, so there are no exits to wait for yet.
    if job.saves.carried:
        if job.is_due(Timer.STOP) and job.stop.request is not None:
            carried_writes.give_up_all(job, "the time to stop is over")
        return not job.saves.carried
    if job.copy.is_active:
        return False
    if not job.stop.awaits_agents and _awaits_ranks_or_commits(job):
        return False
    if job.stop.awaits_cause and job.is_pending(Timer.STOP):
        return False
    if operator_stop.awaits_agents(job):
        return False
    stop_cause.stop_waiting(job)
    # The last commit may have failed since the exit code was chosen.
    if job.code == ExitCode.COMPLETED:
        code, reason = last_step.checked_end(job, job.reason)
        if code:
            job.override_end(code, reason)
    missed_saves.log_final_summary(job)
    shard_replication.log_final_summary(job)
    job.timers.clear()
    job.links.clear()
    job.move(JobPhase.ENDED)
    finish(job)
    return True


def _awaits_ranks_or_commits(job: JobState) -> bool:
    if not (orders.is_committing(job) or job.roster.has_any(has_process)):
        return False
    if not job.is_due(Timer.STOP):
        return True
    busy = [agent.name for agent in job.roster.agents.values() if agent.busy]
    late = "commit all checkpoints in time"
    if busy:
        late = f"stop their ranks in time: {wording.listing(busy)}"
    job.log(StopLateEvent(f"agents did not {late}", level="error"))
    return False


def finish(job: JobState) -> None:
    """Emit `Finished`, with a summary of how many checkpoints succeeded.

    The summary counts steps, so a checkpoint that a fault interrupted is not missing if a later round saved that step.
    """
    divergence.update_remark(job)
    last_work.update_remark(job)
    tallies = dict(job.saves.tallies)
    if job.round.transfers.tier_obstacle is not None:  # the log has explained why these checkpoints are missing
        del tallies[Tier.LOCAL]
    has_returned = job.code in (ExitCode.COMPLETED, ExitCode.NOT_STORED)
    parts: list[str] = []
    for tier, where in ((Tier.DURABLE, "committed"), (Tier.LOCAL, "complete on the local tier")):
        tally = tallies.get(tier)
        if tally is not None and tally.tried_count:
            step = tally.missing_last_step if tally.saved_count else None
            fix = ""
            if has_returned and step == outcomes.current(job).skipped[1]:  # perdure's loop never skips its last save
                fix = "; last=True waits for a busy buffer"
            missing = "" if step is None else f" (not the newest, step {step}{fix})"
            parts.append(f"{tally.saved_count} of {tally.tried_count} checkpoints {where}{missing}")
    if lost := optional_parts.guarded(OptionalPart.RISK_REPORT, lost_work.describe_unsaved)(job):
        if job.stop.request is None:
            parts.append(lost)
        else:  # a stop has the same exit code whether or not it has stored its step
            job.training.remarks[Topic.LOST_STEPS] = lost
    has_missed = any(tally.saved_count < tally.tried_count for tally in tallies.values())
    safe_step = safety.safe_step(job, safety.Loss.JOB)
    remarks = skips.remarks_after(job, safe_step)
    level = job.level
    if level == "info" and (job.smallest or has_missed or job.resumes.exactness.warning or remarks):
        level = "warning"
    if job.stop.request is not None:
        stored = _log_resume_step(job, safe_step)
        operator_stop.answer(job, stored)
    learned_limits.store(job)
    completes = job.completes_training and job.code == ExitCode.COMPLETED
    job.commands.append(
        Finished(
            job.code,
            job.reason,
            level,
            ", ".join(parts),
            safe_step,
            sizing.summary(job),
            completes,
            resumes={result: job.resumes.counts[result] for result in ResumeResult},
            exactness=job.resumes.exactness,
            remarks=remarks,
            root_cause=job.root_cause,
            timeout=job.end_timeout,
        )
    )


def _log_resume_step(job: JobState, safe_step: int) -> str | None:
    """Log which checkpoint a later attempt will resume from, and return that text."""
    if not job.keeps_saves and safe_step < 0:
        return None
    step = job.stop.step
    if safe_step >= 0:
        text = f"step {safe_step} is committed: a later attempt resumes from it"
    elif not job.round.assignments and not job.roster.durable_scanned:
        text = "stopped before any rank had run: the checkpoints are unchanged"
    else:
        text = "no checkpoint is committed"
    kept = safe_step
    local = job.saves.last_local
    if job.settings.save is None and local is not None and local.local.sound and local.step > safe_step:
        kept = local.step
        text = f"step {kept} is on the local tier: a later attempt resumes from it if it runs on the same nodes"
    if uncopied := last_work.uncopied(job):
        text += f"; on the same nodes, the local tier still has step {uncopied.step}"
    is_all_kept = step == kept
    if 0 < step != kept and _have_returned_by_themselves(job):
        reached = job.round.highest_step()
        is_all_kept = kept >= max(step - 1, reached)
        why = "the ranks returned before the stop took effect, so the training may be complete"
        text = f"{why}; the exit code is that of the stop in any case; {text}"
    elif 0 < step < kept and job.budget.reached <= kept:
        is_all_kept = True  # a step without an update cannot be saved, so the stop has moved to the next update
    elif 0 < step != kept:
        text = f"the ranks had agreed to stop after step {step}; {text}"
    elif step <= 0 and job.budget.reached > kept:
        text = f"{text}; ranks had reached step {job.budget.reached}"
    job.log(StoppedEvent(text, level="info" if is_all_kept else "warning", step=safe_step))
    return text


def _have_returned_by_themselves(job: JobState) -> bool:
    """Whether all ranks have returned without reaching the stop step, as from a final evaluation.

    That does not prove that the training is complete, so it must not decide the exit code: the script may have noticed
    the scheduler's signal or the time by itself.
    """
    round = job.round
    if not round.assignments or round.to_return or round.exited or job.stop.own_handlers:
        return False
    return not round.has_any_left()
