"""Saves that some ranks have passed without saving: they can never be complete, and nobody would say so.

The classic is `if rank == 0: save(...)`. What is known: the reports, of who has written what, and the beats,
of what each rank has pinged and which saves it has called. A slow rank, a slow disk and the skew of a pipeline must
not count as passing, so a rank has passed a save of the present round only if at one instant

* it had called `save` for a later step, and not for this one, or
* it had pinged a step beyond the one that was pinged when a *later* save was called elsewhere, and had not called this
  one: then it is at least one whole interval between two saves further, in units of its own pings.

A save is given up when that holds for every rank of which nothing was heard, so that all of them are named.
Besides, a rank of which there is no word when `save_timeout` has passed since the first shard was reported is too late
by that knob's own rule, and one that is gone when the function is complete has had its time.
"""

from ....protocol.messages.controller_agent import SAVES_REMEMBERED, RankBeat
from ..state import wording
from ..state.events import Beaten
from ..state.job_state import JobState
from ..state.phase import IN_THE_FUNCTION, Timer
from ..state.round import RoundState
from ..state.saves import SaveRecord
from . import ledger

BUFFERS = 2
"""Saves that a rank can have under way. Of a further one it says that it has skipped it."""


def beaten(job: JobState, event: Beaten) -> None:
    round, agent = job.round, job.roster.agents.get(event.agent)
    if agent is None:
        return
    seats = {record.state.index: record.rank for record in agent.slots.values()}
    heard: list[int] = []
    saves: tuple[tuple[int, int], ...] = ()
    for beat in event.ranks:
        saves = saves if beat.saves is None else beat.saves
        rank = seats.get(beat.index)
        if rank is not None and beat.round == round.index:
            round.checkpoints.beats[rank] = RankBeat(beat.index, beat.round, beat.step, saves)
            round.checkpoints.furthest_beat = max(round.checkpoints.furthest_beat, beat.step)
            heard.append(rank)
            for step, pinged in saves:
                round.checkpoints.pinged[step] = max(pinged, round.checkpoints.pinged.get(step, -1))
    for record in _waiting(job):
        is_passed = any(not record.has_heard(rank) and _has_passed(round, rank, record) for rank in heard)
        if is_passed and not _may_get_a_shard(round, record):
            _give_up(job, record, _silent(record), "went past this step without saving")


def _may_get_a_shard(round: RoundState, record: SaveRecord) -> bool:
    """Whether some rank has neither spoken of it nor passed it; not every heartbeat costs a look at all of them."""
    ranks = record.hoped_for
    while ranks and (record.has_heard(ranks[-1]) or _has_passed(round, ranks[-1], record)):
        ranks.pop()
    if not ranks:
        ranks += [rank for rank in _silent(record) if not _has_passed(round, rank, record)]
    return bool(ranks)


def expire(job: JobState) -> bool:
    """Give up the saves whose `save_timeout` has passed. It counts from the first shard of each."""
    limit = job.settings.save_timeout
    waiting = _waiting(job) if job.phase in IN_THE_FUNCTION else []
    if not waiting:
        job.timers.pop(Timer.SAVES, None)
    elif Timer.SAVES not in job.timers or job.is_due(Timer.SAVES):
        for record in [record for record in waiting if job.now >= _since(record) + limit]:
            _give_up(job, record, _silent(record), f"did not save within {limit:g} s (save_timeout)")
        left = [_since(record) for record in _waiting(job)]
        if left:
            job.arm(Timer.SAVES, min(left) + limit - job.now)
    return False


def conclude(job: JobState) -> None:
    """The function is complete and every process has ended: who has not saved by now never will."""
    for record in _waiting(job):
        _give_up(job, record, _silent(record), "exited without saving")


def tell_at_the_end(job: JobState) -> None:
    """The job ends before the beats have shown that ranks pass saves: of so many a rank that saves would have
    spoken."""
    waiting = _waiting(job)
    if job.saves.passed or len(waiting) <= BUFFERS:
        return
    first = waiting[0]
    failed = {finding.rank for finding in job.round.faults.findings.values()}  # perhaps in the middle of that save
    silent = [rank for rank in _silent(first) if rank not in failed and not job.round.seats[rank].agent.lost]
    if not silent:
        return
    text = f"{first.save}: {wording.ranks(silent)} did not save this step or later ones; every rank must call save()"
    job.tell("save_passed", text, level="warning", step=first.step, ranks=silent)


def wants_beats(job: JobState) -> bool:
    """Whether saves are awaited of which beats may say more."""
    return bool(job.round.checkpoints.awaited) and bool(_waiting(job))


def steps_under_way(job: JobState) -> set[int]:
    """Of saves that some ranks have written, while others have said nothing."""
    return {record.step for record in _waiting(job)}


def _waiting(job: JobState) -> list[SaveRecord]:
    """Saves of which some ranks have said nothing."""
    awaited = job.round.checkpoints.awaited
    for save in [save for save, record in awaited.items() if not _is_awaited(record)]:
        del awaited[save]
    return list(awaited.values())


def _is_awaited(record: SaveRecord) -> bool:
    """Whether some ranks have said something of it, and others nothing."""
    tiers = (record.durable, record.local)
    if any(tier.complete for tier in tiers) or not any(tier.in_use and not tier.dropped for tier in tiers):
        return False
    return all(len(tier.digests) + len(tier.failed) < record.world_size for tier in tiers)


def _silent(record: SaveRecord) -> list[int]:
    return [rank for rank in range(record.world_size) if not record.has_heard(rank)]


def _has_passed(round: RoundState, rank: int, record: SaveRecord) -> bool:
    beat, step = round.checkpoints.beats.get(rank), record.step
    if beat is None:
        return False
    called = [saved for saved, _ in beat.saves or ()]
    if step in called or (len(called) == SAVES_REMEMBERED and step < min(called)):
        return False  # it has saved it, or may have, so long ago that the page does not tell
    if any(saved > step for saved in called):
        return True
    here = round.checkpoints.pinged.get(step, -1)
    beyond = [pinged for saved, pinged in round.checkpoints.pinged.items() if saved > step and pinged > here]
    return bool(beyond) and beat.step > min(beyond)


def _give_up(job: JobState, record: SaveRecord, ranks: list[int], why: str) -> None:
    job.saves.passed += 1
    text = f"{record.save}: {wording.ranks(ranks)} {why}; every rank must call save(); deleting the checkpoint"
    # The first one only: the reason stays the same, and the end says how many there were.
    level = "warning" if job.saves.passed == 1 else "debug"
    job.tell("save_passed", text, level=level, step=record.step, ranks=ranks)
    ledger.give_up(job, record, ranks)


def _since(record: SaveRecord) -> float:
    """When the first rank reported on `record`, which is known of every save that is awaited."""
    assert record.reported_at is not None
    return record.reported_at
