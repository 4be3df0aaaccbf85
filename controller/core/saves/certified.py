"""Certified saves: those that can be trusted, since replicas agreed after them, and for a while.

1. Replicas that differ go on doing so: if they agree, they have agreed all the time. So a save is certified when they
   agree on what has been trained for more than `replica_check_interval` steps after it.
2. If replicas differ, or a round ends in which a device was found to compute wrong, the job goes back to the newest
   certified save. What is younger is deleted, since those steps are saved again. Where none is certified yet, replicas
   that differ go back behind their last agreement.
3. Nobody goes back far: a save that was certified long ago, when there still were replicas, does not count. In a round
   that has saved much since their last agreement there are none any more.
4. A published one is marked in its folder, for people and for the next job.
"""

from ..state.job_state import JobState
from ..state.saves import SaveRecord
from . import orders, retention


def certify(job: JobState) -> None:
    """Replicas agree on the parameters with which a step begins. A save of a step holds those of the next one."""
    clean = _interval(job)
    for record in _trail(job):
        is_complete = record.durable.sound or record.local.sound
        if is_complete and not record.certified and record.step + clean < job.round.validation.agreed_step:
            record.certified, job.saves.doubted = True, False
            if record.published:
                orders.certify(job, record.save)


def go_back(job: JobState) -> None:
    """The present round is over, or about to be: delete what must not be resumed from."""
    round = job.round
    dispute, is_compared = (
        round.validation.dispute,
        round.checkpoints.saved_step <= round.validation.agreed_step + 2 * _interval(job),
    )
    if (dispute is None and not (job.saves.doubted and is_compared)) or round.validation.agreed_step < 0:
        return
    reachable = job.depots.reachable()
    certified = [record for record in _trail(job) if record.certified]
    ages = [record.age for record in certified if record.durable_is_good or record.local_is_good(reachable)]
    if ages:
        job.saves.doubted = False
        own = (record for record in job.saves.records.values() if record.ours and record.function == job.completed)
        doubted = [record for record in own if record.age > max(ages)]
    else:
        doubted = [
            record for record in _trail(job) if dispute is not None and record.step >= round.validation.agreed_step
        ]
    for record in doubted:
        for tier, on in record.on.items():
            if on.in_use and not on.dropped:
                retention.drop(job, record, tier)


def _interval(job: JobState) -> int:
    return job.settings.replica_check_interval or 0


def _trail(job: JobState) -> list[SaveRecord]:
    """Saves that have led to the present state of training, the last ones."""
    return [record for record in job.saves.records.values() if retention.leads_to_present(job, record)]
