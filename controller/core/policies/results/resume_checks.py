"""Combines the ranks' comparisons of the steps that a resume repeats into one result and one log line.

    the repeated step has                    result
    the same loss, or a close one            verified
    another batch or other random numbers    not exact
    the same inputs and another loss         retried, else not exact
    a proof (`resume_proofs.py`)             retried, else refused
    no recorded loss on any rank             unverified

A resume in which a `load_state_dict` has dropped saved tensors is not exact, whatever its steps show. The same holds if
a rank's hashes of further state differ from the saved ones. If it cannot compare those, the resume is unverified.
So is a close loss with an external loader of Megatron, unless some rank has compared a batch.

A *retry* discards the round and resumes from the same checkpoint in new processes, because an earlier round may have
left something behind in the reused ones. If the new processes are right, the job reuses no process again. Before a
refusal, a job also tries the checkpoint in `save` instead of one from another tier, if it can compare that one too.

A rank with adverse evidence waits for the decision before it saves. Only the checkpoint of the first repeated step can
precede the evidence of the second. So retention waits for that evidence, and a refusal deletes such a checkpoint.
After a resume that is not exact, retention spares the checkpoint before it, because the training may yet be wrong.
"""

from msgspec.structs import asdict, astuple, replace

from .....protocol.checkpoints import SaveId, Tier
from .....protocol.exactness import Exactness, ResumeResult
from .....protocol.exit_codes import ExitCode
from .....protocol.faults import Fault, FaultKind
from .....protocol.host.text import shortened
from .....protocol.log_events.checkpoints import ResumeCheckEvent
from .....protocol.remarks import Topic
from .....protocol.reports.resume_check import Comparison, ResumeCheck
from ...saves import choose, retention
from ...saves.tiers import untracked
from ...saves.trust import quarantine
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION, JobPhase, Timer
from ...state.saves import age_of
from ..processes.process_replacement import may_replace_processes
from . import resume_proofs
from .resume_proofs import FIX_FOR_DROPPED_STATE, Proof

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

    proof = resume_proofs.find_proof(job)
    tries_processes = _may_retry(job, rank, check, proof)
    step_in_save = None if tries_processes else _step_to_try_in_save(job, check, proof)
    if tries_processes or step_in_save is not None:
        result = ResumeResult.RETRIED
    else:
        result = _result_of(job, rank, check, proof)
    _set_result(job, result)
    if resume.is_discarded:
        _discard_checkpoints(job, check)
    elif result is ResumeResult.NOT_EXACT and any(each.differs_much for each in resume.checks.values()):
        _spare(job, check)

    description = _describe(rank, check)
    if check.comparison is Comparison.DROPPED_STATE:
        job.training.remarks[Topic.DROPPED_STATE] = shortened(description, DOUBT_LIMIT)
    if proof is not None:
        description = proof.difference
    notes = [description]
    if resume.checks:
        notes.append(_conclude_retry(job, check, result))
        job.resumes.exactness = _exactness_after(job, check, result)
        _store(job)
    if tries_processes:
        notes.append("trying new processes once")
    elif step_in_save is not None:
        notes.append(f"trying the checkpoint of step {step_in_save} in `save`")
    _log(job, rank, check, result, notes)

    if tries_processes:
        job.resumes.retried = check
        job.budget.recovery.renew_after(round.index)
        _end_round(job, rank, description)
    elif step_in_save is not None:
        job.resumes.has_tried_save = True
        quarantine.set_aside_after(job, step_in_save, _end_round(job, rank, description))
    elif proof is not None and result is ResumeResult.REFUSED:
        quarantine.lift(job, "the resume is wrong without it too")
        job.end(
            ExitCode.STATE_MISMATCH,
            f"the resume from step {check.resumed_step} is wrong: {description}; {proof.explanation}",
        )
    return True


def _set_result(job: JobState, result: ResumeResult) -> None:
    resume = job.round.resume
    resume.is_open = False
    if resume.result is not None:
        job.resumes.counts[resume.result] -= 1
    resume.result = result
    job.resumes.counts[result] += 1
    if result is ResumeResult.VERIFIED:
        job.resumes.has_tried_save = False
    if resume.needs_judgment:
        resume.is_accepted = True
        job.touch_all()


def _awaits_reports(job: JobState) -> bool:
    resume = job.round.resume
    if job.phase not in IN_THE_FUNCTION and job.phase is not JobPhase.ABORTING:
        return False
    if resume.is_complete(job.round.size):
        return False
    if resume.needs_judgment and job.phase is JobPhase.ABORTING:  # a rescue would save the wrong steps
        return False
    # The first step may take very long, so the deadline begins only when a rank has compared it.
    if Timer.COMPARISON not in job.timers and (resume.equal_steps or resume.difference):
        job.arm(Timer.COMPARISON, job.settings.barrier_timeout)
    return not job.is_due(Timer.COMPARISON)


def _result_of(job: JobState, rank: int, check: ResumeCheck, proof: Proof | None) -> ResumeResult:
    """Return the result of a resume that is not retried."""
    resume = job.round.resume
    if proof is not None:
        return ResumeResult.REFUSED
    if _continues_discarded_steps(job, check):
        return ResumeResult.NOT_EXACT
    if not check.comparison.differs:
        if resume.equal_steps and not resume.unconfirmed():
            return ResumeResult.VERIFIED
        return ResumeResult.UNVERIFIED
    if _may_be_wrong_record(job, rank, check):
        return ResumeResult.UNVERIFIED
    return ResumeResult.NOT_EXACT


def note_corruption(job: JobState) -> None:
    """Distrust the losses that a failed round has recorded, if a device has failed or computed wrong results in it."""
    job.resumes.suspect_losses = resume_proofs.suspects_after_round(job)
    _store(job)


def _may_be_wrong_record(job: JobState, rank: int, check: ResumeCheck) -> bool:
    return check.comparison is Comparison.OTHER_LOSS and resume_proofs.may_be_wrong_record(job, rank)


def _has_saved_since(job: JobState, step: int) -> bool:
    return _has_framework_saved_since(job, step) or job.round.checkpoints.saved_step > step


def _has_framework_saved_since(job: JobState, step: int) -> bool:
    return job.script.framework_function == job.completed and job.script.framework_step > step


# ---- the checkpoints before and after the resume --------------------------------------------------------------


def _discard_checkpoints(job: JobState, check: ResumeCheck) -> None:
    """Delete what the round has saved or is saving, unless those checkpoints have displaced the resumed one."""
    round = job.round
    round.validation.fallback_age = age_of(job.save_id(check.resumed_step), ours=True)
    if round.resumed_save is not None:
        resumed = job.saves.records.get(round.resumed_save)
        if resumed is None or not resumed.is_usable(job.daemons.reachable()):
            return
    for record in list(job.saves.records.values()):
        if job.is_of_round(record.save) and record.step > check.resumed_step:
            retention.drop_everywhere(job, record)
    round.checkpoints.saved_step = min(round.checkpoints.saved_step, check.resumed_step)


def _spare(job: JobState, check: ResumeCheck) -> None:
    """Exempt the resumed checkpoint from retention. A local one has less room and may be lost, so prefer `save`."""
    save = job.round.resumed_save
    if save is None or untracked.frameworks_step(job) is not None:
        return  # the ranks spare a framework's checkpoint themselves
    resumed = job.saves.records.get(save)
    if resumed is None or not resumed.durable.in_use:
        save = _newest_in_save(job, save, check.resumed_step) or save
    job.resumes.before_inexact = save


def _newest_in_save(job: JobState, resumed: SaveId, last_step: int) -> SaveId | None:
    others = choose.fallbacks(job, resumed)
    in_save = [record for record in others if record.durable_is_good and not record.is_untracked]
    earlier = [record for record in in_save if record.step <= last_step]
    if not earlier:
        return None
    return max(earlier, key=lambda record: (record.step, record.age)).save


def resume_retention(job: JobState) -> bool:
    """Delete the superseded checkpoints that have waited for the evidence on the round's resume."""
    if job.round.resume.may_be_discarded:
        return False
    job.round.resume.has_held_retention = False
    for tier in Tier:
        retention.drop_superseded(job, tier)
    return False


# ---- the retries ----------------------------------------------------------------------------------------------


def _may_resume_again(job: JobState, check: ResumeCheck) -> bool:
    """Whether another round can follow, and would not resume from a step of this one."""
    if job.phase not in IN_THE_FUNCTION or job.is_last_round:
        return False
    return not job.stop.holds and not _has_framework_saved_since(job, check.resumed_step)


def _may_retry(job: JobState, rank: int, check: ResumeCheck, proof: Proof | None) -> bool:
    """Whether new processes may help, and can resume from the same checkpoint without ending the job."""
    resume = job.round.resume
    if not resume.reuses_processes or job.resumes.is_retry_futile or not may_replace_processes(job):
        return False
    if _continues_discarded_steps(job, check):
        return False
    if proof is not None:
        return _may_resume_again(job, check)
    if check.comparison is not Comparison.OTHER_LOSS or _may_be_wrong_record(job, rank, check):
        return False
    return _may_resume_again(job, check) and not _has_saved_since(job, check.resumed_step)


def _step_to_try_in_save(job: JobState, check: ResumeCheck, proof: Proof | None) -> int | None:
    """Return the step in `save` to try if the tier may be the cause. Without a record, a wrong resume would pass."""
    plan = job.round.resumes_from
    if proof is None or proof.is_of_files or plan is None or job.resumes.has_tried_save:
        return None
    resumed = job.saves.records.get(plan.resume.save)
    if resumed is None or resumed.step != check.resumed_step or not _may_resume_again(job, check):
        return None
    if resumed.durable.in_use and not resumed.is_untracked:
        return None  # both tiers have the same bytes
    step = untracked.frameworks_step(job)
    if step is None and (save := _newest_in_save(job, resumed.save, resumed.step)):
        step = save.step
    return step if step in proof.evidence.recorded_steps else None


def _end_round(job: JobState, rank: int, description: str) -> Fault:
    """End the round by a fault of the whole job, which no budget counts."""
    round = job.round
    fault = round.new_fault(rank, FaultKind.RESUME_DIFFERS, description, of_job=True)
    round.faults.add(fault, rank, job.now)
    return fault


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
    if resume.is_discarded and not _has_saved_since(job, step):
        if known.inexact_step == step:  # none of the steps that have differed remains
            return replace(known, inexact_step=None)
        return known
    if known.inexact_step is not None:
        return known
    if result in (ResumeResult.NOT_EXACT, ResumeResult.REFUSED):
        return replace(known, inexact_step=step)
    # A further resume from the same checkpoint replaces the steps of the doubted one.
    if known.doubted_step not in (None, step):
        return known
    if doubt := resume.open_doubt():
        return Exactness(doubted_step=step, doubt=shortened(doubt, DOUBT_LIMIT))
    return Exactness()


def _store(job: JobState) -> None:
    """Have a change stored in the training's record at once, because the job may be killed."""
    record = job.training.record
    if record is None:
        return
    resumes = job.resumes
    changed = replace(
        record,
        exactness=resumes.exactness,
        before_inexact=resumes.before_inexact and astuple(resumes.before_inexact),
        suspect_losses=resumes.suspect_losses,
    )
    if changed != record:
        job.training.revise(changed)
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


def _log(job: JobState, rank: int, check: ResumeCheck, result: ResumeResult, notes: list[str]) -> None:
    round = job.round
    resume = round.resume
    level = "info"
    if result not in (ResumeResult.VERIFIED, ResumeResult.UNVERIFIED):
        level = "warning"
    if 0 < len(resume.checks) < round.size:
        notes.append(f"no report from {wording.ranks(round.assignments.keys() - resume.checks.keys())}")
    if result is ResumeResult.UNVERIFIED and resume.equal_steps:
        notes.append(resume.unconfirmed())
    if _may_be_wrong_record(job, rank, check):
        notes.append("the earlier run may have been corrupted")
    files = resume_proofs.describe_changed_files(resume)
    if files and not check.comparison.differs:
        level = "warning"
        notes.append(f"{files} since the checkpoint")
    if check.comparison.differs and files:
        notes.append(files)
    elif check.comparison is Comparison.DROPPED_STATE:
        notes.append(FIX_FOR_DROPPED_STATE)
    elif doubt := resume.open_doubt():
        level = "warning"
        notes.append(doubt)
    elif result is ResumeResult.NOT_EXACT and check.comparison is not Comparison.OTHER_STATE:
        notes.append("`perdure rehearse` can find the state that is not restored")
    spared = job.resumes.before_inexact
    if result is ResumeResult.NOT_EXACT and spared is not None:
        notes.append(f"the checkpoint of step {spared.step} is kept")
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
