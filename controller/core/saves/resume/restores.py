"""Follows the restores of a round: logs what the ranks have read, and decides how long staging buffers stay for them.

A dead rank's writer process keeps its staging buffer until all ranks have restored, because a rank on any node may read
it. The agents release it earlier if memory is short (`worker_runtime/agent/processes/staged_shards.py`).
"""

from .....protocol.checkpoints import SaveId
from .....protocol.log_events.checkpoints import RestoredEvent
from .....protocol.reports.restore import RestoreReport
from ...state import wording
from ...state.job_state import JobState
from ...state.script_errors import lacks_host_memory


def on_report(job: JobState, report: RestoreReport) -> None:
    """Count a rank's report. After the last one, log the sources and release the staging buffers."""
    round = job.round
    plan = round.resumes_from
    if plan is None or report.round != round.index or report.rank in plan.restored_ranks:
        return
    plan.restored_ranks.add(report.rank)
    plan.read_bytes.update({source.value: nbytes for source, nbytes in report.sources.items()})
    if len(plan.restored_ranks) < round.size:
        return
    if plan.staged:
        job.touch_all()
    if plan.read_bytes:
        step = plan.resume.step
        text = f"step {step} was read from {wording.sources(plan.read_bytes)}"
        brief = ""
        if plan.staged:  # otherwise the line about the round's start has named the tier
            brief = f"step {step} was read from {wording.sources(plan.read_bytes, names_tiers=job.has_local_tier)}"
        job.log(RestoredEvent(text, brief=brief, step=step, sources=dict(plan.read_bytes)))


def held_save(job: JobState) -> SaveId | None:
    """Return the checkpoint whose written staging buffers the running round still wants to read."""
    plan = job.round.resumes_from
    if plan is None or not plan.staged or job.saves.has_lacked_memory:
        return None
    if len(plan.restored_ranks) >= job.round.size:
        return None
    return plan.resume.save


def note_faults(job: JobState) -> None:
    """Keep no written staging buffer any more if a rank of the failed round has run out of host memory."""
    if any(lacks_host_memory(report.fault) for report in job.round.faults.reports.values()):
        job.saves.has_lacked_memory = True
        job.touch_all()
