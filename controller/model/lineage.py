"""Finds the attempts that belong to one training, across jobs, from their histories alone.

1. An attempt continues the latest training with its training ID, or else the latest one in its `save`. Earlier releases
   recorded no ID, and a job whose framework writes all checkpoints may have none. Without `save`, an attempt continues
   the one whose checkpoint it resumes, or the previous one of its job.
2. It begins a new training if the IDs differ, or if it starts from the beginning although a checkpoint was committed.
3. An attempt that saves nothing belongs to no training if it runs beside one that trains, or if it succeeds. It may be
   an evaluation. A start that fails between two jobs does belong to their training, also if the first one has
   completed it.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from ...protocol.host.grouping import grouped
from ...protocol.training import LOCAL_ONLY, training_id_of
from ..history.attempt import AttemptHistory
from .abandoned import SAVE_TIERS
from .timeline import first_step_of

CLOCK_SKEW_S = 5.0
"""Two attempts that overlap for less than this may have run one after the other."""


class _Work(IntEnum):
    NONE = 0
    STEPS = 1
    CHECKPOINTS = 2


class _Attempt:
    """What decides the training of one attempt. previous: the attempt before it in its run directory."""

    def __init__(self, history: AttemptHistory, previous: "_Attempt | None") -> None:
        self.history = history
        self.previous = previous
        self.mark = history.training
        self.save = self.mark.save.rstrip("/")
        own_id = training_id_of(self.mark.attempt_id)
        self.id = own_id if own_id > LOCAL_ONLY else None
        rounds = history.rounds
        self.resume = rounds[0].resume if rounds else None
        self.work = _Work.NONE
        if any(period.logged(*SAVE_TIERS) for period in history.periods):
            self.work = _Work.CHECKPOINTS
        elif any(history.pings(each) or each.step > (each.resume.step if each.resume else 0) for each in rounds):
            self.work = _Work.STEPS
        has_loaded = any(round.logged("framework_checkpoint") for round in rounds[:1])
        is_resumed = has_loaded or self.resume is not None or (first_step_of(history) or 0) > 0
        self.starts_over = self.work is not _Work.NONE and not is_resumed
        self.has_durable = (
            has_loaded
            or (self.resume is not None and self.resume.durable)
            or any(period.logged("checkpoint") for period in history.periods)
        )
        self.is_complete = history.end is not None and bool(history.end.completes_training)
        self.has_succeeded = history.end is not None and history.end.code == 0

    def overlaps(self, other: "_Attempt") -> bool:
        ours = self.history
        theirs = other.history
        if ours.run_dir == theirs.run_dir:
            return False
        shared_s = min(ours.alive_at, theirs.alive_at) - max(ours.began, theirs.began)
        return shared_s >= min(CLOCK_SKEW_S, (ours.alive_at - ours.began) / 2)


@dataclass(eq=False)
class _Group:
    """The attempts of one training so far."""

    attempts: list[_Attempt] = field(default_factory=list[_Attempt])
    id: int | None = None
    save: str = ""
    script: str = ""
    work: _Work = _Work.NONE
    has_durable: bool = False
    failed_starts: list[_Attempt] = field(default_factory=list[_Attempt])
    """Those since the training was completed. They belong to it only if a later attempt continues it."""

    def add(self, attempt: _Attempt) -> None:
        if attempt.work is _Work.NONE and self.attempts and self.attempts[-1].is_complete:
            self.failed_starts.append(attempt)
            return
        for start in self.failed_starts:
            if not start.overlaps(self.attempts[-1]):
                self.attempts.append(start)
        self.failed_starts.clear()
        self.attempts.append(attempt)
        self.id = attempt.id or self.id
        self.save = attempt.save or self.save
        self.script = attempt.mark.script or self.script
        self.work = max(self.work, attempt.work)
        self.has_durable |= attempt.has_durable


def group_by_training(jobs: Iterable[Sequence[AttemptHistory]]) -> list[list[AttemptHistory]]:
    """Return the attempts of each training that has run a step, oldest first. jobs: those of each run directory."""
    attempts = sorted((each for job in jobs for each in _describe(job)), key=lambda each: each.history.began)
    working = grouped((each.save, each) for each in attempts if each.save and each.work is not _Work.NONE)
    groups: list[_Group] = []
    latest: dict[object, _Group] = {}
    """The latest group with each training ID, attempt ID, directory and attempt."""
    for attempt in attempts:
        if _runs_beside(attempt, working.get(attempt.save, ())):
            continue
        candidates = (latest[key] for key in _links(attempt) if key in latest)
        group = next((each for each in candidates if _continues(attempt, each)), None)
        if _only_reads(attempt, group):
            continue
        if group is None:
            group = _Group()
            groups.append(group)
        group.add(attempt)
        keys = (attempt.id, attempt.mark.attempt_id, attempt.save, attempt)
        latest |= dict.fromkeys(filter(None, keys), group)
    return [[each.history for each in group.attempts] for group in groups if group.work is not _Work.NONE]


def _describe(job: Sequence[AttemptHistory]) -> list[_Attempt]:
    attempts: list[_Attempt] = []
    for history in job:
        attempts.append(_Attempt(history, attempts[-1] if attempts else None))
    # An attempt that has ended before its script named `save` has that of the next one.
    for attempt in reversed(attempts):
        previous = attempt.previous
        if previous is not None and not previous.save and previous.work is _Work.NONE:
            previous.save = attempt.save
    return attempts


def _links(attempt: _Attempt) -> list[object]:
    """Return the keys of the groups that `attempt` may continue, the strongest evidence first."""
    if attempt.save:
        return [attempt.id, *attempt.mark.former_ids, attempt.save]
    return [attempt.resume and attempt.resume.attempt_id, attempt.previous]


def _continues(attempt: _Attempt, group: _Group) -> bool:
    last = group.attempts[-1]
    if attempt.work is not _Work.NONE and attempt.overlaps(last):
        return False
    if not attempt.save:
        is_same_kind = not group.save or attempt.work is _Work.NONE
        return is_same_kind and (attempt.resume is not None or not last.is_complete)
    if attempt.starts_over and (group.has_durable or last.is_complete):
        return False
    if attempt.id is None or group.id is None:
        return attempt.save == group.save
    if group.id in (attempt.id, *attempt.mark.former_ids):
        return True
    # A training's record may be stored only with its first checkpoint.
    return attempt.previous is last and not group.has_durable and attempt.save == group.save


def _runs_beside(attempt: _Attempt, working: Sequence[_Attempt]) -> bool:
    """Whether one of `working`, which are in the order of their starts, has done more at the same time."""
    place = bisect_left(working, attempt.history.alive_at, key=lambda each: each.history.began)
    # The last two may be the attempt itself, and one that has begun just before its end.
    return any(other.work > attempt.work and attempt.overlaps(other) for other in working[max(place - 3, 0) : place])


def _only_reads(attempt: _Attempt, group: _Group | None) -> bool:
    """Whether `attempt` is not meant to advance `group`, as an evaluation or an export."""
    if attempt.work is _Work.CHECKPOINTS:
        return False
    if group is None:
        return attempt.has_succeeded and attempt.work is _Work.NONE and bool(attempt.save)
    last = group.attempts[-1]
    if attempt.work is _Work.STEPS:
        return attempt.has_succeeded and group.has_durable and attempt.previous is not last
    is_other_script = attempt.mark.script not in ("", group.script) and bool(group.script)
    return attempt.has_succeeded or is_other_script or attempt.overlaps(last)
