"""Detects checkpoints that can never complete, because some ranks went past the step without calling `save`.

The typical cause is `if rank == 0: save(...)`, for which no rank reports an error. The evidence is the shard reports,
and the heartbeats, which carry each rank's last ping and recent calls of `save`. A slow rank, a slow disk or pipeline
skew must not be mistaken for this. A rank has therefore *passed* a checkpoint only if one heartbeat shows that it has
not called `save` for that step, and that

* it has called `save` for a later step, or
* it has pinged beyond the step at which another rank called `save` for a *later* checkpoint. It is then at least one
  whole checkpoint interval ahead, measured in its own pings.

A checkpoint is abandoned only when this holds for every rank that has not reported, so that the message names them all.
It is also abandoned if no rank's write has advanced for `save_timeout` since its first shard was reported, and when the
function has completed and all processes have exited.
"""

from .....protocol.log_events.checkpoints import SavePassedEvent
from .....protocol.messages.controller_agent import SAVES_REMEMBERED, RankBeat
from ...state import wording
from ...state.events import ProgressReported
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION, Timer
from ...state.round import RoundState
from ...state.saves import CheckpointRecord
from .. import ledger
from . import outcomes

BUFFERS = 2
"""The number of checkpoints that a rank can have in progress. It reports any further one as skipped."""

_RULE = "every rank must save the same steps"


def beaten(job: JobState, event: ProgressReported) -> None:
    round = job.round
    agent = job.roster.agents.get(event.agent)
    if agent is None:
        return
    assignments = {record.state.index: record.rank for record in agent.slots.values()}
    updated: list[int] = []
    saves: tuple[tuple[int, int], ...] = ()
    for beat in event.ranks:
        # A heartbeat omits a rank's saves if they equal those of the rank before it.
        if beat.saves is not None:
            saves = beat.saves
        rank = assignments.get(beat.index)
        if rank is not None and beat.round == round.index:
            round.checkpoints.beats[rank] = RankBeat(beat.index, beat.round, beat.step, saves)
            round.checkpoints.furthest_beat = max(round.checkpoints.furthest_beat, beat.step)
            updated.append(rank)
            for step, pinged in saves:
                round.checkpoints.pinged[step] = max(pinged, round.checkpoints.pinged.get(step, -1))
    _forget_old_pings(job)
    for record in _pending(job):
        is_passed = any(not record.has_reported(rank) and _has_passed(round, rank, record) for rank in updated)
        # The first test covers only this agent's ranks, and spares most heartbeats the test of all ranks.
        if is_passed and not _may_get_a_shard(round, record):
            _give_up(job, record, "went past this step without saving")


def _forget_old_pings(job: JobState) -> None:
    """Keep the ping steps of the pending and later checkpoints, and of those that heartbeats still list."""
    pinged = job.round.checkpoints.pinged
    if len(pinged) > 2 * SAVES_REMEMBERED:
        first_kept = min((sorted(pinged)[-SAVES_REMEMBERED], *pending_steps(job)))
        job.round.checkpoints.pinged = {step: at for step, at in pinged.items() if step >= first_kept}


def _may_get_a_shard(round: RoundState, record: CheckpointRecord) -> bool:
    """Whether a rank has neither reported on the checkpoint nor passed its step. A cache avoids repeated scans."""
    ranks = record.pending_ranks
    while ranks and (record.has_reported(ranks[-1]) or _has_passed(round, ranks[-1], record)):
        ranks.pop()
    if not ranks:
        ranks += [rank for rank in _unreported_ranks(record) if not _has_passed(round, rank, record)]
    return bool(ranks)


def expire(job: JobState) -> bool:
    """Abandon the checkpoints that have some shards, and have not advanced for `save_timeout`."""
    limit = job.settings.save_timeout
    waiting = _pending(job) if job.phase in IN_THE_FUNCTION else []
    if not waiting:
        job.disarm(Timer.SAVES)
    elif Timer.SAVES not in job.timers or job.is_due(Timer.SAVES):
        for record in [record for record in waiting if job.now >= _since(record) + limit]:
            _give_up(job, record, f"did not save within {limit:g} s (save_timeout)")
        left = [_since(record) for record in _pending(job)]
        if left:
            job.arm(Timer.SAVES, min(left) + limit - job.now)
    return False


def conclude(job: JobState) -> None:
    """Abandon all pending checkpoints, because the function has completed and every process has exited."""
    for record in _pending(job):
        _give_up(job, record, "exited without saving")


def log_final_summary(job: JobState) -> None:
    """Warn about ranks that never save, if the job ends before heartbeats have revealed them.

    With more than BUFFERS checkpoints pending, a rank that does call `save` would have reported at least a skip.
    """
    waiting = _pending(job)
    if job.saves.passed or len(waiting) <= BUFFERS:
        return
    first = waiting[0]
    failed = {report.rank for report in job.round.faults.reports.values()}  # perhaps while saving
    silent = [
        rank for rank in _unreported_ranks(first) if rank not in failed and not job.round.assignments[rank].agent.lost
    ]
    if not silent:
        return
    text = f"{first.save}: {wording.ranks(silent)} did not save this step or later ones; {_RULE}"
    job.log(SavePassedEvent(text, level="warning", step=first.step, ranks=silent))


def wants_beats(job: JobState) -> bool:
    """Whether the ranks' heartbeats are needed, because only some ranks have reported on a checkpoint."""
    return bool(job.round.checkpoints.awaited) and bool(_pending(job))


def pending_steps(job: JobState) -> set[int]:
    """Return the steps of the checkpoints on which only some ranks have reported."""
    return {record.step for record in _pending(job)}


def _pending(job: JobState) -> list[CheckpointRecord]:
    """Return the pending checkpoints, and forget those that are no longer pending."""
    awaited = job.round.checkpoints.awaited
    for save in [save for save, record in awaited.items() if not _is_pending(record)]:
        del awaited[save]
    return list(awaited.values())


def _is_pending(record: CheckpointRecord) -> bool:
    """Whether some ranks have reported on the checkpoint and others have not."""
    tiers = (record.durable, record.local)
    if any(tier.complete for tier in tiers) or not any(tier.is_present for tier in tiers):
        return False
    return all(len(tier.digests) + len(tier.failed) < record.world_size for tier in tiers)


def _unreported_ranks(record: CheckpointRecord) -> list[int]:
    return [rank for rank in range(record.world_size) if not record.has_reported(rank)]


def _has_passed(round: RoundState, rank: int, record: CheckpointRecord) -> bool:
    beat = round.checkpoints.beats.get(rank)
    step = record.step
    if beat is None:
        return False
    called = [saved for saved, _ in beat.saves or ()]
    if step in called or (len(called) == SAVES_REMEMBERED and step < min(called)):
        return False  # the rank saved it, or the heartbeat's history is too short to know
    if any(saved > step for saved in called):
        return True
    # A trainer may count its pings and its checkpoints differently, so compare pings only with pings.
    here = round.checkpoints.pinged.get(step, -1)
    beyond = [pinged for saved, pinged in round.checkpoints.pinged.items() if saved > step and pinged > here]
    return bool(beyond) and beat.step > min(beyond)


def _give_up(job: JobState, record: CheckpointRecord, why: str) -> None:
    ranks = _unreported_ranks(record)
    job.saves.passed += 1
    text = f"{record.save}: {wording.ranks(ranks)} {why}; {_RULE}; deleting the checkpoint"
    # Warn only once: the reason stays the same, and the final summary gives the count.
    level = "warning" if job.saves.passed == 1 else "debug"
    job.log(SavePassedEvent(text, level=level, step=record.step, ranks=ranks))
    # A checkpoint that was never meant for the storing tier cannot fail to be stored.
    if record.alone in (None, outcomes.storing_tier(job)):
        outcomes.note_failed(job, record.save, f"{wording.ranks(ranks)} {why}; {_RULE}")
    ledger.give_up(job, record, ranks)


def _since(record: CheckpointRecord) -> float:
    """Return when the pending checkpoint `record` last advanced."""
    assert record.reported_at is not None, "a checkpoint is awaited only from its first report on"
    return record.reported_at
