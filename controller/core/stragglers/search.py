"""Looks for stragglers whenever all ranks have told how long their steps took, and says which there are.

It is no part of the job's state, since what comes with every heartbeat does not go into the journal. What it finds
does, as an event. So after a controller's return it begins anew, as it does with every round.

A rank's *own work* is the time from ping to ping, without what it waited for others. It is compared in two ways: with
that of its peers, and with its own in the past. Of the latter what the ranks have in common is left out: when all of
them slow down, none is to blame.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from math import exp, log
from operator import attrgetter

from ....protocol.knobs import limits_of
from ....protocol.names import NO_ROUND, AgentName
from ....protocol.settings import Settings
from ....protocol.step_times import StepTimes
from ..state.events import StragglersSought
from ..state.job_state import JobState
from ..state.phase import JobPhase
from ..state.stragglers import Score, Scores, Straggler
from .causes import PEERS_MOST, cause, parts
from .comparing import ENOUGH, SIGMAS, longer, spread, unrest, weigh

STRAGGLERS_MOST = 64
"""So many are told at once, the slowest ones."""
FIRST_LOOKS = 3
"""So many looks tell what is usual for a rank."""
MEMORY = 50
"""What is usual for it is then, in effect, an average over so many."""
REST_PER_RANK_S = 0.0005
"""Two looks are at least so far apart, for each rank: so the search costs about 1 % of a core, however many ranks there
are and however often they beat. Times are totals, so nothing is lost with those that are passed over meanwhile."""


@dataclass(slots=True, eq=False)
class Track:
    """One rank in the present round."""

    rank: int
    last: StepTimes
    """At the last look."""
    newest: StepTimes
    looks: int = 0
    work: float = 0.0
    """Its own work in a step, in microseconds, between the last two looks; here and below its logarithm."""
    usual: float = 0.0
    step: float = 0.0
    """How far `work` is from where it was at the look before."""
    change: float = 0.0
    """How far `work` is from what is usual for the rank."""
    by_peers: float | None = None
    """By how much it is slower than its peers; None if it has none."""
    by_past: float = 0.0
    """By how much it is slower than it was itself."""
    proof_by_peers: float = 0.0
    proof_by_past: float = 0.0
    """The evidence for both; see `comparing.py`."""
    since: float = 0.0
    """Since when there is any."""
    cause: str = ""
    """What its time goes into, as far as is known."""
    lost: float = 0.0
    """What the job has lost since then, in microseconds."""
    reported: float = 0.0
    """So much of that is in a report."""
    slow: bool = False
    """It is a straggler: from enough evidence on, until there is none left."""

    @property
    def steps(self) -> int:
        return self.newest.step - self.last.step

    @property
    def suspect(self) -> bool:
        return self.proof_by_peers > 0 or self.proof_by_past > 0

    @property
    def slower(self) -> float:
        """By how much it is slower than it should be, by what speaks more clearly."""
        by_peers = self.by_peers if self.proof_by_peers else None
        return max(by_peers or 0.0, self.by_past if self.proof_by_past else 0.0)


class StragglerSearch:
    """What is known of all ranks of the present round."""

    def __init__(self) -> None:
        self._begin(NO_ROUND, 0.0)

    def _begin(self, round: int, now: float) -> None:
        self._round = round
        self._tracks: dict[int, Track] = {}
        self._heard: set[int] = set()
        """Who has told something since the last look."""
        self._told: set[int] = set()
        """The stragglers at the last look."""
        self._looked_at = self._reported_at = self._rests_until = now
        self._lost = 0.0
        """Since the last report, in microseconds."""
        self._start_s = 0.0
        """From the plan of the round to its first steps; after a controller's return it seems longer than it was."""
        self._noise: deque[float] = deque(maxlen=9)
        """How much the work of a rank differs from one look to another, at the last ones."""

    def wants_times(self, job: JobState, now: float) -> bool:
        """Whether `hear` would look at them."""
        return job.phase is JobPhase.RUNNING and (job.round.index != self._round or now >= self._rests_until)

    def hear(self, job: JobState, name: AgentName, times: Iterable[StepTimes], now: float) -> StragglersSought | None:
        """An agent tells of its ranks. Returns what has been found, if there is something to tell."""
        round, agent = job.round, job.roster.agents.get(name)
        if agent is None or not self.wants_times(job, now):
            return None
        if round.index != self._round:
            self._begin(round.index, now)
        ranks = {record.index: record.rank for record in agent.slots.values()}
        for each in times:
            rank = ranks.get(each.index)
            if rank is not None and each.round == round.index:
                self._start_s = self._start_s or now - round.times.planned
                self._take(rank, each)
        if len(self._heard) < round.size and now - self._rests_until < 2 * job.settings.heartbeat_interval:
            return None
        rest_s = round.size * REST_PER_RANK_S - job.settings.heartbeat_interval  # to hear all takes one interval
        self._rests_until = now + max(rest_s, 0.0)
        return self._look(job.settings, now)

    def _take(self, rank: int, times: StepTimes) -> None:
        track = self._tracks.get(rank)
        if track is None or times.step < track.last.step:  # the trainer counts its steps anew
            self._tracks[rank] = Track(rank, times, times, since=self._looked_at)
        else:
            track.newest = times
        self._heard.add(rank)

    def _look(self, settings: Settings, now: float) -> StragglersSought | None:
        self._heard.clear()
        self._looked_at = now
        tracks = [track for track in self._tracks.values() if track.steps > 0]
        for track in tracks:
            _measure(track)
        if steps := [track.step for track in tracks if track.looks > 1]:
            self._noise.append(unrest(steps))
        noise = SIGMAS * self._usual_noise()
        stages: dict[int, list[Track]] = {}
        for track in tracks:
            stages.setdefault(track.newest.stage, []).append(track)
        for peers in stages.values():
            if settings.calc_relative_gpu_perf and len(peers) > 1:
                _compare_with_peers(peers, noise)
            _compare_with_past(peers, noise, judge=settings.calc_individual_gpu_perf)
        self._count_losses(tracks, now)
        slow = [track for track in self._tracks.values() if track.slow and track.lost > 0]
        slow.sort(key=attrgetter("lost"), reverse=True)
        found = tuple(_describe(track, stages, settings, now) for track in slow[:STRAGGLERS_MOST])
        scores = self._report(tracks, settings, now)
        before, self._told = self._told, {track.rank for track in slow}
        for track in tracks:
            track.last = track.newest
        return StragglersSought(self._round, found, scores, self._start_s) if found or before or scores else None

    def _usual_noise(self) -> float:
        """The greatest of the last looks but one, since a rank that becomes slow makes noise once."""
        known = sorted(self._noise)
        return known[-2 if len(known) > FIRST_LOOKS else -1] if known else 0.0

    def _count_losses(self, tracks: list[Track], now: float) -> None:
        """The others wait for a slow rank only as long as for none of themselves."""
        anyway = max((track.work for track in tracks if not track.suspect), default=0.0)
        lost = 0.0
        for track in tracks:
            if not track.suspect:
                track.since, track.lost, track.reported, track.slow = now, 0.0, 0.0, False
                continue
            excess = exp(track.work) - exp(max(track.work - track.slower, anyway))
            track.lost += max(excess, 0.0) * track.steps
            track.slow = track.slow or ENOUGH in (track.proof_by_peers, track.proof_by_past)
            if track.slow:  # those that are slow at the same time are waited for once
                lost, track.reported = max(lost, track.lost - track.reported), track.lost
        self._lost += lost

    def _report(self, tracks: list[Track], settings: Settings, now: float) -> Scores | None:
        """The table of scores, when it is due."""
        seconds = now - self._reported_at
        if seconds < settings.straggler_report_time_interval or not tracks:
            return None
        lost, self._lost, self._reported_at = self._lost, 0.0, now
        most = settings.num_gpu_perf_scores_to_print
        scores = [
            Score(
                track.rank,
                None if track.by_peers is None else _score(track.by_peers),
                _score(track.by_past) if settings.calc_individual_gpu_perf and track.looks > FIRST_LOOKS else None,
            )
            for track in sorted(tracks, key=lambda track: max(track.by_peers or 0.0, track.by_past), reverse=True)
        ]
        return Scores(tuple(scores[:most]), tuple(scores[most:][-most:]), len(scores), lost / 1e6, seconds)


def _measure(track: Track) -> None:
    """How long the rank's own work took since the last look."""
    newest, last = track.newest, track.last
    took = (newest.at - last.at) - (newest.waited - last.waited)
    work = log(max(took, 1) / track.steps)
    track.step, track.work = work - track.work, work
    track.looks += 1
    if track.looks == 1:
        track.usual = track.work
    track.change = track.work - track.usual


def _compare_with_peers(tracks: list[Track], noise: float) -> None:
    tracks.sort(key=attrgetter("work"))
    ordered = [track.work for track in tracks]
    allowed = max(SIGMAS * spread(ordered), noise)
    for track, slower in zip(tracks, longer(ordered), strict=True):
        track.by_peers = slower
        track.proof_by_peers = weigh(track.proof_by_peers, slower, allowed)


def _compare_with_past(tracks: list[Track], noise: float, *, judge: bool) -> None:
    known = [track for track in tracks if track.looks > FIRST_LOOKS]
    known.sort(key=attrgetter("change"))
    for track, slower in zip(known, longer([track.change for track in known]), strict=True) if judge else ():
        # Who is as slow as before is not slow by its past, also if all others have become faster.
        track.by_past = min(track.change, slower) if len(known) > 1 else track.change
        track.proof_by_past = weigh(track.proof_by_past, track.by_past, noise)
    for track in tracks:
        if not track.proof_by_past:
            track.usual += track.change / min(track.looks, MEMORY)


def _describe(track: Track, stages: Mapping[int, list[Track]], settings: Settings, now: float) -> Straggler:
    """A straggler, for people. stages: of all ranks that have made a step since the last look"""
    if track.steps:
        like = (each for each in stages[track.newest.stage] if not each.suspect)
        others = [parts(each.last, each.newest) for each in islice(like, PEERS_MOST)]
        excess = exp(track.work) - exp(track.work - track.slower)
        names = tuple(limits_of(settings.rank_section_timeouts))
        track.cause = cause(parts(track.last, track.newest), others, excess, names)
    return Straggler(
        track.rank,
        exp(track.slower),
        by_past=track.by_peers is None or track.slower > track.by_peers,
        lost_s=track.lost / 1e6,
        slow_s=now - track.since,
        cause=track.cause,
    )


def _score(slower: float) -> float:
    """1 is as fast as it should be, 0.5 half as fast."""
    return min(exp(-slower), 1.0)
