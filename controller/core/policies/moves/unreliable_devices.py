"""Counts the rejected results of each device, and replaces a device whose results a rerun has corrected twice.

Such a device probably also makes errors that pass every check. Rules:

1. One rank's wrong loss corrupts the gradients of all ranks. So the reports on a step are collected first, and the step
   counts only for its suspects (`policies/results/suspects.py`).
2. If those are all of several ranks, the cause is unknown, and no device is replaced for it. If any stage of a pipeline
   may be the cause, the step counts for no device.
3. The device leaves in a planned restart, which loses no step. It leaves only if hot spares keep the world's size,
   and is used again if the job would otherwise end.
4. A result that two devices have rejected alike comes from the batch or the program, so it counts for neither.
"""

from collections import Counter

from .....protocol.host.text import first_few
from .....protocol.log_events.faults import SuspectEvent
from .....protocol.remarks import Topic
from ...state import wording
from ...state.diagnoses import Device, Diagnosis, RejectedStep
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.phase import JobPhase, Timer
from ...state.roster import SlotRecord
from ..placement import spares
from ..results.suspects import suspected_check
from . import plans

COLLECT_S = 1.0
"""How long the other ranks' reports may take. All ranks send them at the end of the same rerun."""
CORRECTED_LIMIT = 2
DEVICES_NAMED = 4
"""The most devices in the job's last line."""


def decide(job: JobState) -> bool:
    """Count the oldest step with rejected results once its reports are in. Return whether it is counted."""
    counts = job.diagnoses.counts
    is_latest = len(counts.uncounted) == 1
    may_get_reports = job.phase in (JobPhase.RUNNING, JobPhase.COMPLETING, JobPhase.ABORTING)
    if is_latest and may_get_reports and not job.has_waited(Timer.REJECTIONS, COLLECT_S):
        return False
    job.disarm(Timer.REJECTIONS)
    counts.last_counted = min(counts.uncounted)
    _, number = counts.last_counted
    unreliable = _count(job, number, counts.uncounted.pop(counts.last_counted))
    _discount_if_cleared(job, number)
    _update_remark(job)
    if unreliable and not plans.why_no_round(job):
        _replace(job, unreliable)
    return True


def _update_remark(job: JobState) -> None:
    counts = job.diagnoses.counts
    devices = [f"{count} on {_describe(device)}" for device, count in counts.rejected.most_common()]
    if counts.of_unknown_stage:
        devices.insert(0, f"{counts.of_unknown_stage} on an unknown pipeline stage")
    if devices:
        job.training.remarks[Topic.REJECTED_RESULTS] = f"rejected results: {first_few(devices, DEVICES_NAMED)}"
    else:
        job.training.remarks.pop(Topic.REJECTED_RESULTS, None)


def _discount_if_cleared(job: JobState, number: int) -> None:
    """Apply rule 4 to the step with this number."""
    counts = job.diagnoses.counts
    step = job.completed, number
    if step not in counts.uncorrected:
        return
    cases = [case for key, case in job.diagnoses.cases.items() if (key.function, key.step) == step]
    diagnoses = {case.diagnosis for case in cases if case.comes_again}
    if Diagnosis.CORRECT in diagnoses and not any(case.diagnosis is Diagnosis.PERSISTENT for case in cases):
        counts.rejected -= Counter(counts.uncorrected.pop(step))


def _count(job: JobState, number: int, step: RejectedStep) -> dict[SlotRecord, int]:
    """Count the step for its suspects. Return those that should leave, with their numbers of corrected steps."""
    counts = job.diagnoses.counts
    if step.is_stage_unknown:
        counts.of_unknown_stage += 1
        return {}
    suspects = step.by_check[suspected_check(step.by_check, step.origin)]
    is_cause_unknown = 1 < job.round.size <= len(suspects)
    unreliable: dict[SlotRecord, int] = {}
    for record, name in suspects.items():
        device = record.slot, name
        counts.rejected[device] += 1
        if record in step.uncorrected:
            key = job.completed, number
            counts.uncorrected = {key: counts.uncorrected.get(key, [])}
            counts.uncorrected[key].append(device)
        if is_cause_unknown or record in step.uncorrected:
            continue
        counts.corrected[device] += 1
        if counts.corrected[device] >= CORRECTED_LIMIT and not record.is_excluded:
            unreliable[record] = counts.corrected[device]
    return unreliable


def _describe(device: Device) -> str:
    slot, name = device
    if name.startswith("GPU"):
        return f"{slot} ({name})"
    return slot


def _replace(job: JobState, unreliable: dict[SlotRecord, int]) -> None:
    times = min(unreliable.values())
    why = f"a rerun has corrected the results of {wording.listing(record.slot for record in unreliable)} {times} times"
    out = dict.fromkeys(excluded for record in unreliable for excluded in job.excluded_with(record))
    if not spares.can_replace(job, out, Reason.UNRELIABLE, coming=True):
        if times == CORRECTED_LIMIT:  # each further error tries again, without another line
            job.log(SuspectEvent(f"{why}, but no hot spare is available: check the hardware", level="warning"))
        return
    can_save = job.keeps_saves or job.script.own_saves_round == job.round.index
    if can_save and job.phase is JobPhase.RUNNING:
        refusal = plans.plan_move(job, why, unreliable, Reason.UNRELIABLE)
        if not refusal:
            return
    job.doubt(Reason.UNRELIABLE, out, why)
    job.log(SuspectEvent(f"{why}: a hot spare takes over at the next restart", level="warning"))
