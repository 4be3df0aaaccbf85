"""Copies a local checkpoint to `save` whenever that lacks a step that is due. This rule runs in every phase.

The invariant: **if `save` lacks a trusted step that is due, and the nodes have all shards of that step or a newer one,
then a write or a copy is under way.** The rule sees only the records, so the order of the events does not matter.

Rules:
1. `saves/tracking/outcomes.py` says which step is due. When the job ends, every step is due, because its next attempt
   may run on other nodes. That is the *final copy*.
2. The checkpoint daemons make the copy, so it needs no rank. They retry transient errors, and another holder takes
   over a shard that a node cannot copy. `save_timeout` limits the time without progress.
3. While the job trains, the ranks' own writes come first, because both need the same space and bandwidth. A copy that
   `save` has refused is repeated after a pause. After a failed commit, the copy keeps the shards that are there, adds
   any others, and commits again. If the nodes lack that checkpoint, it only commits. A framework that writes `save`
   itself also repeats its own saves.
4. An ending job first lets its writer processes finish, also those of dead ranks. The agents then stop their ranks, and
   stay until no newer step is left to copy, `save` has refused a copy, or the deadline of a stop has passed. A second
   signal ends that wait.
5. An agent that has just joined, or has yet to reconnect, may list shards of a better checkpoint on either tier. An
   ending job waits for that list as long as a round would, within the deadline of a stop. If it has an older step to
   copy, it begins that copy after INVENTORY_S or half of a stop's time, and waits for the list again afterwards.
"""

from ....protocol.checkpoints import Tier
from ....protocol.exit_codes import ExitCode
from ....protocol.host.text import counted
from ....protocol.log_events.checkpoints import CatchUpEvent, FinalCopyEvent
from ....protocol.progress import is_log_due
from ..agents import links
from ..policies.stops import stop_deadline
from ..saves import last_step, ledger, orders, retention
from ..saves.after_fault import write_policy
from ..saves.resume import resume_wait
from ..saves.tiers import copy_choice, durable_copy
from ..saves.tracking import outcomes
from ..state import wording
from ..state.durable_copy import CopyPhase
from ..state.job_state import STOP_GRACE_S, JobState
from ..state.phase import JobPhase, Timer
from ..state.saves import CheckpointKind, CheckpointRecord, TierState

NO_COPY_CODES = (
    ExitCode.CONTROLLER_LOST,
    ExitCode.CHECKPOINTS_SPENT,
    ExitCode.DIRECTORY_IN_USE,
    ExitCode.STATE_MISMATCH,
)
"""With these codes, the job doubts its own records, its checkpoints, or its right to change `save`."""

FIRST_PAUSE_S = 10.0
LONGEST_PAUSE_S = 160.0
"""The pause after a failed copy doubles between these bounds."""

INVENTORY_S = 10.0
"""How long the copy of an older step waits for an agent to list its shards."""


def is_needed(job: JobState) -> bool:
    """Whether the rule may have anything to do."""
    if job.phase is JobPhase.STOPPING:
        return job.copy.phase is not CopyPhase.OVER
    return job.settings.save is not None and job.phase is not JobPhase.ENDED


def advance(job: JobState) -> bool:
    """Begin, supervise or end a copy. Return whether the job has changed."""
    copy = job.copy
    is_ending = job.phase is JobPhase.STOPPING
    if is_ending and job.code in NO_COPY_CODES:
        copy.refusal = f"the job ends with code {job.code}"
    # A stop has already waited for these writes, as far as its deadline allows.
    elif is_ending and job.stop.request is None and write_policy.carry_last_writes(job):
        return True
    if copy.is_active and copy.phase is not CopyPhase.LISTING:
        return _supervise(job)
    if is_ending:
        return not job.saves.carried and _begin_final_copy(job)
    if job.is_pending(Timer.COPY) or not _has_news(job):
        return False
    record = _due_checkpoint(job)
    if record is None:
        return False
    if not copy.pause_s and not record.local_is_good(job.daemons.remaining):  # the same commit has only just failed
        _pause(job)
        return False
    return _begin(job, record)


def _has_news(job: JobState) -> bool:
    """Whether the choice may have changed since the last call. A choice scans all shards, and this takes constant time.

    The time stands for the rare changes, such as the end of a quarantine.
    """
    saves = job.saves
    round = job.round
    work = saves.commits, saves.durable_prunes, saves.carried, round.transfers.writes, round.checkpoints.repeating
    pending = tuple(map(len, work))
    last = saves.last_local
    newest = None if last is None else (last.save, last.durable.cannot_complete(last.world_size))
    inputs = int(job.now), job.phase, job.roster.version, newest, outcomes.current(job).newest_due, pending
    is_new = inputs != job.copy.reviewed
    job.copy.reviewed = inputs
    return is_new


# ---- whether to copy ------------------------------------------------------------------------------------------


def _due_checkpoint(job: JobState) -> CheckpointRecord | None:
    """Return the checkpoint that a job which is not ending has to copy now, or None."""
    # While a round aborts, its ranks may save a step, and the evidence against its state is incomplete.
    if not job.round.assignments or job.phase is JobPhase.ABORTING or job.is_save_frameworks or job.saves.moves.home:
        return None
    due_step = outcomes.due_step(job)
    if due_step <= max(copy_choice.written_step(job, job.round_function), 0) or _are_ranks_writing(job, due_step):
        return None
    record = copy_choice.choose(job)
    # If the nodes lack the due step too, an older one still shortens the gap, and may have been due itself.
    if record is None or record.function < job.round_function:
        return None
    return record


def _are_ranks_writing(job: JobState, step: int) -> bool:
    """Whether writer processes are writing to `save`, or have yet to report on a checkpoint from `step` on."""
    round = job.round
    if round.checkpoints.repeating or any(tier is Tier.DURABLE for _, tier in job.saves.carried):
        return True
    if job.closed is round:  # of its unfinished writes, only the carried ones go on
        return False
    for (_, tier), write in round.transfers.writes.items():
        if tier is Tier.DURABLE and any(not round.assignments[rank].agent.lost for rank in write.shards):
            return True
    for record in job.saves.records.values():
        is_for_save = record.alone is not Tier.LOCAL and record.kind is not CheckpointKind.STANDBY
        is_open = record.durable.state is TierState.WRITING and not job.copy.is_copying(record.save)
        is_awaited = is_for_save and is_open and record.step >= step and job.is_of_round(record.save)
        if is_awaited and not record.durable.cannot_complete(record.world_size) and not _has_lost_writer(job, record):
            return True
    return False


def _has_lost_writer(job: JobState, record: CheckpointRecord) -> bool:
    """Whether a shard went with its agent. After the training's last step, that ends no round."""
    return any(slot.agent.lost and rank not in record.durable.digests for rank, slot in job.round.assignments.items())


def _begin_final_copy(job: JobState) -> bool:
    """Copy the newest checkpoint that `save` lacks, or else dismiss the agents."""
    copy = job.copy
    record = copy_choice.choose(job)
    if _may_learn_of_better(job, record):
        if copy.listing_began is None:
            copy.listing_began = job.now
        until = _listing_deadline(job, copy.listing_began, record)
        if job.now < until:
            return _await_lists(job, until)
    if record is not None and copy.refusal is None:
        return _begin(job, record)
    if record is not None and job.code not in NO_COPY_CODES:  # for the job's last line
        copy.record = record
        copy.failure = copy.refusal
    copy.phase = CopyPhase.OVER
    job.disarm(Timer.COPY)
    if Timer.STOP not in job.timers:
        job.arm(Timer.STOP, job.settings.termination_grace_time + STOP_GRACE_S)
    # The agents exit with the code of their next directive.
    if job.code == ExitCode.COMPLETED and not orders.is_committing(job):
        code, reason = last_step.checked_end(job, job.reason)
        if code:
            job.override_end(code, reason)
    job.touch_all()
    return True


def _may_learn_of_better(job: JobState, best: CheckpointRecord | None) -> bool:
    """Whether a missing agent or inventory may give the ending job a newer step to copy, or change its exit code."""
    if job.copy.refusal is not None:
        return False
    if last_step.may_be_unreported(job) and best is None:
        return True
    if not job.awaits_inventory:
        return False
    newest = next(iter(copy_choice.candidates(job)), None)
    return newest is not best


def _listing_deadline(job: JobState, began: float, best: CheckpointRecord | None) -> float:
    """Return when the wait for the agents' lists ends. best: the checkpoint whose copy that wait delays."""
    if best is None:
        until = began + resume_wait.INVENTORY_TIMEOUT_S
        return until if job.stop.request is None else min(until, job.stop.until)
    until = began + INVENTORY_S
    return until if job.stop.request is None else min(until, (began + stop_deadline.of_final_copy(job, None)) / 2)


def _await_lists(job: JobState, until: float) -> bool:
    _wait_until(job, until)
    if job.copy.phase is CopyPhase.LISTING:
        return False
    job.copy.phase = CopyPhase.LISTING
    job.touch_all()
    return True


def _wait_until(job: JobState, until: float) -> None:
    job.timers[Timer.COPY] = until
    if job.phase is JobPhase.STOPPING and not job.saves.carried:  # the agents' time to exit begins after the copy
        job.disarm(Timer.STOP)


# ---- the copy -------------------------------------------------------------------------------------------------


def _begin(job: JobState, record: CheckpointRecord) -> bool:
    copy = job.copy
    copy.phase = CopyPhase.PREPARING
    copy.record = record
    copy.is_final = job.phase is JobPhase.STOPPING
    copy.has_outlasted_controller = False
    copy.failure = None
    copy.failed_on = set()
    _restart_clock(job)
    text = f"copying step {record.step} from the local tier to {job.settings.save}"
    if not record.local_is_good(job.daemons.remaining):
        text = f"repeating the commit of step {record.step} in {job.settings.save}"
    why = " before the job ends" if copy.is_final else ", which lacks a checkpoint that is due"
    _log(job, record, text + why)
    job.touch_all()
    return True


def _supervise(job: JobState) -> bool:
    copy = job.copy
    record = copy.record
    assert record is not None, "an active copy has a checkpoint"
    has_news = _has_news(job)
    if copy.phase is CopyPhase.COMMITTING:
        if record.durable.state not in (TierState.QUEUED, TierState.COMMITTING):
            return _end(job, record)
        if has_news and not job.daemons.remaining:
            copy.fail("no agent is left to commit it")
    elif record.durable.state is TierState.COMMITTED or (has_news and _is_obsolete(job, record)):
        return _end(job, record)
    elif has_news:
        _reassign_lost(job, record)
    if job.phase is JobPhase.STOPPING and not copy.is_final:
        copy.is_final = True
        _restart_clock(job)
    if copy.refusal is not None:
        copy.fail(copy.refusal)
    until, limit = _deadline(job)
    if job.now >= until:
        copy.fail(f"{_awaited(job)} did not finish {limit}")
    if copy.failure is not None:
        return _end(job, record)
    if copy.phase is CopyPhase.PREPARING and not record.local_is_good(job.daemons.remaining):
        if not record.lacks_only_commit:
            return _end(job, record)
        copy.phase = CopyPhase.COMMITTING
        ledger.commit_again(job, record)
        return True
    if copy.phase is CopyPhase.PREPARING and not retention.is_being_deleted(job, record.save, Tier.DURABLE):
        _order_all(job, record)
        return True
    _log_progress(job, record)
    _wait_until(job, until)
    return False


def _is_obsolete(job: JobState, record: CheckpointRecord) -> bool:
    """Whether the checkpoint is no longer wanted in `save`, or a newer one takes its place."""
    copy = job.copy
    if record not in copy_choice.candidates(job) or (copy.is_copying(record.save) and record.durable.dropped):
        return True
    if copy.is_final:  # its deadline may leave no time to begin again
        return False
    if job.phase is JobPhase.STOPPING:
        return copy_choice.choose(job) not in (None, record)
    return _are_ranks_writing(job, record.step + 1)


def _order_all(job: JobState, record: CheckpointRecord) -> None:
    copy = job.copy
    was_begun = record.durable.in_use or record.durable.dropped
    may_be_written = was_begun or (job.is_of_round(record.save) and record.alone is not Tier.LOCAL)
    copy.follows_writers = copy.is_final and may_be_written  # an earlier copy begins only after the writers' reports
    copy.phase = CopyPhase.COPYING
    if record.durable.state is not TierState.COMMIT_FAILED:
        retention.reopen(job, record.save, Tier.DURABLE)
    job.round.checkpoints.awaited.pop(record.save, None)
    if copy.is_final:
        job.saves.tallies[Tier.DURABLE].note(record.function, record.step, tried=record.ours)
    for rank in range(record.world_size):
        durable_copy.assign(job, record, rank, f"no remaining node has the shard of rank {rank}")


def _reassign_lost(job: JobState, record: CheckpointRecord) -> None:
    """Pass the shards of lost agents to other holders."""
    copy = job.copy
    for name in [name for name in copy.orders if job.roster.agents[name].lost]:
        for rank in copy.orders.pop(name):
            durable_copy.assign(job, record, rank, f"agent {name} was lost with the shard of rank {rank}")


def _end(job: JobState, record: CheckpointRecord) -> bool:
    """Withdraw the orders. A complete checkpoint remains, because this attempt or the next may yet commit it."""
    copy = job.copy
    if copy.phase is CopyPhase.COPYING and not record.durable.complete:
        retention.drop(job, record, Tier.DURABLE)
    if copy.phase is CopyPhase.COMMITTING and record.durable.state is TierState.COMMIT_FAILED:
        copy.fail("its commit has failed")
    has_shards = record.local_is_good(job.daemons.remaining)
    # Lost shards say nothing about `save`, and a failure during a failover may be long past.
    has_reached_save = has_shards or copy.phase is CopyPhase.COMMITTING
    is_refused = copy.failure is not None and has_reached_save and not copy.has_outlasted_controller
    copy.has_failed_without_shards = is_refused and not has_shards
    copy.phase = CopyPhase.IDLE
    copy.orders = {}
    copy.reviewed = ()
    job.disarm(Timer.COPY)
    job.touch_all()
    if copy.failure is None:
        copy.pause_s = 0.0
        return True
    if not copy.is_final:
        _log(job, record, f"could not copy step {record.step} to save: {copy.failure}; trying again", level="warning")
    if is_refused and copy.is_final and has_shards:
        copy.refusal = copy.failure
    elif is_refused and not copy.is_final and not job.awaits_reconnection:  # an absent agent may cause a timeout
        _pause(job)
    return True


def _pause(job: JobState) -> None:
    copy = job.copy
    copy.pause_s = min(max(2 * copy.pause_s, FIRST_PAUSE_S), LONGEST_PAUSE_S)
    job.arm(Timer.COPY, copy.pause_s)


def _deadline(job: JobState) -> tuple[float, str]:
    """Return when the copy fails unless it advances, and the name of that limit."""
    copy = job.copy
    settings = job.settings
    since = copy.began
    if copy.advanced_at is not None and not settings.save_is_total:
        since = copy.advanced_at
    limits = [(since + settings.save_timeout, f"in time (save_timeout={settings.save_timeout:g})")]
    if copy.is_final and job.stop.request is not None:
        until = stop_deadline.of_final_copy(job, copy.advanced_at)
        # The copy may have finished meanwhile, and the agents cannot be dismissed before they have reconnected.
        if copy.has_outlasted_controller and job.awaits_reconnection:
            until = max(until, copy.began + links.RETURN_S)
        limits.append((until, f"before the deadline of the stop (preempt_time={settings.preempt_time:g})"))
    return min(limits)


def _awaited(job: JobState) -> str:
    """Name what the active copy waits for."""
    copy = job.copy
    if copy.phase is CopyPhase.PREPARING:
        return "the deletion of its failed write"
    if copy.phase is CopyPhase.COMMITTING:
        return "the commit"
    return f"the copies on {wording.listing(sorted({job.roster.agents[name].node for name in copy.orders}))}"


def _log_progress(job: JobState, record: CheckpointRecord) -> None:
    copy = job.copy
    elapsed_s = job.now - copy.began
    if not is_log_due(elapsed_s, copy.logged_s):
        return
    copy.logged_s = elapsed_s
    shards = f"{len(record.durable.digests)} of {counted(record.world_size, 'shard')}"
    _log(job, record, f"step {record.step}: {shards} copied after {elapsed_s:.0f} s; waiting for {_awaited(job)}")


def _log(job: JobState, record: CheckpointRecord, text: str, *, level: str = "info") -> None:
    """Log a line about the copy. Of repeated failures, only the first reaches the console."""
    if job.copy.is_final:
        job.log(FinalCopyEvent(text, step=record.step))
    else:
        job.log(CatchUpEvent(text, level="debug" if job.copy.pause_s else level, step=record.step))


def _restart_clock(job: JobState) -> None:
    copy = job.copy
    copy.began = job.now
    copy.advanced_at = None
    copy.logged_s = 0.0


def on_failover(job: JobState) -> None:
    """Restart the copy's deadlines, which are on the previous controller's clock."""
    _restart_clock(job)
    job.copy.listing_began = None
    job.copy.has_outlasted_controller = True
