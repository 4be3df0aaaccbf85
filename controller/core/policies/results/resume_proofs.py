"""Decides whether the ranks' evidence proves that a resume is wrong.

To refuse a sound training is worse than to miss a wrong one, whose checkpoint stays. So each proof rules out the
harmless explanations:

    the evidence                         proves it                         a harmless explanation
    other learning rates                 if no input or loss differs much  a rate that adapts to a random sampler
    the same, and other inputs or loss   with a known cause                the same
    the same inputs and a far loss       with a known cause                a sampler outside the known generators

A known cause is a file of the set-up that has changed, or state that was not restored. One rank's cause or inputs can
show in another rank's loss, so they count for all ranks. Nothing is proven after an operator's rollback, which follows
a deliberate change, or by a loss that a device has computed before it failed.
"""

from typing import NamedTuple

from .....protocol.exactness import SuspectLosses
from .....protocol.reports.resume_check import STEPS_COMPARED, Comparison, Evidence
from ...saves.trust import trust
from ...state import wording
from ...state.job_state import JobState
from ...state.resume_checks import RoundResume

MOST_SUSPECT_RANKS = 64
"""If more devices have failed, all ranks count as suspect, so that the training's record stays small."""

FIX_FOR_DROPPED_STATE = "give those tensors the same names in every job, or convert them in load_state_dict"
_ACCEPT = "or accept the difference with inexact_data=allow"


class Proof(NamedTuple):
    """The evidence of `rank` that proves a resume wrong.

    explanation: The cause, and how to continue.
    is_of_files: The cause is a changed file, which a resume from any other checkpoint would read too.
    """

    rank: int
    evidence: Evidence
    explanation: str
    is_of_files: bool

    @property
    def difference(self) -> str:
        evidence = self.evidence
        if evidence.other_rate:
            return f"step {evidence.step} has the learning rate {evidence.other_rate} on rank {self.rank}"
        loss = "a loss that is not finite"
        if evidence.loss is not None:
            loss = f"the loss {evidence.loss:.6g}"
        text = f"step {evidence.step} has the same inputs on rank {self.rank}, but {loss}"
        return f"{text} instead of {evidence.recorded_loss:.6g}"


def find_proof(job: JobState) -> Proof | None:
    """Return the proof that the round's resume is wrong, if there is one and the job may act on it."""
    resume = job.round.resume
    if not resume.needs_judgment or job.settings.inexact_data == "allow" or _follows_rollback(job):
        return None
    by_rank = {rank: check.evidence for rank, check in sorted(resume.checks.items())}
    files = describe_changed_files(resume)
    if files:
        cause = f"{files}. Undo that change before you start the job again, {_ACCEPT}"
    else:
        cause = _describe_lost_state(resume)
    has_other_inputs = any(evidence.has_other_inputs for evidence in by_rank.values())
    is_far = any(evidence.is_far for evidence in by_rank.values())
    for rank, evidence in by_rank.items():
        if evidence.other_rate:
            is_proof = bool(cause) or not (has_other_inputs or is_far)
        else:
            is_proof = evidence.is_far and bool(cause) and not has_other_inputs
        if is_proof and not may_be_wrong_record(job, rank):
            fix = f"add what sets the rate, such as a scheduler, to the saved state, {_ACCEPT}"
            return Proof(rank, evidence, cause or fix, is_of_files=bool(files))
    return None


def describe_changed_files(resume: RoundResume) -> str:
    """Return a clause that names the changed files of the set-up, or an empty string."""
    checks = resume.checks.values()
    volatile = {path for check in checks for path in check.volatile_files}
    changed = sorted({path for check in checks for path in check.changed_files} - volatile)
    if not changed:
        return ""
    verb = "has" if len(changed) == 1 else "have"
    return f"{wording.listing(changed)}, which the set-up reads, {verb} changed"


def _describe_lost_state(resume: RoundResume) -> str:
    for rank, check in sorted(resume.checks.items()):
        if check.refusal:
            return check.refusal
        if check.comparison is Comparison.DROPPED_STATE:
            return f"load_state_dict has dropped saved tensors of {check.detail}: {FIX_FOR_DROPPED_STATE}, {_ACCEPT}"
        if check.comparison is Comparison.OTHER_STATE:
            return f"rank {rank} has not restored its {check.detail}. Resume from an earlier checkpoint, {_ACCEPT}"
    return ""


def _follows_rollback(job: JobState) -> bool:
    """Whether the round resumes from the checkpoint to which a rollback has gone back."""
    save = job.round.resumed_save
    if save is None:
        latest = job.training.framework_rollback
        return latest is not None and latest.step == job.script.framework_step
    return any(save.attempt_id < rollback.attempt_id for rollback in job.training.rollbacks)


# ---- losses from a device that has failed since ---------------------------------------------------------------


def suspects_after_round(job: JobState) -> SuspectLosses | None:
    """Return the suspect losses, including those of the round that has just failed."""
    round = job.round
    validation = round.validation
    known = job.resumes.suspect_losses
    has_fallen_back = validation.fallback_age is not None and not round.resume.is_discarded
    is_corrupted = has_fallen_back or bool(validation.unaccepted)
    ranks = trust.ranks_with_failed_device(round)
    if not is_corrupted and not ranks:
        return known
    step = max(job.budget.reached, validation.agreed_step) + 1
    if not is_corrupted:  # the failed rank may not have reported its latest steps
        step += STEPS_COMPARED
    is_known_relevant = known is not None and known.function == job.completed
    if known is not None and is_known_relevant and known.step > (round.resumed_step or 0):
        step = max(step, known.step)
        ranks.update(known.ranks)
        is_corrupted |= not known.ranks
    if is_corrupted or len(ranks) > MOST_SUSPECT_RANKS:
        return SuspectLosses(job.completed, step)
    return SuspectLosses(job.completed, step, tuple(sorted(ranks)))


def may_be_wrong_record(job: JobState, rank: int) -> bool:
    """Whether the earlier run of the step that `rank` has reported may depend on a device that has failed since."""
    suspects = job.resumes.suspect_losses
    checks = job.round.resume.checks
    if suspects is None or suspects.function != job.completed or rank not in checks:
        return False
    check = checks[rank]
    evidence = check.evidence
    if max(check.step, evidence.step) > suspects.step:
        return False
    # After an update, each loss depends on the gradients of all devices.
    if not suspects.ranks or rank in suspects.ranks or evidence.count > 1:
        return True
    # An earlier stage of a pipeline has no loss of its own, and tensor-parallel ranks have the same.
    theirs = (checks[each].evidence.recorded_loss if each in checks else None for each in suspects.ranks)
    return any(loss in (None, evidence.recorded_loss) for loss in theirs)
