"""The conditions for a preventive move. Each `why_` function returns the reason against it, or None."""

from collections.abc import Mapping

from .....protocol.control.script_requests import InexactResumes
from .....protocol.optional.parts import OptionalPart
from .....protocol.remarks import Topic
from .....protocol.reports.node_health import LESSER, Damage, HealthFinding, Problem
from ...saves.trust import trust
from ...state.job_state import JobState
from ...state.roster import SlotRecord
from ..placement.segments import count_usable

MOVES_LIMIT = 3
MOVES_PERIOD_S = 3600.0
"""A job plans at most MOVES_LIMIT moves in this time. Each costs a restart, and may take the ranks of several nodes."""
FIRST_RETRY_S = 300.0
"""The wait after a move was called off. It doubles with each further one."""

Findings = Mapping[SlotRecord, HealthFinding]


def on_inexact_resumes(job: JobState, report: InexactResumes) -> None:
    if report.round > job.script.inexact.round:
        job.script.inexact = report


def why_no_restart(job: JobState) -> str | None:
    if job.settings.preventive_moves == "off":
        return "moves are off (preventive_moves=off)"
    return why_no_round(job)


def why_no_round(job: JobState) -> str | None:
    settings = job.settings
    if settings.num_in_job_restarts == 0:
        return "no restart is allowed (num_in_job_restarts=0)"
    if job.is_last_round:
        return f"no further round is allowed (max_iterations={settings.max_iterations})"
    if job.script.forbids_restart:
        return "the script has forbidden a restart"
    return None


def has_memory_error(job: JobState) -> bool:
    """Whether a rank uses a GPU with an uncorrectable memory error."""
    of_ranks = (finding for record, finding in job.preventive.by_slot.items() if record.rank is not None)
    return any(finding.problem is Problem.BROKEN_GPU and finding.damage is Damage.MEMORY for finding in of_ranks)


def why_no_save(job: JobState) -> str | None:
    """Return why the training's state may be wrong."""
    if has_memory_error(job):
        return "the data on a GPU with an uncorrectable memory error may be wrong"
    if Topic.DIVERGED in job.training.remarks:
        return "the training has diverged"
    return trust.wrong_results(job)


def why_inexact(job: JobState) -> str | None:
    inexact_step = job.resumes.exactness.inexact_step
    if inexact_step is not None:
        return f"the resume from step {inexact_step} was not exact"
    if job.script.inexact.round >= job.budget.first_round:
        return f"no exact resume is certain: {job.script.inexact.reason}"
    if job.script.own_saves_round >= job.budget.first_round:
        return "the trainer resumes from its own checkpoints, which may change the result"
    if OptionalPart.STATE_SEARCH in job.parts.off:
        return "the search for changed state is switched off, so a resume may not be exact"
    return None


def why_too_soon(job: JobState) -> str | None:
    state = job.preventive
    age_s = job.age_s
    if state.called_off and age_s < state.planned_at[-1] + FIRST_RETRY_S * 2 ** (state.called_off - 1):
        return "the last move was called off, and is tried again later"
    if len(state.planned_at) >= MOVES_LIMIT and age_s < state.planned_at[-MOVES_LIMIT] + MOVES_PERIOD_S:
        return f"the job has had {MOVES_LIMIT} moves within an hour, so the next one waits"
    return None


def replaceable(job: JobState, findings: Findings) -> dict[SlotRecord, HealthFinding]:
    """Return those of the `findings`, which are worst first, whose ranks healthier hot spares can take right now."""
    healthy, acceptable = _find_spares(job)
    staying = set(job.round.assignments.values())
    chosen: dict[SlotRecord, HealthFinding] = {}
    for record, finding in findings.items():
        spares = acceptable if finding.problem is Problem.BROKEN_GPU else healthy
        leaving = staying.intersection(job.excluded_with(record))
        if leaving and len(staying) - len(leaving) + len(spares) < job.round.size:
            continue
        if leaving and count_usable((staying - leaving) | spares, job.settings.segment_size) < job.round.size:
            continue
        staying -= leaving
        chosen[record] = finding
    return chosen


def _find_spares(job: JobState) -> tuple[set[SlotRecord], set[SlotRecord]]:
    """Return the ready hot spares without any finding, and those with at most lesser ones."""
    state = job.preventive
    ready = job.roster.candidates(job.completed, job.settings.granularity)
    acceptable = {each for each in ready if each.rank is None and each.agent.attached and not each.agent.evicted}
    acceptable -= state.left
    for record in job.roster.doubted:
        acceptable.difference_update(job.excluded_with(record))
    healthy = set(acceptable)
    for record, finding in state.findings(job.roster).items():
        healthy.difference_update(job.excluded_with(record))
        if finding.problem not in LESSER:
            acceptable.difference_update(job.excluded_with(record))
    return healthy, acceptable
