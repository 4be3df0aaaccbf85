"""Decides whether a job that is about to end has stored its last step, so that exit code 0 can be trusted.

With a failed checkpoint or without a required one (`tracking/outcomes.py`), the job ends with NOT_STORED. That code
replaces only 0. Neither counts if any round or attempt has stored that step (`safety.py`).
"""

from ....protocol.exit_codes import ExitCode
from ..state.durable_copy import CopyPhase
from ..state.job_state import JobState
from ..state.phase import JobPhase
from .tiers import copy_choice
from .tracking import outcomes


def checked_end(job: JobState, reason: str) -> tuple[int, str]:
    """Return the exit code and reason of a job that would end with code 0 for `reason`.

    The code stays 0 while the work may yet be stored. The job checks again before it dismisses its agents.
    """
    if job.copy.is_active:
        return ExitCode.COMPLETED, reason
    if job.copy.phase is CopyPhase.IDLE and (may_be_unreported(job) or copy_choice.choose(job) is not None):
        return ExitCode.COMPLETED, reason
    _conclude(job)
    if job.settings.require_stored and (why := outcomes.unstored(job) or _lost_with_node(job)):
        early_end = "" if job.completes_training else f" ({reason})"
        return ExitCode.NOT_STORED, f"the work is not stored{early_end}: {why}"
    return ExitCode.COMPLETED, reason


def describe_stop(job: JobState, step: int) -> str:
    """Format `stopped after step 10 of 500`, without the training's last step if the trainer has not reported it."""
    plan = job.script.plan
    is_known = plan.round == job.round.index and plan.last_step >= step
    return f"stopped after step {step}" + (f" of {plan.last_step}" if is_known else "")


def may_be_unreported(job: JobState) -> bool:
    """Whether an agent may yet report shards: after it has reconnected, or in place of a lost agent."""
    if job.settings.save is None or not job.round.assignments:
        return False
    if job.awaits_reconnection:
        return True
    return job.awaits_inventory and any(record.agent.lost for record in job.round.assignments.values())


def _lost_with_node(job: JobState) -> str | None:
    """Return why a job without `save` no longer has the last step, which it had stored on its nodes."""
    if job.settings.save is not None or not any(record.agent.lost for record in job.round.assignments.values()):
        return None
    known = outcomes.current(job)
    index, step = known.required
    # Without `save`, a stop's checkpoint is not required, but a trainer that has written one relies on it.
    if job.stop.request is not None and job.stop.step > 0 and outcomes.is_stored(job, job.stop.step):
        index, step = max(known.required, known.stored)
    if index != job.round.index or step <= outcomes.newest_stored_step(job):
        return None
    return f"the checkpoint of the last step, {step}, was on the local tier of a node that is lost"


def _conclude(job: JobState) -> None:
    """Account for the checkpoints of the last round, now that the job waits for none of them."""
    known = outcomes.current(job)
    round = job.round
    if round.index < job.training.first_round:
        return  # a rollback has abandoned the round's steps
    is_cut_short = round.to_return or round.has_any_left()
    may_lack_last = job.phase is JobPhase.RELEASED and (outcomes.may_be_writing(job) or _may_have_died_writing(job))
    if job.stop.request is not None and (is_cut_short or may_lack_last):
        resumed = round.resumed_step or 0
        pinged = [record.state.step for record in round.assignments.values() if record.state.round == round.index]
        pinged += [report.fault.step for report in round.faults.reports.values()]  # of processes that are replaced
        pinged.append(round.reported_step)  # of nodes that are lost
        reached = max(resumed, round.checkpoints.saved_step, *pinged)  # if no step was agreed, as between rounds
        if round.rescue.step > 0:
            outcomes.require_stop(job, round.rescue.step)
        elif job.stop.step > 0:
            is_reached = round.has_any_left() or reached >= job.stop.step  # a rank may have failed in that step
            outcomes.require_stop(job, job.stop.step if is_reached else job.stop.step - 1)
        else:
            outcomes.require_stop(job, reached)
    begun_round, begun_step = known.begun
    is_unfinished = known.begun != known.skipped and known.begun > known.stored
    if not round.to_return and begun_round == round.index and is_unfinished:
        outcomes.note_failed(job, job.save_id(begun_step), "it was unfinished when the job ended")
    # An earlier round or attempt may have stored the step. A lower one than the round's first belongs to other work.
    stored_step = outcomes.newest_stored_step(job)
    _, wanted_step = max(known.required, known.failed)
    if (round.resumed_step or 0) <= wanted_step <= stored_step:
        outcomes.note_stored(job, job.save_id(wanted_step))


def _may_have_died_writing(job: JobState) -> bool:
    """Like `outcomes.may_be_writing`, for ranks whose processes have failed after the function."""
    failed = (record.state for record in job.late_codes if record.rank is not None)
    settled = outcomes.last_settled(job)
    return outcomes.uses_checkpointer(job) and any((state.round, state.step) > settled for state in failed)
