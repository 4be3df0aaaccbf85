"""How often the job fails: ranks space their saves by it, where `save_interval` is auto."""

import msgspec

from ....protocol.checkpoints import FaultRate
from ..state.job_state import JobState


def note_round(job: JobState) -> None:
    """The present round is over, and the next one is planned just now."""
    round, rate = job.round, job.fault_rate
    if not round.faults.findings:
        _worked(job, round.times.runs_since, job.now)
        return
    faults, last_s = rate.faults + 1, rate.recovery_s
    if round.times.fault is not None and not round.times.untimed:
        last_s = job.now - round.times.fault
    recovery_s = rate.recovery_s + (last_s - rate.recovery_s) / faults
    job.fault_rate = FaultRate(faults, rate.worked_s + round.times.ran_s, recovery_s)


def note_takeover(job: JobState) -> None:
    """Another controller leads: what the present round has worked so far was measured by the clock of the last one."""
    _worked(job, job.round.times.runs_since, job.before)


def _worked(job: JobState, since: float | None, until: float) -> None:
    if since is not None:
        worked_s = job.fault_rate.worked_s + max(until - since, 0.0)
        job.fault_rate = msgspec.structs.replace(job.fault_rate, worked_s=worked_s)
