"""Divides each restart within an attempt into its parts, and finds its slowest rank and the settings that would help.

The stop and the new processes follow from the controller's own times, which every history has. The other parts need the
round's line `restart_times` (`history/restart_meter.py`). A part without evidence is unknown, and is never estimated.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from ...protocol.faults import FaultKind
from ...protocol.reports.restart_times import RestartPart
from ...protocol.reports.restore import RestoreSource
from ..history.attempt import AttemptHistory, RoundHistory
from .types import LateRank, Restart, RestartOutcome

LATE_SHARE = 0.05
"""A rank stands out if its delay is at least this share of the restart."""
LATER_PART_FACTOR = 1.25
"""An unmeasured wait looks like a delay as long as its cause. So a later delay must be this much longer."""

ADVICE_SHARE = 0.25
ADVICE_S = 1.0
"""A part gets advice only if it has both this share of the restart and these seconds."""

Parts = Mapping[RestartPart, float]


class _Measured(msgspec.Struct, frozen=True):
    """The fields of `RestartTimesEvent`."""

    timed_ranks: int
    ready_s: float | None
    trained_s: float
    parts_s: dict[RestartPart, float]
    slowest: list[LateRank]
    unused: list[str]


def restarts_of(attempts: Sequence[AttemptHistory]) -> tuple[Restart, ...]:
    """Return the restarts of all attempts, oldest first."""
    restarts = (restart_into(attempt, round) for attempt in attempts for round in attempt.rounds)
    return tuple(restart for restart in restarts if restart is not None)


def restart_into(attempt: AttemptHistory, round: RoundHistory) -> Restart | None:
    """Return the restart that began `round`. Return None if no restart did, or if its beginning is not recorded."""
    before = attempt.previous(round)
    if round.index is None or before is None or before.function != round.function:
        return None
    began = _beginning(before)
    if began is None:
        return None
    measured = _measured(round)
    outcome, ended = _end(attempt, round, measured)
    total_s = max(ended - began, 0.0)
    parts = _parts_until_entry(before, round, began, measured)
    if measured is not None:
        parts |= measured.parts_s
    parts = _within(parts, total_s)
    slowest = None
    advice: tuple[str, ...] = ()
    if measured is not None:
        slowest = _slowest(measured.slowest, parts, total_s)
        long_parts = {part for part, seconds in parts.items() if seconds >= max(ADVICE_SHARE * total_s, ADVICE_S)}
        advice = tuple(_advice(attempt, before, round, long_parts, measured.unused))
    return Restart(
        attempt=attempt.header.attempt,
        round=round.index,
        began=began,
        is_planned=before.failure is None,
        outcome=outcome,
        total_s=_rounded(total_s),
        parts_s={part: _rounded(parts[part]) if part in parts else None for part in RestartPart},
        unknown_s=_rounded(max(total_s - sum(parts.values()), 0.0)),
        slowest=slowest,
        note=_note(round, outcome, parts, measured),
        advice=advice,
    )


def _rounded(seconds: float) -> float:
    return round(seconds, 6)


def _measured(round: RoundHistory) -> _Measured | None:
    for line in round.logged("restart_times"):
        with suppress(msgspec.ValidationError):  # a later release may know further parts
            return msgspec.convert(line.fields, _Measured)
    return None


def _beginning(before: RoundHistory) -> float | None:
    if before.failure is not None:
        return before.failure.at
    left = before.left
    if left is None or not before.progress:
        return left
    return min(before.progress[-1].at, left)


def _end(attempt: AttemptHistory, round: RoundHistory, measured: _Measured | None) -> tuple[RestartOutcome, float]:
    entered = round.entered or round.began
    if measured is not None:
        return RestartOutcome.TRAINED, entered + measured.trained_s
    if pings := attempt.pings(round):
        return RestartOutcome.TRAINED, max(min(ping.first_at for ping in pings), entered)
    # A script that never reports its steps may have trained for hours.
    may_have_trained = round.entered is not None and not attempt.has_progress
    if round.failure is not None and round.step < 0 and not may_have_trained:
        return RestartOutcome.FAILED, round.failure.at
    if round is attempt.latest and attempt.end is None and not (round.fault or round.left):
        return RestartOutcome.OPEN, entered
    return RestartOutcome.NO_STEP, entered


def _parts_until_entry(
    before: RoundHistory, round: RoundHistory, began: float, measured: _Measured | None
) -> dict[RestartPart, float]:
    """Return the stop and the new processes. The stop includes waits for checkpoints, and any backoff."""
    if measured is not None and measured.ready_s is not None:
        ready_s = measured.ready_s
    elif before.failure is None:
        ready_s = round.began - (before.left or began)
    elif (respawn_ms := before.phases.get("respawn_ms")) is not None:
        ready_s = respawn_ms / 1000
    else:
        return {}
    stop_s = max(round.began - began - ready_s, 0.0)
    if round.entered is None:
        return {RestartPart.STOP: stop_s}
    return {RestartPart.STOP: stop_s, RestartPart.PROCESSES: round.entered - began - stop_s}


def _within(parts: Parts, total_s: float) -> dict[RestartPart, float]:
    """Limit the parts to their total, because the clocks of two controllers may disagree."""
    limited: dict[RestartPart, float] = {}
    left_s = total_s
    for part, seconds in parts.items():
        limited[part] = min(max(seconds, 0.0), left_s)
        left_s -= limited[part]
    return limited


def _slowest(candidates: Sequence[LateRank], parts: Parts, total_s: float) -> LateRank | None:
    """Choose among the slowest ranks of the parts, which are in the order of `RestartPart`."""
    slowest = None
    needed_s = LATE_SHARE * total_s
    for candidate in candidates:
        if candidate.late_s > needed_s:
            slowest = candidate
            needed_s = LATER_PART_FACTOR * candidate.late_s
    if slowest is None:
        return None
    part = slowest.part if slowest.part in parts else None
    return replace(slowest, part=part, late_s=_rounded(slowest.late_s))


def _note(round: RoundHistory, outcome: RestartOutcome, parts: Parts, measured: _Measured | None) -> str:
    if outcome is RestartOutcome.FAILED:
        return "the round failed before its first step had ended"
    if outcome is not RestartOutcome.TRAINED:
        return "no step has been reported, so the total ends with the start of the ranks"
    if measured is None:
        return "the history has no times of the ranks"
    if measured.timed_ranks < round.world_size:
        return f"only {measured.timed_ranks} of {round.world_size} ranks have reported their times"
    if RestartPart.SETUP not in parts:
        return "the script resumes by itself, so perdure cannot separate all parts"
    if RestartPart.GROUPS not in parts:
        return "the script creates its process group before its resilient function, which counts as new processes"
    if RestartPart.STOP not in parts:
        return "the controller has changed during the restart"
    return ""


def _advice(
    attempt: AttemptHistory,
    before: RoundHistory,
    round: RoundHistory,
    long_parts: set[RestartPart],
    unused: Sequence[str],
) -> Iterator[str]:
    has_lost_node = before.failure is not None and before.failure.cause.kind == FaultKind.NODE_LOST
    if RestartPart.PROCESSES in long_parts:
        has_awaited_node = has_lost_node and not before.spares and round.world_size == before.world_size
        if has_awaited_node and "active_world_size" in unused:
            yield "the job waited for another node: add a spare node, and set active_world_size"
        elif "preload" in unused:
            yield "new processes import the script's libraries again: set preload=auto"
    if RestartPart.RESTORE in long_parts and _has_read_durable_tier(round):
        is_rollback = bool(before.logged("rollback"))
        if "non_persistent_local_ckpt_dir" in unused and not is_rollback:
            fix = "set non_persistent_local_ckpt_dir to a fast local disk, with non_persistent_save_interval=auto"
            if has_lost_node:
                fix += " and replication=1"
            yield f"the restore read from the durable tier: {fix}"
        elif "replication" in unused and has_lost_node:
            yield "the lost node had the only copy of its local checkpoint: set replication=1"
    may_be_cold = RestartPart.FIRST_STEP in long_parts and "copy_compiled_code" in unused
    if may_be_cold and not _hosts(attempt, before).issuperset(_hosts(attempt, round)):
        yield "a new node had to compile the model: set copy_compiled_code=true"


def _has_read_durable_tier(round: RoundHistory) -> bool:
    """Whether most of the round's restore has come from the durable tier, for want of a local checkpoint."""
    resume = round.resume
    if resume is None or resume.local:
        return False
    sources = round.sources
    if not sources:
        return resume.durable
    return sources.get(RestoreSource.DURABLE.value, 0) == max(sources.values())


def _hosts(attempt: AttemptHistory, round: RoundHistory) -> set[str]:
    return {assignment.host for assignment in attempt.assignments(round).values()}
