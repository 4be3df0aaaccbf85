"""Which saves are deleted: what another one makes superfluous, what can never be complete, what comes to light again.

The newest good ones stay, by age, not by step. One that is marked as bad never counts as one of them, the last good
one always stays, and so does what the present round resumed from until it has saved something itself: some rank may
still be reading it. Where replicas are compared, so does the one that the job goes back to if they differ next time
(`certified.py`). On the durable tier all this holds for each resilient function: a job that is started again goes
through all of them.

On the local tier, what stays for its copies (`copies.py`) takes the place of the second newest. So there are more
than two only while a copy is under way.
"""

from ....protocol.checkpoints import SaveId, SaveReport, Tier
from ..state.job_state import JobState
from ..state.saves import OnTier, SaveRecord, TierState
from . import copies, orders, partial

LOCAL_KEPT = 2
"""Complete saves that stay on the local tier: the newest one may turn out to be bad."""


def drop(job: JobState, record: SaveRecord, tier: Tier) -> None:
    """Have a save deleted from a tier. It is not resumed from any more."""
    record.on[tier].drop()
    job.saves.dropped.add((record.save, tier))
    if tier is Tier.DURABLE:
        orders.end_publication(job, record.save)
        orders.end_certification(job, record.save)
        orders.prune_durable(job, record.save)
        return
    orders.stop_replicating(job, lambda order: order.save == record.save)
    for node in {node: None for nodes in record.local.holders.values() for node in nodes}:
        orders.prune_local(job, record.save, node)


def drop_again(job: JobState, report: SaveReport) -> None:
    """Something of a dropped save has come to light."""
    if report.tier is Tier.DURABLE:
        orders.prune_durable(job, report.save)
    else:
        orders.prune_local(job, report.save, report.node)


def drop_unfinished(job: JobState) -> None:
    """A new round is planned: what those before it have not finished is not finished any more."""
    for record in [record for record in job.saves.records.values() if is_over(job, record.save)]:
        for tier, on in record.on.items():
            if on.in_use and not on.complete and not on.dropped:
                drop(job, record, tier)
        _forget_if_gone(job, record)


def is_over(job: JobState, save: SaveId) -> bool:
    """Whether it is of a round of this job before the present one."""
    return save.epoch == job.epoch and save.round < job.round.index


def pruned(job: JobState, report: SaveReport) -> None:
    """A depot has deleted its part of a save."""
    orders.end_prune(job, report.save, report.tier, report.node)
    record = job.saves.records.get(report.save)
    if record is None:
        return
    if report.tier is Tier.DURABLE:
        record.durable.move_to(TierState.DELETED)
        record.durable = record.on[Tier.DURABLE] = OnTier(TierState.DELETED)  # forget its shards and failures
        job.saves.dropped.add((report.save, Tier.DURABLE))
    else:
        record.leave_node(report.node)
    _forget_if_gone(job, record)


def _forget_if_gone(job: JobState, record: SaveRecord) -> None:
    durable, local = record.durable, record.local
    there = durable.in_use or local.held or (local.in_use and not local.dropped)
    if not there and (is_over(job, record.save) or record.save.epoch != job.epoch):
        del job.saves.records[record.save]


# ---- what is superfluous --------------------------------------------------------------------------------------


def drop_surplus(job: JobState, tier: Tier) -> None:
    """A save is complete on `tier`: older ones make room. Not before the first round: it may resume from any."""
    if not job.round.seats:
        return
    for record in _local_surplus(job) if tier is Tier.LOCAL else _durable_surplus(job):
        if tier is Tier.LOCAL:
            copies.tell_lag(job, record)
            if record.is_partial and not record.local_is_good(job.depots.reachable()):
                partial.log_deletion(job, record)
        drop(job, record, tier)


def _durable_surplus(job: JobState) -> list[SaveRecord]:
    """What a newly published save makes superfluous on the durable tier."""
    present = [record for record in job.saves.records.values() if record.durable.in_use and not record.durable.dropped]
    functions = {record.function for record in present}
    return [record for function in functions for record in _surplus_of(job, present, function)]


def _surplus_of(job: JobState, present: list[SaveRecord], function: int) -> list[SaveRecord]:
    present = [record for record in present if record.function == function]
    good = sorted((record for record in present if record.durable_is_good), key=lambda record: record.age, reverse=True)
    if not good:
        return []
    kept = good[: job.settings.most_recent_k]  # None: all of them
    full = len(kept) == job.settings.most_recent_k
    agreed = _agreed(job, good)
    waiting = {save.step for save in job.saves.publications}

    def is_surplus(record: SaveRecord) -> bool:
        if record in kept or record is agreed or _is_read(job, record):
            return False
        if record.step in waiting and not record.published:
            return False
        if record.durable.complete and record.durable.state is not TierState.COMMIT_FAILED:
            return full and record.age < kept[-1].age
        return record.age < good[0].age and not _is_in_flight(job, record, record.durable)

    return [record for record in present if is_surplus(record)]


def _local_surplus(job: JobState) -> list[SaveRecord]:
    """What a newly completed save makes superfluous on the local tier."""
    present = [record for record in job.saves.records.values() if record.local.in_use and not record.local.dropped]
    reachable = job.depots.reachable()
    newest = sorted(present, key=lambda record: record.age, reverse=True)
    good = [record for record in newest if record.local_is_good(reachable)]
    if len(good) < LOCAL_KEPT:
        return []
    needed = {record.save for record in (good[0], *copies.kept_for_a_lost_node(job, good))}
    spare = [record.save for record in good if record.save not in needed]
    displaced = spare[max(LOCAL_KEPT - len(needed), 0) :]
    # Where there is a durable tier it is kept there: memory and local disks have no room for a third one.
    agreed = _agreed(job, good) if job.settings.save is None else None
    return [
        record
        for record in present
        if (record.save in displaced or record.age < good[LOCAL_KEPT - 1].age)
        and record.save not in needed
        and record is not agreed
        and not _is_read(job, record)
        and not _is_in_flight(job, record, record.local)
    ]


def _agreed(job: JobState, good: list[SaveRecord]) -> SaveRecord | None:
    """Of good saves, the newest first: the one to go back to if replicas do not agree any more."""
    known = [each for each in good if leads_to_present(job, each) and each.step < job.round.validation.agreed_step]
    return next((each for each in known if each.certified), known[0] if known else None)


def leads_to_present(job: JobState, record: SaveRecord) -> bool:
    """Whether the present round has made this save, or the one before it, or it has resumed from it."""
    plan, save = job.round.resumes_from, record.save
    is_recent = save.epoch == job.epoch and save.round >= job.round.index - 1
    return is_recent or (plan is not None and plan.resume.save == save)


def _is_read(job: JobState, record: SaveRecord) -> bool:
    """Some rank may still be reading it."""
    plan = job.round.resumes_from
    return plan is not None and job.round.checkpoints.saved_step < 0 and plan.resume.save == record.save


def _is_in_flight(job: JobState, record: SaveRecord, tier: OnTier) -> bool:
    """It may still be finished."""
    here = (record.save.epoch, record.save.round) == (job.epoch, job.round.index)
    return here and not tier.complete and not tier.failures
