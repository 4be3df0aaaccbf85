"""Collects the measurements of each restart, and condenses them into one line of the history. No I/O.

The meter only reads the core's state, and no decision depends on it. A controller that takes over does not time the
round that it inherits. `model/restarts.py` derives what it can for a round without a line.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf

from ...protocol.log_events.processes import RestartTimesEvent
from ...protocol.optional.parts import OptionalPart
from ...protocol.optional.switches import RESTART_TIMING
from ...protocol.reports.restart_times import RanksStarted, RestartPart
from ...protocol.settings import Settings
from ..core.state.commands import Log
from ..core.state.job_state import JobState
from ..core.state.phase import JobPhase
from ..core.state.round import RoundState
from .progress import ProgressTracker
from .records import ProgressSample
from .start_totals import StartTotals

REPORT_TIMEOUT_S = 60.0
"""How long after the latest report the missing ones are given up."""


@dataclass(slots=True)
class _TimedRound:
    """A round whose start is being timed. slow_stop: the rank that held up the end of the previous round, if any."""

    state: RoundState
    slow_stop: dict[str, object] | None
    is_planned: bool
    entered_at: float | None = None
    deadline: float = inf
    totals: StartTotals = field(default_factory=StartTotals)


class RestartMeter:
    """Times the restarts under one controller. `at` is a Unix time on that controller's clock."""

    def __init__(self, job: JobState, progress: ProgressTracker) -> None:
        self._progress = progress
        self._index = job.round.index
        self._timed: _TimedRound | None = None
        self._few_left_at: float | None = None
        """When at most half of the ranks were still in the failed round."""
        self._slow_stop: dict[str, object] | None = None

    @RESTART_TIMING.local()
    def follow(self, job: JobState, at: float) -> Log | None:
        """Follow the job's rounds, and return the line of a restart once it is due. Takes constant time."""
        line = None
        timed = self._timed
        if timed is not None and _is_due(job, timed, at):
            self._timed = None
            line = _line(job, timed, self._progress.last_of(timed.state.index - 1))
        if job.round.index != self._index:
            self._index = job.round.index
            if job.round.index > job.budget.first_round:
                is_planned = bool(job.round.follows) and job.closed is None  # no fault has come in between
                self._timed = _TimedRound(job.round, self._slow_stop, is_planned)
            self._few_left_at = None
            self._slow_stop = None
        if self._timed is not None and self._timed.entered_at is None and job.round.times.entered is not None:
            self._timed.entered_at = at
        return line

    @RESTART_TIMING.local()
    def sample_stop(self, job: JobState, at: float) -> None:
        """Note which rank holds up the end of a failed round. This scans the ranks, so call it once per second."""
        if job.phase is not JobPhase.ABORTING:
            return
        round = job.round
        # A rank that has offered a rescue only waits for the others.
        late = round.to_settle.difference(round.rescue.offers)
        if not 0 < len(late) <= round.size / 2:
            return
        if self._few_left_at is None:
            self._few_left_at = at
        self._slow_stop = _slow_rank(round, min(late), RestartPart.STOP, at - self._few_left_at)

    @RESTART_TIMING.local()
    def receive(self, report: RanksStarted, at: float) -> None:
        timed = self._timed
        if timed is None or report.round != timed.state.index:
            return
        round = timed.state
        timed.deadline = at + REPORT_TIMEOUT_S
        received_s = 0.0 if timed.entered_at is None else at - timed.entered_at
        for start in report.ranks:
            if start.rank not in round.assignments:
                continue
            timed.totals.add(start, received_s)
            ready_s = _ready_s(round, start.rank)
            if ready_s is not None:
                timed.totals.own[RestartPart.PROCESSES].add(start.rank, ready_s)


def _ready_s(round: RoundState, rank: int) -> float | None:
    """Return how long after the end of the previous round the rank's process was ready."""
    ready_at = round.assignments[rank].ready_since
    if ready_at is None or round.times.idle_since is None or round.times.untimed or ready_at > round.times.planned:
        return None
    return max(ready_at - round.times.idle_since, 0.0)


def _is_due(job: JobState, timed: _TimedRound, at: float) -> bool:
    if timed.totals.count >= timed.state.size or at >= timed.deadline:
        return True
    return job.round.index != timed.state.index or job.phase is JobPhase.ENDED


def _line(job: JobState, timed: _TimedRound, last_ping: ProgressSample | None) -> Log | None:
    """Return the line with a restart's times. last_ping: the last one before the restart."""
    round = timed.state
    totals = timed.totals
    if not totals.count or OptionalPart.RESTART_TIMING in job.parts.off:
        return None
    slowest = [] if timed.slow_stop is None else [timed.slow_stop]
    for part, times in totals.own.items():
        if times.late_s > 0:
            slowest.append(_slow_rank(round, times.slowest_rank, part, times.late_s))
    parts_s = totals.parts_s()
    if job.script.has_own_group:  # each new process has created it before the round
        parts_s.pop(RestartPart.GROUPS, None)
    processes = totals.own[RestartPart.PROCESSES]
    text = f"the first step ended {totals.trained_s:.3f} s after the ranks had started"
    level = "debug"
    if timed.is_planned and last_ping is not None and timed.entered_at is not None:
        total_s = timed.entered_at + totals.trained_s - last_ping.at  # as in `model/restarts.py`
        text = f"the planned restart took {total_s:.2f} s, from the end of step {last_ping.step} to that of the next"
        level = "info"
    event = RestartTimesEvent(
        text,
        level=level,
        timed_ranks=totals.count,
        ready_s=processes.longest_s if processes.count == round.size else None,
        trained_s=totals.trained_s,
        parts_s={part.value: seconds for part, seconds in parts_s.items()},
        slowest=slowest,
        unused=list(_unused_settings(job.settings, timed)),
    )
    return Log.of(event, round.index)


def _slow_rank(round: RoundState, rank: int, part: RestartPart, late_s: float) -> dict[str, object]:
    return {"rank": rank, "node": round.assignments[rank].node, "part": part.value, "late_s": late_s}


def _unused_settings(settings: Settings, timed: _TimedRound) -> Iterator[str]:
    """The history's header lacks the settings that a script or an operator has changed, so the line lists these."""
    if timed.state.is_unmodified_script:
        return
    if timed.totals.has_compiled and not settings.copy_compiled_code:
        yield "copy_compiled_code"
    if settings.preload is None:
        yield "preload"
    if settings.active_world_size is None:
        yield "active_world_size"
    if settings.non_persistent_local_ckpt_dir is None:
        yield "non_persistent_local_ckpt_dir"
    elif not settings.replication:
        yield "replication"
