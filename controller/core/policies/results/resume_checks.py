"""Combines the ranks' comparisons of the steps that a resume repeats into one result and one log line.

    the repeated step has                    result
    the same loss, or a close one            verified
    another batch or other random numbers    not exact
    the same inputs and another loss         retried, else refused if a rank names a lost change, else not exact
    other learning rates                     not exact
    no recorded loss on any rank             unverified

A resume in which a `load_state_dict` has dropped saved tensors is not exact, whatever its steps show. The same holds if
a rank's hashes of further state differ from the saved ones. If it cannot compare those, the resume is unverified.
So is a close loss with an external loader of Megatron, unless some rank has compared a batch.

A *retry* discards the round and resumes from the same checkpoint in new processes, because an earlier round may have
left something behind in the reused ones. If the new processes are right, the job reuses no process again.

The ranks train on while the controller collects their reports. A rank reports a step before it saves it, so a
difference in the first step is known before a checkpoint can contain it.
"""

from msgspec.structs import asdict, replace

from .....protocol.exactness import Exactness, ResumeResult
from .....protocol.exit_codes import ExitCode
from .....protocol.faults import FaultKind
from .....protocol.host.text import shortened
from .....protocol.log_events.checkpoints import ResumeCheckEvent
from .....protocol.remarks import Topic
from .....protocol.reports.resume_check import Comparison, ResumeCheck
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION, JobPhase, Timer
from ...state.saves import age_of
from ..processes.process_replacement import may_replace_processes

DOUBT_LIMIT = 200
"""The characters of a doubt that the training's record and the job's last line keep."""

# A loss is the value that `backward` got. With a GradScaler or accumulation, the script prints another number.
_DESCRIPTIONS = {
    Comparison.NO_RECORD: "no step could be compared with an earlier run",
    Comparison.SAME_INPUTS: "step {step} repeats its inputs, but has no recorded loss",
    Comparison.SAME_LOSS: "step {step} repeats its loss exactly",
    Comparison.CLOSE_LOSS: "step {step} repeats its loss closely (backward() got {loss:.9g} for {recorded:.9g})",
    Comparison.OTHER_RATES: "step {step} has other learning rates on rank {rank}",
    Comparison.OTHER_LOSS: (
        "step {step} has another loss on rank {rank} (backward() got {loss:.9g} instead of {recorded:.9g})"
    ),
    Comparison.OTHER_RANDOM: "step {step} has other random numbers on rank {rank}",
    Comparison.OTHER_BATCH: "step {step} has another batch on rank {rank}",
    Comparison.OTHER_STATE: "step {step} begins with another state than was saved on rank {rank}",
}
_FIX_FOR_DROPPED_STATE = "give those tensors the same names in every job, or convert them in load_state_dict"


def decide(job: JobState) -> bool:
    """Decide on the round's resume, once all ranks have reported, the round is over, or the deadline has passed."""
    if _awaits_reports(job):
        return False
    job.disarm(Timer.COMPARISON)
    round = job.round
    resume = round.resume
    if resume.decisive is not None:
        rank, check = resume.decisive
    else:
        assert round.resumes_from is not None, "only a checkpoint or a report opens a round's resume"
        rank = 0
        check = ResumeCheck(round.index, round.resumes_from.resume.step)

    result = _result_of(job, check)
    resume.is_open = False
    if resume.result is not None:
        job.resumes.counts[resume.result] -= 1
    resume.result = result
    job.resumes.counts[result] += 1
    description = _describe(rank, check)
    if check.comparison is Comparison.DROPPED_STATE:
        job.training.remarks[Topic.DROPPED_STATE] = shortened(description, DOUBT_LIMIT)
    notes = [description]
    if resume.checks:
        notes.append(_conclude_retry(job, check, result))
        _store(job, _exactness_after(job, check, result))
    _log(job, check, result, notes)

    if resume.is_discarded:
        round.validation.fallback_age = age_of(job.save_id(check.resumed_step), ours=True)
    if result is ResumeResult.RETRIED:
        _retry(job, rank, check, description)
    elif result is ResumeResult.REFUSED:
        job.end(ExitCode.STATE_MISMATCH, f"{description}: {resume.refusal()}")
    return True


def _awaits_reports(job: JobState) -> bool:
    resume = job.round.resume
    if job.phase not in IN_THE_FUNCTION and job.phase is not JobPhase.ABORTING:
        return False
    if resume.is_complete(job.round.size):
        return False
    # The first step may take very long, so the deadline begins only when a rank has compared it.
    if Timer.COMPARISON not in job.timers and (resume.equal_steps or resume.difference):
        job.arm(Timer.COMPARISON, job.settings.barrier_timeout)
    return not job.is_due(Timer.COMPARISON)


def _result_of(job: JobState, check: ResumeCheck) -> ResumeResult:
    resume = job.round.resume
    if _continues_discarded_steps(job, check):
        return ResumeResult.NOT_EXACT
    if not check.comparison.differs:
        if resume.equal_steps and not resume.unconfirmed():
            return ResumeResult.VERIFIED
        return ResumeResult.UNVERIFIED
    if _may_be_wrong_record(job, check):
        return ResumeResult.UNVERIFIED
    if job.phase not in IN_THE_FUNCTION or check.comparison is not Comparison.OTHER_LOSS:
        return ResumeResult.NOT_EXACT
    if _may_retry(job, check):
        return ResumeResult.RETRIED
    if resume.refusal():
        return ResumeResult.REFUSED
    return ResumeResult.NOT_EXACT


def note_corruption(job: JobState) -> None:
    """Distrust the losses that a failed round has recorded, if a device has computed wrong results in it."""
    validation = job.round.validation
    has_fallen_back = validation.fallback_age is not None and not job.round.resume.is_discarded
    if has_fallen_back or validation.unaccepted:
        job.resumes.corrupted_until = max(job.budget.reached, validation.agreed_step) + 1


def _may_be_wrong_record(job: JobState, check: ResumeCheck) -> bool:
    return check.comparison is Comparison.OTHER_LOSS and check.step <= job.resumes.corrupted_until


def _has_saved_since(job: JobState, step: int) -> bool:
    if job.script.framework_function == job.completed and job.script.framework_step > step:
        return True
    return job.round.checkpoints.saved_step > step


# ---- the retry in new processes -------------------------------------------------------------------------------


def _may_retry(job: JobState, check: ResumeCheck) -> bool:
    """Whether new processes may help, and can resume from the same checkpoint without ending the job."""
    if not job.round.resume.reuses_processes or job.resumes.is_retry_futile or not may_replace_processes(job):
        return False
    if job.is_last_round:
        return False
    return not job.stop.holds and not _has_saved_since(job, check.resumed_step)


def _retry(job: JobState, rank: int, check: ResumeCheck, description: str) -> None:
    """End the round by a fault of the whole job, which no budget counts."""
    round = job.round
    job.resumes.retried = check
    job.budget.recovery.renew_after(round.index)
    fault = round.new_fault(rank, FaultKind.RESUME_DIFFERS, description, of_job=True)
    round.faults.add(fault, rank, job.now)


def _continues_discarded_steps(job: JobState, check: ResumeCheck) -> bool:
    """Whether the retry has come too late, because a framework had saved a wrong step by itself."""
    retried = job.resumes.retried
    return retried is not None and check.resumed_step > retried.resumed_step


def _conclude_retry(job: JobState, check: ResumeCheck, result: ResumeResult) -> str:
    """Learn from the result in new processes, if this round is a retry. Return a note for the log."""
    if job.resumes.retried is None:
        return ""
    note = ""
    if _continues_discarded_steps(job, check):
        note = "the checkpoint contains the step that has differed"
    elif check.comparison.differs:
        job.resumes.is_retry_futile = True
    elif result is ResumeResult.VERIFIED:
        job.budget.recovery.fell_back = True
        note = "the reused processes were the cause, so each restart now replaces them, as with restart_mode=process"
    job.resumes.retried = None
    return note


# ---- the training's exactness, and the log line ---------------------------------------------------------------


def _exactness_after(job: JobState, check: ResumeCheck, result: ResumeResult) -> Exactness:
    known = job.resumes.exactness
    step = check.resumed_step
    resume = job.round.resume
    if job.completed == 0:  # a later function has step numbers of its own
        known = known.up_to(step)
    if known.inexact_step is not None or (resume.is_discarded and not _has_saved_since(job, step)):
        return known
    if result in (ResumeResult.NOT_EXACT, ResumeResult.REFUSED):
        return replace(known, inexact_step=step)
    # A further resume from the same checkpoint replaces the steps of the doubted one.
    if known.doubted_step not in (None, step):
        return known
    if doubt := resume.open_doubt():
        return Exactness(doubted_step=step, doubt=shortened(doubt, DOUBT_LIMIT))
    return Exactness()


def _store(job: JobState, exactness: Exactness) -> None:
    """Have a change stored in the training's record at once, because the job may be killed."""
    job.resumes.exactness = exactness
    record = job.training.record
    if record is not None and record.exactness != exactness:
        job.training.record = replace(record, exactness=exactness, revision=record.revision + 1)
        job.touch_all()


def _describe(rank: int, check: ResumeCheck) -> str:
    if check.comparison is Comparison.DROPPED_STATE:
        return f"load_state_dict has dropped saved tensors of {check.detail}"
    step = check.step if check.step >= 0 else check.resumed_step + 1
    template = _DESCRIPTIONS[check.comparison]
    text = template.format(step=step, rank=rank, loss=check.loss or 0.0, recorded=check.recorded_loss or 0.0)
    if check.detail:
        text += f" ({check.detail})"
    return text


def _brief_without_comparison(job: JobState, check: ResumeCheck, *, has_remarks: bool) -> str | None:
    """Return the console's text for a resume that has repeated no loss, which is the good outcome and no doubt."""
    # A round that has ended before its first step has trained nothing that could differ.
    if check.comparison is Comparison.NO_RECORD and job.phase not in IN_THE_FUNCTION:
        return ""
    if has_remarks or check.comparison not in (Comparison.NO_RECORD, Comparison.SAME_INPUTS):
        return None
    step = check.resumed_step
    if job.script.phase.is_finished and job.script.phase.step == step:
        return f"the training has already finished at step {step}"
    text = f"the training continues from step {step}; step {step + 1} has no earlier loss to compare with"
    if check.detail:
        text += f" ({check.detail})"
    return text


def _log(job: JobState, check: ResumeCheck, result: ResumeResult, notes: list[str]) -> None:
    round = job.round
    resume = round.resume
    level = "info"
    if result not in (ResumeResult.VERIFIED, ResumeResult.UNVERIFIED):
        level = "warning"
    if 0 < len(resume.checks) < round.size:
        notes.append(f"no report from {wording.ranks(round.assignments.keys() - resume.checks.keys())}")
    if result is ResumeResult.UNVERIFIED and resume.equal_steps:
        notes.append(resume.unconfirmed())
    if _may_be_wrong_record(job, check):
        notes.append("the earlier run may have been corrupted")
    if result is ResumeResult.RETRIED:
        notes.append("trying new processes once")
    elif check.comparison is Comparison.DROPPED_STATE:
        notes.append(_FIX_FOR_DROPPED_STATE)
    elif doubt := resume.open_doubt():
        level = "warning"
        notes.append(doubt)
    elif result is ResumeResult.NOT_EXACT and check.comparison is not Comparison.OTHER_STATE:
        notes.append("`perdure rehearse` can find the state that is not restored")
    head = f"the resume from step {check.resumed_step} is {result.value.replace('_', ' ')}"
    brief = None
    if level == "info" and result is ResumeResult.UNVERIFIED:
        brief = _brief_without_comparison(job, check, has_remarks=any(notes[1:]))
    job.log(
        ResumeCheckEvent(
            f"{head}: {'; '.join(filter(None, notes))}",
            level=level,
            brief=brief,
            result=result.value,
            comparison=check.comparison.name.lower(),
            resumed_step=check.resumed_step,
            step=check.step if check.step >= 0 else None,
            exactness=asdict(job.resumes.exactness),
        )
    )
