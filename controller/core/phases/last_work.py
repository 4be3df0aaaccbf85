"""Brings the newest trusted state to `save` before a job ends, because its next attempt may run on other nodes.

Rules:
1. The writer processes first finish the checkpoints that can still complete, also those of dead ranks.
2. If the local tier then has a newer checkpoint than `save` (`saves/tiers/final_choice.py`), the checkpoint daemons
   copy it. That *final copy* needs no rank. The agents stop their ranks meanwhile, and stay until it is committed.
3. The daemons retry transient errors, within `save_timeout` and the deadline of a stop. A second signal ends the copy.
4. A failed copy does not change the exit code. The job's last line names the step and the nodes that have it.
5. A private local directory (`saves/tiers/implied_tier.py`) occupies the nodes' memory, so the agents remove it if
   `save` has its newest state. Otherwise the last line names it.
"""

from ....protocol.checkpoints import Tier
from ....protocol.exit_codes import ExitCode
from ....protocol.host.private_tier import is_in_private_directory
from ....protocol.host.text import counted
from ....protocol.log_events.checkpoints import FinalCopyEvent
from ....protocol.progress import is_log_due
from ....protocol.remarks import Topic
from ..policies.stops import stop_deadline
from ..saves import retention
from ..saves.after_fault import write_policy
from ..saves.tiers import final_choice, final_copy
from ..saves.tracking import outcomes
from ..state import wording
from ..state.final_copy import CopyPhase
from ..state.job_state import STOP_GRACE_S, JobState
from ..state.phase import Timer
from ..state.saves import CheckpointRecord, TierState


def advance(job: JobState) -> bool:
    """Begin, supervise or end the final copy. Return whether the job has changed."""
    copy = job.final_copy
    if copy.phase is CopyPhase.UNDECIDED:
        return _decide(job)
    record = copy.record
    if record is None or not copy.is_active:
        return False
    if job.code in final_choice.NO_COPY_CODES:
        copy.fail(f"the job ends with code {job.code}")
    if copy.phase is CopyPhase.COPYING:
        final_copy.reassign_lost(job, record)
    until, limit = _deadline(job)
    if job.now >= until:
        copy.fail(f"{awaited(job)} did not finish {limit}")

    is_committing = record.durable.state in (TierState.QUEUED, TierState.COMMITTING)
    if copy.phase is CopyPhase.COMMITTING and is_committing and not job.roster.agents_not_lost():
        copy.fail("no agent is left to commit it")
    if copy.failure is not None or (copy.phase is CopyPhase.COMMITTING and not is_committing):
        _end(job, record)
        return True
    if copy.phase is CopyPhase.CLEARING and not retention.is_being_deleted(job, record.save, Tier.DURABLE):
        final_copy.order_all(job, record)
        return True
    _log_progress(job, record)
    job.timers[Timer.STOP] = until
    return False


def _decide(job: JobState) -> bool:
    copy = job.final_copy
    may_copy = job.code not in final_choice.NO_COPY_CODES
    # A stop has already waited for these writes, as far as its deadline allows.
    if may_copy and job.stop.request is None and write_policy.carry_last_writes(job):
        return True
    if job.saves.carried:
        return False
    copy.phase = CopyPhase.OVER
    if may_copy:
        copy.record = final_choice.choose(job)
    if copy.record is None or copy.failure is not None:
        return False
    copy.phase = CopyPhase.CLEARING
    copy.began = job.now
    step = copy.record.step
    text = f"copying step {step} from the local tier to {job.settings.save} before the job ends"
    job.log(FinalCopyEvent(text, step=step))
    job.touch_all()
    return True


def _deadline(job: JobState) -> tuple[float, str]:
    """Return when the copy fails unless it advances, and the name of that limit."""
    copy = job.final_copy
    settings = job.settings
    since = copy.began
    if copy.advanced_at is not None and not settings.save_is_total:
        since = copy.advanced_at
    limits = [(since + settings.save_timeout, f"in time (save_timeout={settings.save_timeout:g})")]
    if job.stop.request is not None:
        until = stop_deadline.of_final_copy(job, copy.advanced_at)
        limits.append((until, f"before the deadline of the stop (preempt_time={settings.preempt_time:g})"))
    return min(limits)


def awaited(job: JobState) -> str:
    """Name what the active copy waits for."""
    copy = job.final_copy
    if copy.phase is CopyPhase.CLEARING:
        return "the deletion of its failed write"
    if copy.phase is CopyPhase.COMMITTING:
        return "the commit"
    return f"the copies on {wording.listing(sorted({job.roster.agents[name].node for name in copy.orders}))}"


def _log_progress(job: JobState, record: CheckpointRecord) -> None:
    copy = job.final_copy
    elapsed_s = job.now - copy.began
    if not is_log_due(elapsed_s, copy.logged_s):
        return
    copy.logged_s = elapsed_s
    shards = f"{len(record.durable.digests)} of {counted(record.world_size, 'shard')}"
    text = f"step {record.step}: {shards} copied after {elapsed_s:.0f} s; waiting for {awaited(job)}"
    job.log(FinalCopyEvent(text, step=record.step))


def _end(job: JobState, record: CheckpointRecord) -> None:
    """Let the agents exit. An ordered commit remains, because it may succeed while they do."""
    copy = job.final_copy
    if copy.phase is CopyPhase.COPYING:
        retention.drop(job, record, Tier.DURABLE)
    copy.phase = CopyPhase.OVER
    copy.orders = {}
    if _is_stored(job, record) and record.function == job.function_of(job.save_id(0)):
        # A stop requires this step of the current round, although an earlier round may have saved it.
        outcomes.note_stored(job, job.save_id(record.step))
    # The agents exit with the code of their next directive.
    if job.code == ExitCode.COMPLETED:
        code, reason = outcomes.checked_end(job, job.reason)
        if code:
            job.override_end(code, reason)
    job.arm(Timer.STOP, job.settings.termination_grace_time + STOP_GRACE_S)
    job.touch_all()


def _is_stored(job: JobState, record: CheckpointRecord) -> bool:
    """Whether `save` has the checkpoint, or one that a writer process has completed since."""
    later = (other for other in job.saves.records.values() if other.age >= record.age)
    return any(other.durable_is_good and other.step >= record.step for other in later)


def decide_removal(job: JobState) -> bool:
    """Decide once, before any agent exits, whether the private local directory is removed."""
    copy = job.final_copy
    if copy.is_all_stored is not None or not job.has_dismissed_agents or not _has_private_directory(job):
        return False
    knows_its_checkpoints = bool(job.round.assignments) and job.code not in final_choice.NO_COPY_CODES
    has_copied = copy.record is None or _is_stored(job, copy.record)
    # The log has advised to stop this job if `save` is not mounted. The other training then needs its checkpoints.
    keeps_orphans = bool(job.training.orphans_on) and not job.completes_training
    is_needed = keeps_orphans or bool(job.training.disowned_on) or bool(final_choice.newer_than_save(job))
    copy.is_all_stored = knows_its_checkpoints and has_copied and not is_needed
    job.touch_all()
    return False


def _has_private_directory(job: JobState) -> bool:
    return job.settings.save is not None and is_in_private_directory(job.settings.non_persistent_local_ckpt_dir)


def update_remark(job: JobState) -> None:
    """Let the job's last line say where the newest checkpoint is if `save` lacks it, and which directory stays."""
    copy = job.final_copy
    record = copy.record
    parts: list[str] = []
    if record is not None and not _is_stored(job, record):
        nodes = wording.listing(sorted(record.local.held))
        why = copy.failure or "its commit has failed"
        parts.append(f"step {record.step} is only on the local tier of {nodes}, and was not copied to save: {why}")
    if _has_private_directory(job) and (keepers := _nodes_with_leftovers(job)):
        where = f"{job.settings.non_persistent_local_ckpt_dir} stays on {wording.listing(sorted(keepers))}"
        or_end = "" if job.training.disowned_on else " or this training ends there again"
        parts.append(f"{where}, and uses memory until you delete it{or_end}")
    if parts:
        job.training.remarks[Topic.ONLY_LOCAL] = "; ".join(parts)


def _nodes_with_leftovers(job: JobState) -> set[str]:
    """Return the nodes that may keep checkpoints in the private directory. An agent cleans its whole machine."""
    agents = job.roster.agents.values()
    nodes = {agent.node for agent, reports in job.training.held.items() if reports}
    nodes.update(job.training.orphans_on, job.training.disowned_on)
    for record in job.saves.records.values():
        if not record.local.dropped:
            nodes.update(record.local.held)
    if job.saves.last_local is not None:  # a lost node has missed the orders to delete
        nodes.update(agent.node for agent in agents if agent.lost)
    if job.final_copy.is_all_stored:
        cleaned = {agent.address for agent in agents if not agent.lost}
        nodes.difference_update(agent.node for agent in agents if agent.address in cleaned)
    return nodes


def on_failover(job: JobState) -> None:
    """Restart the copy's deadlines, which are on the previous controller's clock."""
    copy = job.final_copy
    copy.began = job.now
    copy.advanced_at = None
    copy.logged_s = 0.0
    if copy.is_active and job.stop.request is not None:
        stop_deadline.begin(job, job.settings.lead_s)
