"""Converts the core's assessment of what a fault would cost into its stored form, for the live status."""

from pathlib import Path

from ...protocol.lost_work import Setback
from ...protocol.optional.switches import RISK_REPORT
from ..core.saves.risk import lost_work
from ..core.saves.risk.risk import assess
from ..core.state.job_state import JobState
from .reader import last_status
from .records import FaultLoss, WorkAtRisk


@RISK_REPORT.local()
def work_at_risk(job: JobState, step_s: float | None, pinged_step: int = -1) -> WorkAtRisk | None:
    """step_s: the recent time per step, if the ranks' pings have given one."""
    risk = assess(job, pinged_step)
    if risk is None:
        return None
    step_s = step_s or job.risk.latest.step_s
    return WorkAtRisk(
        process=FaultLoss(risk.process.source.value, risk.process.steps, risk.process.seconds(step_s)),
        node=FaultLoss(risk.node.source.value, risk.node.steps, risk.node.seconds(step_s)),
        cause=risk.cause,
        advice=risk.advice,
        text=risk.describe(step_s),
        caveat=risk.caveat,
    )


@RISK_REPORT.local()
def setback_if_killed(job: JobState, pinged_step: int) -> Setback | None:
    return lost_work.if_killed(job, pinged_step)


@RISK_REPORT.local()
def read_setback(run_dir: Path) -> Setback | None:
    """Return the setback of the previous controller in `run_dir`, if that was killed."""
    status = last_status(run_dir)
    if status is None:
        return None
    return status.setback
