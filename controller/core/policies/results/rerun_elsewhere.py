"""Decides where to rerun a step whose result was rejected twice, or how the job ends.

1. `suspects.py` chooses the suspects.
2. A hot spare on another device replaces each suspect. Without one, the step is rerun in place from the checkpoint,
   because the device's memory may have been corrupt. Before the job ends for lack of a hot spare, it waits for any that
   is starting.
3. A wrong result right after a restart may come from the checkpoint. If several ranks have one, or there is only one
   rank, another checkpoint is tried first. If only one of several ranks has one, another device is tried first, because
   the other ranks trained correctly from the same checkpoint. The same holds for a NaN that begins on one node.
4. If no device is the cause, the step may be skipped (`skips.py`). Otherwise another checkpoint is tried.
5. Retries are bounded. If no other device was available, the job exits with code 16 and the next attempt inherits the
   case. If the result is also wrong on another device or in a second attempt, the job exits with code 17.
6. A device that is known to be faulty may rejoin with another agent or attempt. It is excluded again at once.
"""

from msgspec.structs import replace

from .....protocol.checkpoints import SaveId, Tier
from .....protocol.exit_codes import ExitCode
from .....protocol.faults import Fault
from .....protocol.log_events.faults import SuspectEvent
from ...agents.results import describe_uncleared
from ...saves.choose import fallbacks
from ...saves.tiers import untracked
from ...saves.tracking import extras
from ...saves.trust import quarantine
from ...state import wording
from ...state.diagnoses import Case, CaseKey
from ...state.job_state import JobState
from ...state.roster import SlotRecord
from ...state.round import RoundState
from ...state.saves import CheckpointRecord
from . import exclusions, skips
from .suspects import has_origin, note_uncleared, suspected_cases

TRIES = 2
"""The number of rounds in which a case may fail before no further hot spare is tried."""

FIRST_STEPS = 2
"""Steps after a restart that may expose a bad checkpoint: the first for parameters, the second for optimizer state."""

CHECKPOINTS_TRIED = 2
"""The most older checkpoints that are tried for one case."""


def choose_remedy(job: JobState, round: RoundState, cause: Fault) -> bool:
    """Choose a remedy for the rejected results, such as a loss, that ended `round`. Return whether the job ends."""
    keys = suspected_cases(round)
    known = job.diagnoses.cases
    for key in round.validation.unaccepted.keys() - keys:
        if known[key].is_open:
            del known[key]  # a consequence of the suspects' results
    cases = [known[key] for key in keys]
    may_go_on = job.settings.num_in_job_restarts != 0
    is_broken = all(case.is_known_of(round.validation.unaccepted[key]) for key, case in zip(keys, cases, strict=True))
    settled = next((key for key, case in zip(keys, cases, strict=True) if not case.is_open), None)
    # The diagnosis is final and blames no device of this round, so only another checkpoint can help.
    if settled is not None and not is_broken:
        if skips.skip(job, settled, known[settled]):
            return False
        skips.withdraw_before(job, settled.step)
        if may_go_on and _try_another_checkpoint(job, round, [settled], cause):
            return False
        why = f"{_describe(settled, known[settled])}; the diagnosis is {known[settled].diagnosis.value}"
        if uncleared := describe_uncleared(job, settled):
            why = f"{_describe(settled, known[settled])}, and {uncleared}"
        advice = skips.advice_for_step(job, settled.step)
        return job.end(ExitCode.FAILED_VALIDATION, f"{why}: a restart would reject it again{advice}")

    note_uncleared(job, round, keys)
    rounds = max(case.rounds for case in cases)
    inherited = any(case.inherited for case in cases)
    suspects = [round.assignments[key.rank] for key in keys]

    def try_spares(*, coming: bool = False) -> bool:
        return (is_broken or rounds <= TRIES) and _replace_with_spares(job, suspects, keys[0].step, coming=coming)

    def try_checkpoint() -> bool:
        if not _has_just_resumed(round, keys[0].step) or not _try_another_checkpoint(job, round, keys, cause):
            return False
        skips.withdraw_before(job, keys[0].step)
        return True

    tries_again = rounds < TRIES and not inherited and not is_broken
    others_accept = len(keys) == 1 < round.size or has_origin(round, keys)
    remedies = (try_spares, try_checkpoint) if others_accept or is_broken else (try_checkpoint, try_spares)
    if may_go_on:
        if any(remedy() for remedy in remedies):
            return False
        # A rerun in place needs no wait, so it comes before a hot spare that is still starting.
        if tries_again or try_spares(coming=True):
            return False
    why = f"{_describe(keys[0], cases[0])} each time, and no hot spare is available to recompute it on another device"
    if len(job.diagnoses.uncleared) > 1:
        why += f" ({describe_uncleared(job, keys[0])})"
    advice = skips.advice_for_step(job, keys[0].step)
    if inherited:
        return job.end(ExitCode.FAILED_VALIDATION, f"{why}, in a second attempt{advice}")
    return job.end(ExitCode.RESUME_TO_DISAMBIGUATE, f"{why}: start the job again on other nodes{advice}")


def _has_just_resumed(round: RoundState, step: int) -> bool:
    return round.resumes_from is not None and step <= round.resumes_from.resume.step + FIRST_STEPS


def _try_another_checkpoint(job: JobState, round: RoundState, keys: list[CaseKey], cause: Fault) -> bool:
    """Quarantine the checkpoint that `round` resumed from, if another one can be tried. Return whether it was."""
    plan = round.resumes_from
    if plan is None:
        return False
    diagnoses = job.diagnoses
    save = plan.resume.save
    others = fallbacks(job, save)
    step = _step_to_try(job, save, others, diagnoses.steps_tried.get(keys[0], []))
    if step is None:
        return False
    for key in keys:
        diagnoses.steps_tried.setdefault(key, []).append(step)
        if diagnoses.cases[key].is_open:
            diagnoses.cases[key] = replace(diagnoses.cases[key], from_other_checkpoint=True)
    # Digests were checked when it was read, so the other tier has the same bytes.
    quarantine.quarantine_checkpoint(job, plan, (Tier.LOCAL, Tier.DURABLE), "steps after it fail validation", cause)
    for record in others:
        if record.step > step:
            quarantine.extend(job, save, record, f"the last try goes back to step {step}")
    job.budget.refund()
    return True


def _step_to_try(job: JobState, save: SaveId, others: list[CheckpointRecord], tried: list[int]) -> int | None:
    """Return the step to go back to from `save`, or None if the search is over.

    The newest checkpoints are only a few steps apart, so they probably share any damage. The last try therefore goes to
    a regular checkpoint in `save`, if there is one. Whatever is newer than a step in `tried` may descend from it.
    """
    if len(tried) >= CHECKPOINTS_TRIED:
        return None
    untried = [record for record in others if all(record.step < step for step in tried)]
    steps = [record.step for record in untried]
    regular = [record.step for record in untried if record.durable_is_good and extras.displaces_regular(record)]
    frameworks = untracked.frameworks_step(job)
    if frameworks is not None and frameworks < min([save.step, *tried]):
        steps.append(frameworks)
        regular.append(frameworks)
    is_last = len(tried) == CHECKPOINTS_TRIED - 1
    if is_last and regular:
        return max(regular)
    return max(steps, default=None)


def _replace_with_spares(job: JobState, suspects: list[SlotRecord], step: int, *, coming: bool) -> bool:
    """Exclude the slots suspected of wrong results if hot spares can replace them all. Return whether they can.

    coming: also count hot spares that are still starting.
    """
    if not exclusions.can_replace(job, suspects, coming=coming):
        return False
    leavers = exclusions.exclude(job, suspects, f"step {step} has failed a check")
    slots = wording.listing(record.slot for record in leavers)
    job.log(SuspectEvent(f"rerunning step {step} on another device: a hot spare replaces {slots}"))
    return True


def _describe(key: CaseKey, case: Case) -> str:
    return f"step {key.step} failed a check ({key.check}: {case.again}) on rank {key.rank}"
