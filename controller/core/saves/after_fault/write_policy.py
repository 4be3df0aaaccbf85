"""Decides after a fault whether the job orders a rescue, waits for a checkpoint write, or goes on.

The rule: **the job keeps its unsaved steps if their state is trustworthy, and if that holds it up for less time than
computing them again.** `costs.py` estimates both times. A write that can continue during the next round holds up
nothing, so it is always preferred to a wait.

The rule is applied at four moments:

    moment                       what can be kept          the job ...                        function
    all survivors have reported  their last finished step  orders a rescue, or goes on        answer_offers
    all ranks have left          the unfinished writes     carries them, waits, or goes on    holds_failed_round
    the next ranks are assigned  the carried writes        reads memory, waits, or goes on    begin_wait_for_write
    the job ends                 the unfinished writes     waits                              carry_last_writes

Every wait ends after twice the time that it is worth, or when the write stalls. The first two moments precede the
closing of the round. So budgets, quarantine and the checks for corruption treat a checkpoint that is rescued, awaited
or carried as if it had been complete at the fault.

`rescue.py` finds what the survivors can save, `writes.py` which writes can complete, and `trust.py` whether the state
may be wrong. `saves/after_fault/carried_writes.py` keeps the records of the carried writes. Without a rescue, the ranks
begin to write their standby checkpoints (`standbys.py`), which are then unfinished writes like any other.
"""

from collections.abc import Mapping
from math import inf

from msgspec.structs import replace

from .....protocol.checkpoints import SaveId, Tier
from .....protocol.log_events.checkpoints import NoRescueEvent, RescueEvent, WriteWaitEvent
from .....protocol.reports.rescue import RescueOrder
from ...state import node_checks, wording
from ...state.job_state import JobState
from ...state.phase import JobPhase, Timer
from ...state.resume_plan import ResumePlan
from ...state.roster import SlotRecord
from ...state.transfers import WriteKey
from .. import choose, ledger, retention, safety
from ..resume import resume_wait
from ..tracking import progress, record_limits
from ..trust import trust
from . import carried_writes, costs, rescue, standbys, writes
from .rescue import NoRescue, Unsettled

LONGEST_WRITE_S = 86_400.0
"""Limits the next round's wait for a write whose worth is unknown, and which keeps advancing."""

SETTLE_S = 15.0
"""How long a rescue waits for a deletion, or for the writer process of a dead rank."""

_OVERDUE = "it takes longer than computing its steps again"


# ---- 1. all survivors have reported: order a rescue, or go on -------------------------------------------------


def answer_offers(job: JobState, *, may_wait: bool = True) -> bool:
    """Decide on the rescue's next attempt, once every rank has offered a step, has left the round, or is dead.

    Args:
        may_wait: Whether the decision may wait for the signal of a dying rank, or for an unsettled write.
    """
    round = job.round
    state = round.rescue
    offers = state.offers
    if state.unsettled is not None:
        _leave_time_for_rescue(job)
        may_wait = may_wait and job.is_pending(Timer.WRITE)
        if may_wait and writes.is_unsettled(job, state.unsettled):
            return False
    # The comparison of sizes spares most events the comparison of the sets.
    if not offers or len(round.to_settle) > len(offers) or not round.to_settle <= offers.keys():
        return False
    newest = max(offer.step for offer in offers.values())
    if may_wait and trust.depends_on_signal(job, newest):
        return False
    if may_wait and _awaits_gpu_checks(job):
        return False

    plan = None
    is_saved = False
    try:
        plan = _best_rescue(job, newest, may_wait=may_wait)
        is_saved = plan is None
    except Unsettled as unsettled:
        state.unsettled = unsettled.key
        job.arm(Timer.WRITE, SETTLE_S)
        _leave_time_for_rescue(job)
        job.touch_all()  # a deletion that `relays.py` has held back is due now
        return False
    except NoRescue as refusal:
        is_lost = newest < 0 or (safety.usable_step(job) < newest and not standbys.holds_step(job, newest))
        if is_lost and not state.attempts:  # or else see `check_rescue`
            _log_no_rescue(job, newest, str(refusal), brief=_brief_refusal(job, newest, refusal))
            state.is_obstacle_nan = trust.is_objection_nan(job)
    if plan is None:
        state.decline(round.index, is_saved=is_saved)
    else:
        _order_rescue(job, plan)
    state.offers = {}
    state.unsettled = None
    job.disarm(Timer.WRITE)
    job.touch_all()
    if job.speeds.forgone.round != round.index:  # a step that was only too costly to save may be rescued next time
        job.saves.furthest_offer = max(job.saves.furthest_offer, (job.completed, newest))
    return False


def _leave_time_for_rescue(job: JobState) -> None:
    """Limit the wait for an unsettled write to the first half of a stop's time."""
    stop = job.stop
    if stop.request is not None and Timer.WRITE in job.timers:
        job.timers[Timer.WRITE] = min(job.timers[Timer.WRITE], max((stop.began + stop.until) / 2, job.now))


def _awaits_gpu_checks(job: JobState) -> bool:
    """Whether a node's check may yet show that a rank which has made an offer counts as dead."""
    # The site's command may take long, so it holds up only the answer at which the ranks give up their state.
    if job.settings.node_health_command is not None and not job.round.rescue.attempts:
        return False
    return Timer.BARRIER in job.timers and node_checks.awaits_checks(job)


def _best_rescue(job: JobState, newest: int, *, may_wait: bool) -> rescue.RescuePlan | None:
    """Return the rescue of the highest step that is possible and pays, or None if that step is saved already.

    Raises:
        NoRescue: If the state may be wrong, or with the reason against the lowest step.
    """
    if why := trust.objection_to_rescue(job, newest):
        raise NoRescue(why)
    refusal = NoRescue("no rank that has finished a step has survived")
    for step in rescue.offered_steps(job):
        try:
            plan = rescue.plan(job, step, may_wait=may_wait)
            if plan is not None and plan.holds_up_restart:
                _refuse_unless_it_pays(job, plan.order)
        except NoRescue as error:
            refusal = error
        else:
            job.round.rescue.is_sufficient = rescue.have_whole_state(job, step)
            return plan
    raise refusal


def _refuse_unless_it_pays(job: JobState, order: RescueOrder) -> None:
    tradeoff = costs.of_rescue(job, order.step, order.tiers[0])
    duration = f"writing it takes {tradeoff.cost_s:.0f} s"
    if job.settings.save_is_total and tradeoff.cost_s > job.settings.save_timeout:
        raise NoRescue(f"{duration}, more than save_timeout={job.settings.save_timeout:g}")
    if not tradeoff.pays:
        costs.note_forgone(job)
        raise NoRescue(f"{duration}, and reaching it again only {tradeoff.worth_s:.0f} s")


def _order_rescue(job: JobState, plan: rescue.RescuePlan) -> None:
    order = plan.order
    assert order.tiers, "`attempts` holds only the orders that have something to write"
    job.round.rescue.order = order
    job.round.rescue.attempts.append(order)
    job.round.rescue.is_periodic = plan.is_periodic
    job.round.rescue.needs_durable = plan.needs_durable
    _forget_failures(job, order)
    job.arm(Timer.BARRIER, order.limit_s + job.settings.barrier_timeout)

    tiers = [tier.value for tier in order.tiers]
    text = f"saving step {order.step} at the fault"
    if job.has_local_tier:
        text += f", to the {' and '.join(tiers)} tier"
    absent = [rank for rank, _ in order.stand_ins]
    if absent:
        replicas = sorted({replica for _, replica in order.stand_ins})
        text += f"; the state of {wording.ranks(absent)} comes from {wording.ranks(replicas)}"
    event = RescueEvent(text, step=order.step, tiers=tiers, from_replicas=absent)
    if not absent and job.save_id(order.step) in job.round.standbys.ranks:
        event = replace(event, brief="")  # the console has a line about the standby checkpoint
    job.log(event)


def _forget_failures(job: JobState, order: RescueOrder) -> None:
    """Let the checkpoint complete although earlier writes of its shards have failed, or will never finish."""
    save = SaveId(order.step, job.attempt_id, order.round)
    tier = order.tiers[0]
    checkpoints = job.round.checkpoints
    checkpoints.cancelled = tuple(other for other in checkpoints.cancelled if other != save)
    if record_limits.was_deleted(job, save, tier):
        retention.reopen(job, save, tier)
        job.round.transfers.written.pop((save, tier), None)
    elif save in job.saves.records:
        job.saves.records[save].on[tier].failed.clear()
    # A replica writes that shard again, so the progress of the absent rank's own write is obsolete.
    for rank, _ in order.stand_ins:
        progress.end_shard(job, (save, tier), rank)


def check_rescue(job: JobState) -> None:
    """Log if the rescue of a round whose ranks have all left is incomplete. Delete it if a health check has failed."""
    round = job.round
    if not round.rescue.attempts:
        return
    order = round.rescue.attempts[-1]
    record = job.saves.records.get(job.save_id(order.step))
    round.rescue.is_checked = True
    if why := trust.failed_health_check(job):
        if record is not None:
            retention.drop_everywhere(job, record)
        _log_no_rescue(job, order.step, why)
        return
    missing = list(round.assignments)
    if record is not None:
        for tier, on_tier in record.on.items():
            # Retention was suspended until the health checks had passed.
            if on_tier.complete:
                retention.drop_superseded(job, tier)
        # A node may have left with a shard of a complete local checkpoint.
        is_local_whole = record.local.complete and not rescue.has_lost_shards(job, record.save)
        if is_local_whole or record.durable.complete or any(on_tier.is_carried for on_tier in record.on.values()):
            return
        written = writes.written_ranks(job, (record.save, order.tiers[0]))
        missing = [rank for rank in missing if rank not in written]
    _log_no_rescue(job, order.step, f"the shards of {wording.ranks(missing)} were not written")


def _brief_refusal(job: JobState, step: int, refusal: NoRescue) -> str | None:
    """Return the console's text if that differs from the log's."""
    if isinstance(refusal, rescue.NoReplica) and job.round.standbys.are_kept:
        fallback = "so the job resumes from a standby checkpoint or a written one"
        return f"step {step} cannot be rescued, {fallback}: {refusal.without_loss}"
    return None


def _log_no_rescue(job: JobState, step: int, why: str, *, brief: str | None = None) -> None:
    if step >= 0:
        text = f"step {step} is not saved at the fault: {why}"
    else:
        text = f"no step is saved at the fault: {why}"
    job.round.rescue.logged_obstacle = why
    job.log(NoRescueEvent(text, level="warning", brief=brief, step=step, reason=why))


# ---- 2. all ranks have left: carry the unfinished writes, wait for one, or go on ------------------------------


def holds_failed_round(job: JobState) -> bool:
    """Whether a round whose ranks have all left stays open for a write. Takes constant time between two reviews."""
    transfers = job.round.transfers
    is_undecided = transfers.awaited is None and not transfers.is_wait_over
    if is_undecided and transfers.writes and _carry_all(job):
        transfers.is_wait_over = True
    # A lost node may have taken a shard along, and a stop needs the rest of its time for the final copy.
    has_same_agents = transfers.reviewed_roster == job.roster.version
    if transfers.awaited in transfers.writes and has_same_agents and job.is_pending(Timer.WRITE):
        return True
    transfers.reviewed_roster = job.roster.version
    job.disarm(Timer.WRITE)
    if not transfers.is_wait_over and _wait_for_best_write(job):
        return True
    transfers.is_wait_over = True
    return False


def _carry_all(job: JobState) -> bool:
    """Carry the writes that can complete into the next round, unless the job must wait for one of them.

    Return whether they are carried.
    """
    candidates = costs.of_unfinished_writes(job)
    newest = max((save for save, _ in candidates), default=None)
    if costs.must_finish_writes(job, [tier for save, tier in candidates if save == newest]):
        return False
    carriable = [key for key in candidates if writes.can_be_carried(job, key)]
    # A write that is worth no wait is given up in any case, so it does not keep the others from being carried.
    if not carriable or any(candidates[key].worth_s for key in candidates if key not in carriable):
        return False
    for save, tier in carriable:
        ledger.carry(job, save, tier, candidates[save, tier].worth_s)
    return True


def _wait_for_best_write(job: JobState) -> bool:
    """Begin or continue to wait for the write that saves the most time, if that pays. Return whether the job waits."""
    transfers = job.round.transfers
    best = costs.best_unfinished_write(job)
    if best is None:
        return False
    key, tradeoff = best
    save, _ = key
    is_new = transfers.awaited != key
    if is_new:
        transfers.awaited = key
        transfers.awaited_until = job.now + tradeoff.longest_wait_s

    if why := _reason_to_go_on(job, tradeoff):
        costs.note_forgone(job)
        carried_writes.log_given_up(job, save, transfers.writes[key], why)
        return False
    if is_new:
        rest = f" for about {tradeoff.cost_s:.1f} s" if tradeoff.cost_s else ""
        job.log(WriteWaitEvent(f"waiting{rest} until {save} is written, which all ranks staged", step=save.step))
    review_s = progress.interval_s(job)
    if not job.stop.holds:
        review_s = min(review_s, transfers.awaited_until - job.now + 0.001)
    job.arm(Timer.WRITE, review_s)
    return True


def _reason_to_go_on(job: JobState, tradeoff: costs.Tradeoff) -> str | None:
    """Return why the failed round does not wait for the awaited write any longer, or None."""
    transfers = job.round.transfers
    if not tradeoff.pays:
        return _too_costly(tradeoff)
    if job.now >= transfers.awaited_until and not job.stop.holds:
        return _OVERDUE
    stall_s = _stall_limit_s(job)
    if job.now >= transfers.advanced_at + stall_s:
        return _stalled(stall_s)
    return None


def _stall_limit_s(job: JobState) -> float:
    return max(job.settings.barrier_timeout, 2 * progress.interval_s(job))


def _too_costly(tradeoff: costs.Tradeoff) -> str:
    return f"it needs {tradeoff.cost_s:.1f} s more, and is worth a wait of {tradeoff.worth_s:.1f} s"


def _stalled(stall_s: float) -> str:
    return f"it has made no progress for {stall_s:g} s"


# ---- 3. the next ranks are assigned: restore from memory, wait for a carried write, or go on ------------------


def begin_wait_for_write(job: JobState, assignments: Mapping[int, SlotRecord]) -> bool:
    """Make the planned round wait for a carried write that it cannot read from memory. Return whether it waits."""
    if not job.saves.carried:
        return False
    best_first: list[WriteKey] = []
    for record in choose.better_if_written(job, assignments):
        tier = Tier.LOCAL if record.local.is_carried else Tier.DURABLE
        best_first.append((record.save, tier))

    for position, key in enumerate(best_first):
        save, _ = key
        tradeoff = costs.of_carried_write(job, key, older=best_first[position + 1 :])
        if tradeoff.pays:
            text = f"waiting until {save} is written, because not all ranks can read it from memory"
            job.log(WriteWaitEvent(text, step=save.step))
            resume_wait.start(job, min(tradeoff.longest_wait_s, LONGEST_WRITE_S), write=key)
            return True
        _go_on_without(job, save, _too_costly(tradeoff))
    return False


def holds_next_round(job: JobState) -> bool:
    """Whether the next round still waits for a carried write. Runs per event, in constant time."""
    key = job.saves.awaited_write
    if key is None or Timer.RESUME not in job.timers:
        return False
    if key in job.saves.carried:
        if not job.is_due(Timer.RESUME):
            return True
        save, _ = key
        _go_on_without(job, save, _OVERDUE)
    job.disarm(Timer.RESUME)
    job.arm(Timer.RESPAWN, job.settings.barrier_timeout)
    return False


def _go_on_without(job: JobState, unwanted: SaveId, why: str) -> None:
    for save, tier in list(job.saves.carried):
        if save == unwanted:
            carried_writes.give_up(job, (save, tier), why)
    costs.note_forgone(job)


def keep_writes_for(job: JobState, plan: ResumePlan | None) -> None:
    """Keep the carried writes that a round with `plan` builds on or may return to, and give up the others.

    The write of a quarantined checkpoint continues, because the quarantine may be lifted.
    """
    for save, tier in list(job.saves.carried):
        is_quarantined = job.saves.records[save].on[tier].quarantined
        if plan is None or (save.step > plan.resume.step and not is_quarantined):
            carried_writes.give_up(job, (save, tier))
    if plan is not None and job.saves.carried:
        carried = sorted({*plan.resume.carried, *job.saves.carried_saves})
        plan.resume = replace(plan.resume, carried=tuple(carried))


def review_carried_writes(job: JobState) -> bool:
    """Give up the carried writes that have lost a node or make no progress. Runs per event, in constant time."""
    limits_s = {Timer.CARRIED: job.settings.save_timeout}
    if job.phase in (JobPhase.PLANNING, JobPhase.STOPPING):  # no rank trains meanwhile
        limits_s[Timer.CARRIED_WAIT] = max(job.settings.barrier_timeout, 2 * progress.interval_s(job))
    else:
        job.disarm(Timer.CARRIED_WAIT)
    for timer, stall_s in limits_s.items():
        if job.has_waited(timer, stall_s):  # progress removes both timers
            carried_writes.give_up_all(job, _stalled(stall_s))
            return True
    lost = [key for key, write in job.saves.carried.items() if write.is_lost]
    for key in lost:
        carried_writes.give_up(job, key, "a node is lost")
    return bool(lost)


# ---- 4. the job ends: wait for the writes that can complete ---------------------------------------------------


def carry_last_writes(job: JobState) -> bool:
    """Let the end of the job wait for the unfinished writes of unsaved steps, once. Return whether there are any."""
    transfers = job.round.transfers
    if transfers.are_last_carried or not transfers.writes:
        return False
    transfers.are_last_carried = True
    if job.now >= transfers.advanced_at + _stall_limit_s(job):
        return False
    has_carried = False
    for save, tier in costs.of_unfinished_writes(job):
        is_unsaved = save.step > safety.usable_step(job, durable=tier is Tier.DURABLE)
        if is_unsaved and (save, tier) not in job.saves.carried:
            ledger.carry(job, save, tier, worth_s=inf)
            has_carried = True
    return has_carried
