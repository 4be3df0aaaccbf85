"""Applies the ranks' validation reports to the cases in `state/diagnoses.py`, and logs each new diagnosis."""

from ....protocol.host.text import USER_TEXT_LIMIT, shortened
from ....protocol.log_events.faults import ResultEvent
from ....protocol.reports.checked_step import CheckedStep, Rejection, StageRole
from ..saves.trust import certification
from ..state import wording
from ..state.diagnoses import CASES_KEPT, Case, CaseKey, Diagnosis, RejectedStep, begin, follow
from ..state.doubts import Reason
from ..state.job_state import JobState
from ..state.roster import SlotRecord

MAY_BE_FAULTY = "may be faulty"
"""Ends the description of the suspects that have kept their devices. The advice of `perdure inspect` seeks it."""

_Outcome = Diagnosis | tuple[bool, bool]
"""The diagnosis of a check that now passes. Otherwise, whether the rerun failed too, and whether the round ends."""


def record_checks(job: JobState, record: SlotRecord, checked: CheckedStep) -> None:
    """Record a rank's checks of a step's results once, although their report is repeated with every slot change."""
    round = job.round
    rank = record.rank
    if rank is None or checked.round != round.index or round.validation.checked.get(rank) == checked:
        return
    round.validation.checked[rank] = checked
    round.validation.other_stages.update(checked.pipeline)
    if checked.role is StageRole.BYSTANDER:
        round.validation.other_stages.add(rank)
    if checked.role is StageRole.PEER:
        round.validation.peers.add(rank)
    if checked.role.defers:
        return
    _forget_old_cases(job)
    _collect(job, record, checked)
    rejected = {found.check: found for found in checked.rejected}
    cases = job.diagnoses.cases
    doubted = round.validation.doubted.get((checked.step, rank), ())
    judged = [check for check in doubted if check in checked.checks or not checked.checks]
    explained: set[_Outcome] = set()
    for check in dict.fromkeys((*judged, *rejected)):
        key = CaseKey(job.completed, checked.step, check, rank, round.size)
        found = rejected.get(check)
        known = cases.get(key)
        if known is not None:
            case = follow(known, record.slot, checked.device, found)
        else:
            case = begin(record.slot, checked.device, rejected[check])
        cases[key] = case
        if found is not None and found.ends_round:
            round.validation.unaccepted[key] = checked.device
            if found.is_origin:
                round.validation.origin = check
        # One wrong value also fails the checks after it, as a NaN loss fails that of the gradients. So the console has
        # only the first check with each outcome, except that one which another rank has failed too may hide the cause.
        outcome = _outcome(case, found)
        is_consequence = outcome in explained
        if (key.step, check, case.diagnosis) not in round.validation.logged:
            explained.add(outcome)
        if known is None or case.diagnosis is not known.diagnosis:
            text = _describe(job, key, case, checked.device, found)
            if found is not None and checked.role is StageRole.UNKNOWN:
                text += "; perdure cannot tell which pipeline stage is the cause"
            _log(job, record, key, case, text, is_consequence=is_consequence)
            # A faulty device may have corrupted checkpoints. A case of another job proves no fault.
            if case.diagnosis is Diagnosis.PERSISTENT and not case.from_other_job:
                certification.note_faulty_device(job, case.slot)
            if not case.is_open:
                readmit_cleared(job)


def _outcome(case: Case, found: Rejection | None) -> _Outcome:
    if found is None:
        return case.diagnosis
    return bool(found.again), found.ends_round


def _collect(job: JobState, record: SlotRecord, checked: CheckedStep) -> None:
    """Keep the rank's rejected results until `policies/moves/unreliable_devices.py` counts them."""
    counts = job.diagnoses.counts
    key = checked.round, checked.step
    if key == counts.last_counted:
        return  # the report is too late to be compared with those of the other ranks
    for found in checked.rejected:
        if found.harmless and found.again:
            continue  # it is reproducible and accepted, so it says nothing about the device
        step = counts.uncounted.setdefault(key, RejectedStep())
        step.by_check.setdefault(found.check, {})[record] = checked.device
        step.is_stage_unknown = checked.role is StageRole.UNKNOWN
        if found.is_origin:
            step.origin = found.check
        if found.again:
            step.uncorrected.add(record)


def _forget_old_cases(job: JobState) -> None:
    """Keep the state bounded in a job that often rejects a result and continues. Other cases each cost a restart."""
    cases = job.diagnoses.cases
    validation = job.round.validation
    if len(cases) > 2 * CASES_KEPT:
        for key, case in list(cases.items())[:-CASES_KEPT]:
            if case.went_on and (key.step, key.rank) not in validation.doubted and key not in validation.unaccepted:
                del cases[key]
    if len(validation.logged) > 2 * CASES_KEPT:
        validation.logged = set(sorted(validation.logged)[-CASES_KEPT:])


def readmit_cleared(job: JobState) -> None:
    """Readmit slots excluded to rerun a rejected result elsewhere, unless their case is open or their device faulty."""
    if not job.diagnoses.left_out:
        return
    cases = job.diagnoses.cases.values()
    stay = {case.slot for case in cases if case.is_open or case.diagnosis is Diagnosis.PERSISTENT}
    for record, suspected in list(job.diagnoses.left_out.items()):
        if suspected.isdisjoint(stay):
            job.nodes.clear(Reason.WRONG_RESULTS if record.slot in suspected else Reason.NEIGHBOUR, [record])
            del job.diagnoses.left_out[record]


def describe_uncleared(job: JobState, key: CaseKey) -> str | None:
    """Name the suspect ranks that have computed the step of `key` on one device only. Return None if there are none."""
    diagnoses = job.diagnoses
    if diagnoses.uncleared_step != (key.function, key.step):
        return None
    kept = [rank for rank, record in diagnoses.uncleared.items() if job.round.assignments.get(rank) is record]
    if not kept:
        return None
    if len(kept) == 1:
        return f"{wording.ranks(kept)} is a suspect and has kept its device, which {MAY_BE_FAULTY}"
    return f"{wording.ranks(kept)} are suspects and have kept their devices, one of which {MAY_BE_FAULTY}"


def _has_other_suspects(job: JobState, key: CaseKey) -> bool:
    """Whether other ranks have failed the same check, as the tensor-parallel peers of a faulty GPU do."""
    doubted = job.round.validation.doubted.items()
    return any(step == key.step and rank != key.rank and key.check in checks for (step, rank), checks in doubted)


def _log(job: JobState, record: SlotRecord, key: CaseKey, case: Case, text: str, *, is_consequence: bool) -> None:
    """Log the diagnosis of a rejected result. Repeats of it on other ranks are logged at debug level.

    is_consequence: an earlier check of the same step explains this one, so only the log files get the line.
    """
    alike = key.step, key.check, case.diagnosis
    level = "warning"
    if case.diagnosis is Diagnosis.PERSISTENT and not case.from_other_job:
        level = "error"
    if alike in job.round.validation.logged:
        level = "debug"
    job.round.validation.logged.add(alike)
    job.log(
        ResultEvent(
            text,
            level=level,
            brief="" if is_consequence else None,
            rank=key.rank,
            slot=record.slot,
            host=record.agent.host,
            step=key.step,
            check=key.check,
            value=case.again or case.value,
            verdict=case.diagnosis.value,
            device=case.device,
        )
    )


def _describe(job: JobState, key: CaseKey, case: Case, device: str, found: Rejection | None) -> str:
    """Describe a diagnosis. The check stands in parentheses, because Megatron names each one with a whole sentence."""
    why = found.why if found is not None else case.again or case.value
    failed = f"step {key.step} failed a check ({shortened(key.check, USER_TEXT_LIMIT)}: {why})"
    goes_on = ""
    if found is not None and found.again and not found.ends_round:
        goes_on = "; training continues"
    suspect = f"the CPU of {case.slot}"
    if case.device.startswith("GPU"):
        suspect = f"{case.device} of {case.slot}"
    match case.diagnosis:
        case Diagnosis.TRANSIENT if case.inherited or case.from_other_job:
            return f"{failed} in an earlier job, but has now passed it on the same device"
        case Diagnosis.TRANSIENT:
            return f"{failed}, but passed when it ran again: a transient error"
        case Diagnosis.PERSISTENT if case.from_other_job:
            before = f"{failed} on {suspect} in an earlier job"
            return f"{before}, but passed on another device: unless the training has changed, the first one is faulty"
        case Diagnosis.PERSISTENT if _has_other_suspects(job, key):
            faulty = f"{suspect}, or the device of another suspect, computes wrong results"
            return f"{failed}, but passed on other devices, so {faulty}: the suspects' devices are excluded"
        case Diagnosis.PERSISTENT:
            return f"{failed}, but passed on another device, so {suspect} computes wrong results and is excluded"
        case Diagnosis.CORRECT if case.from_other_checkpoint and device != case.device:
            return f"{failed}, but passed with another checkpoint on another device, so either may be the cause"
        case Diagnosis.CORRECT if case.from_other_checkpoint:
            return f"{failed} because of the previous checkpoint: it passed with another one"
        case Diagnosis.CORRECT if uncleared := describe_uncleared(job, key):
            return f"{failed} on another device too, but {uncleared}{goes_on}"
        case Diagnosis.CORRECT:
            return f"{failed} on another device too, so the hardware is not the cause{goes_on}"
        case Diagnosis.INCONCLUSIVE if device != case.device:
            return f"{failed} on another device too, but {suspect} had the value {case.again}: inconclusive{goes_on}"
        case Diagnosis.INCONCLUSIVE | Diagnosis.NEEDS_OTHER_DEVICE:
            return f"{failed}, also when it ran again{goes_on}"
