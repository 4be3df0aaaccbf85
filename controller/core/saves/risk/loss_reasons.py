"""Finds the reason why a job resumes further back than its stated risk; see `lost_work.py`. Changes no state.

Each reason needs evidence in the job's state. A loss without any is UNEXPLAINED, which points to a bug.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from .....protocol.lost_work import LossReason, Setback
from .....protocol.reports.risk import Gap, Protection
from ...state.job_state import JobState
from ...state.risk import Source, WorkAtRisk
from ...state.round import RoundState
from ...state.saves import CheckpointRecord, TierState
from ..trust import trust

JITTER_S = 5.0
"""The time of a write varies by this much, so a late checkpoint that costs less work gets no warning."""
VOTE_BOUNDARIES = 2
"""The ranks need up to this many step boundaries to learn and report that a standby checkpoint is delayed."""


class Explanation(NamedTuple):
    """detail: a clause that follows "because"."""

    reason: LossReason
    detail: str

    def applied_to(self, setback: Setback) -> Setback:
        return replace(setback, reason=self.reason.value, detail=self.detail)


KILLED = Explanation(LossReason.ABRUPT_END, "all processes of the job were lost at once")
_CUT_SHORT = Explanation(LossReason.ABRUPT_END, "the job ended before its ranks could save")
_LATE = Explanation(LossReason.LATE_CHECKPOINT, "a checkpoint was skipped, or took longer than the earlier ones")
_TOO_COSTLY = Explanation(LossReason.TOO_COSTLY, "saving those steps would have taken longer than repeating them")
_FURTHER_NODE = Explanation(LossReason.SECOND_FAULT, "a node was lost before the job had recovered from another fault")
_DEAD_WRITER = Explanation(LossReason.SECOND_FAULT, "a writer process ended before it had saved the standby checkpoint")
_UNEXPLAINED = Explanation(LossReason.UNEXPLAINED, "of an unknown cause; please report this with perdure.jsonl")


def lost_nodes(job: JobState, round: RoundState) -> set[str]:
    """Return the round's nodes that are lost, or disconnected, because a node's ranks may die before its agent."""
    slots = round.assignments.values()
    return {record.node for record in slots if record.agent.lost or record.agent.name in job.links}


def is_brief(setback: Setback, steps: int) -> bool:
    return steps * (setback.step_s or 0.0) < JITTER_S


def of_kill(sources: Sequence[WorkAtRisk]) -> Explanation:
    if sources[0].source is Source.DURABLE:
        return _LATE
    return KILLED


def of_round(job: JobState, setback: Setback, sources: Sequence[WorkAtRisk]) -> Explanation:
    """Explain the `kept_step` of the round that has just ended. sources: what the stated risk rests on, best first."""
    round = job.round
    nodes = lost_nodes(job, round)
    if doubt := _doubt(job):
        return Explanation(LossReason.SUSPECT_STATE, doubt)
    if explanation := _unusable_checkpoint(job, setback.kept_step, _within_round(job, setback, round)):
        return explanation
    if len(nodes) == len(round.ranks_on):
        return of_kill(sources)
    if len(nodes) > 1:
        return _FURTHER_NODE
    if round.times.quiesced is None or not round.faults.reports:
        return _CUT_SHORT
    explanation = _unfinished_write(job, setback, round)
    if explanation is not None and not _has_only_lost_replicas(job, setback, sources):
        return explanation
    if sources[0].source is not Source.RESCUE:
        return _stale_checkpoint(job, setback, sources[0])
    # The lack of a rescue does not excuse the failure of the checkpoint that the job falls back to.
    if _stale_checkpoint(job, setback, sources[1]) is _UNEXPLAINED:
        return _UNEXPLAINED
    return _missing_rescue(job, nodes)


def of_fallback(job: JobState, setback: Setback, step: int) -> Explanation:
    """Explain why the job can only resume from `step`, although it had expected `setback.kept_step`."""
    ended = job.closed or job.round
    records = _within_round(job, setback, ended) if ended.index == setback.round else job.saves.records.values()
    if explanation := _unusable_checkpoint(job, step, records):
        return explanation
    if has_lost_further_node(job, setback):
        return _FURTHER_NODE
    if explanation := _unfinished_write(job, replace(setback, kept_step=step), ended):
        return explanation
    detail = f"the checkpoint of step {setback.kept_step} is neither in `save` nor complete on the job's nodes"
    return Explanation(LossReason.MISSING_CHECKPOINT, detail)


def has_lost_further_node(job: JobState, setback: Setback) -> bool:
    ended = job.closed or job.round
    expected_count = int(setback.is_node_lost and ended.index == setback.round)
    return len(lost_nodes(job, ended)) > expected_count


def _doubt(job: JobState) -> str | None:
    if job.round.rescue.is_obstacle_nan:
        return job.round.rescue.logged_obstacle
    return job.round.standbys.objection or trust.failed_health_check(job)


def _within_round(job: JobState, setback: Setback, round: RoundState) -> list[CheckpointRecord]:
    """Return the checkpoints that could have kept the round's work. It had already done without the others."""
    reached = (each for each in job.saves.records.values() if each.step <= setback.finished_step)
    own = (job.attempt_id, round.index)
    resumed_step = round.resumed_step or 0
    return [each for each in reached if (each.save.attempt_id, each.save.round) == own or each.step <= resumed_step]


def _unusable_checkpoint(job: JobState, kept_step: int, records: Iterable[CheckpointRecord]) -> Explanation | None:
    later = [each for each in records if each.step > kept_step and each.function == job.completed]
    for record in later:
        if any(on_tier.bad or on_tier.bad_shards for on_tier in record.on.values()):
            return Explanation(LossReason.DAMAGED_CHECKPOINT, f"the checkpoint of step {record.step} is damaged")
    for record in later:
        if any(on_tier.quarantined for on_tier in record.on.values()):
            return Explanation(LossReason.SUSPECT_STATE, f"the checkpoint of step {record.step} is quarantined")
    ended = job.closed or job.round
    if trust.may_be_corrupted(job) or ended.validation.fallback_age is not None:
        return Explanation(LossReason.SUSPECT_STATE, "the later steps may have wrong results")
    return None


def _unfinished_write(job: JobState, setback: Setback, round: RoundState) -> Explanation | None:
    if job.speeds.forgone.round >= max(setback.round, 0):
        return _TOO_COSTLY
    if job.speeds.failing:
        # A tier counts as failing until its next checkpoint, so it may work again.
        has_standby = any(save.step > setback.kept_step for save in round.standbys.ranks)
        tiers = [on_tier for record in _later_standbys(job, setback, round) for on_tier in record.on.values()]
        refused = job.speeds.failing.values()
        was_refused = any(save.round >= setback.round and save.step > setback.kept_step for save in refused)
        # A deletion erases the failures, and later the whole record.
        if has_standby and all(on_tier.failed or not on_tier.is_present for on_tier in tiers) and not was_refused:
            return _DEAD_WRITER
        tier = min(tier.value for tier in job.speeds.failing)
        return Explanation(LossReason.FAILING_STORAGE, f"the {tier} tier is failing")
    return None


def _has_only_lost_replicas(job: JobState, setback: Setback, sources: Sequence[WorkAtRisk]) -> bool:
    """Whether several faults have prevented a rescue, and the job has kept all that it had stated without one."""
    if sources[0].source is not Source.RESCUE or job.speeds.forgone.round >= setback.round:
        return False
    stated_steps = sources[1].steps
    if stated_steps is not None and setback.finished_step - setback.kept_step > stated_steps:
        return False
    return _missing_rescue(job, lost_nodes(job, job.round)).reason is LossReason.SECOND_FAULT


def _missing_rescue(job: JobState, nodes: set[str]) -> Explanation:
    round = job.round
    if round.rescue.logged_obstacle is not None:
        return Explanation(LossReason.NO_RESCUE, f"there was no rescue: {round.rescue.logged_obstacle}")
    failed = {report.rank for report in round.faults.reports.values() if not report.fault.peer_error}
    failed.update(round.faults.killed)
    elsewhere = [rank for rank in failed if round.assignments[rank].node not in nodes]
    if len(elsewhere) + len(nodes) > 1:
        return Explanation(LossReason.SECOND_FAULT, "several ranks have failed, so no replica could save their state")
    return _UNEXPLAINED


def _stale_checkpoint(job: JobState, setback: Setback, work: WorkAtRisk) -> Explanation:
    if work.steps is None:
        return _LATE
    protection = job.risk.latest.protection
    assert protection is not None, "a risk was stated"
    if work.source is not Source.STANDBY and _may_be_writing(job, setback, work.steps, protection):
        return _LATE
    if setback.finished_step - setback.kept_step <= work.steps + VOTE_BOUNDARIES * protection.stride:
        return _LATE
    # While a write occupies one staging buffer, each standby checkpoint overwrites the previous one.
    staged_at_fault = (*job.saves.carried, *job.round.transfers.written)
    if any(save not in job.round.standbys.ranks for save, _ in staged_at_fault):
        return _LATE
    # An ordinary checkpoint takes the place of a standby checkpoint as soon as it is staged.
    for tally in job.saves.tallies.values():
        if (tally.missing_last_step or 0) > setback.kept_step:
            return _LATE
    standbys = _later_standbys(job, setback, job.round)
    if any(on_tier.failed for record in standbys for on_tier in record.on.values()):
        return _DEAD_WRITER
    # A dead rank's writer may fail long before the report of that death, and a deletion erases the failures.
    if standbys and any(on_tier.state is TierState.DELETED for on_tier in standbys[-1].on.values()):
        return _DEAD_WRITER
    # A rescue of its step takes over the writes of a standby checkpoint, and their failures.
    rescue = job.round.rescue
    is_taken_over = any(order.step == record.step for order in rescue.attempts for record in standbys)
    if is_taken_over and rescue.logged_obstacle is not None:
        return Explanation(LossReason.NO_RESCUE, f"there was no rescue: {rescue.logged_obstacle}")
    return _UNEXPLAINED


def _later_standbys(job: JobState, setback: Setback, round: RoundState) -> list[CheckpointRecord]:
    """Return the round's standby checkpoints that would have kept more steps, the newest last."""
    later = sorted(save for save in round.standbys.ranks if save.step > setback.kept_step)
    return [job.saves.records[save] for save in later if save in job.saves.records]


def _may_be_writing(job: JobState, setback: Setback, stated_steps: int, protection: Protection) -> bool:
    """Whether a periodic checkpoint after `kept_step` was under way, or could have been without a report."""
    if protection.is_hand_written or job.risk.latest.first_gap is Gap.OWN_CHECKPOINTS:
        return True  # perdure does not schedule these
    excess = setback.finished_step - setback.kept_step - stated_steps
    transfers = job.round.transfers
    if excess <= stated_steps or transfers.writes:
        return True
    if setback.is_node_lost and (transfers.replication is not None or job.speeds.lacks_copies):
        return True
    # A node takes its last reports with it, and an automatic interval grows before its report.
    is_automatic = "auto" in (job.settings.save_interval, job.settings.non_persistent_save_interval)
    return (setback.is_node_lost or is_automatic) and is_brief(setback, excess)
