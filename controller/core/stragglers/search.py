"""Detects stragglers from the step times that agents send with their heartbeats.

The detector takes a *sample* each time all ranks have reported. It is not part of the job state, because heartbeats are
not journaled; only its results are, as events. It starts from scratch in each round and after a controller restart.

A rank's *work time* is the time from ping to ping, minus the time spent waiting for other ranks. It is compared with
the work time of the rank's peers and with the rank's own history. The second comparison ignores changes that all ranks
share: if all ranks slow down, none is a straggler.

An evaluation or a stall makes one sample much longer, and raises the noise enough to hide a straggler for many samples.
Peers are therefore also compared by their *regular work*, which leaves those out. The comparison of the whole work time
remains, because a rank that stalls again and again is a straggler too.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from math import exp, log
from operator import attrgetter
from statistics import median, median_high, median_low

from ....protocol.names import NO_ROUND, AgentName
from ....protocol.reports.step_times import StepTimes
from ....protocol.settings import Settings
from ..state.events import StragglersSearched
from ..state.job_state import JobState
from ..state.phase import JobPhase
from ..state.stragglers import Score, Scores, Straggler, Summary
from .comparing import EVIDENCE_THRESHOLD, SIGMAS, sample_noise, slowdowns, spread, update_evidence

MAX_STRAGGLERS = 64
"""Maximum number of stragglers in one event. Known ones are kept, and then those that cost the most time."""
WARMUP_SAMPLES = 3
"""Number of samples that establish a rank's baseline before the rank is compared with it.

The baseline is their median. A GPU reports its waits late, so one sample can include those of the set-up.
"""
BASELINE_WINDOW = 50
"""Effective number of samples in the moving average that forms a rank's baseline."""
RECENT_SAMPLES = 5
"""A straggler's slowdown is the median of this many samples, so that an unusual one does not change its severity."""
REST_PER_RANK_S = 0.0005
"""Minimum time between samples, in seconds per rank. This keeps detection at about 1 % of a core for any job size and
heartbeat rate. Step times are cumulative, so skipped heartbeats lose no information.
"""

MIN_SHARE = 0.5
"""A part of the step counts as the cause if it explains at least this fraction of the excess time."""
MAX_PEERS = 255
"""Maximum number of peers used to estimate the normal duration of each part."""

BUILTIN_CAUSES = ("waiting for its data loader", "collecting garbage")


@dataclass(slots=True, eq=False)
class Track:
    """The measurements of one rank in the current round. Slowdowns are differences of logarithms."""

    rank: int
    last: StepTimes
    """The rank's step times at the previous sample."""
    newest: StepTimes
    samples: int = 0
    work: float = 0.0
    """Logarithm of the work time per step, in microseconds, between the last two samples."""
    baseline: float = 0.0
    warmup: tuple[float, ...] = ()
    """The `work` of the first WARMUP_SAMPLES samples."""
    delta: float = 0.0
    """Change in `work` since the previous sample."""
    regular: float = 0.0
    regular_delta: float = 0.0
    """Like `work` and `delta`, but without stalls, evaluations and checkpoints."""
    change: float = 0.0
    """`work` minus `baseline`, its moving average."""
    by_peers: float | None = None
    """Slowdown relative to the rank's peers; None if it has no peers."""
    by_past: float = 0.0
    """Slowdown relative to the rank's own history."""
    peer_evidence: float = 0.0
    past_evidence: float = 0.0
    """Accumulated evidence that `by_peers` and `by_past` are real slowdowns; see `comparing.py`."""
    since: float = 0.0
    """Time of the last sample without any evidence of a slowdown."""
    cause: str = ""
    """The part of the step that explains the slowdown; empty if unknown."""
    lost: float = 0.0
    """Microseconds that this rank has cost the job during the current slowdown."""
    reported: float = 0.0
    """The part of `lost` that is already counted for the score report."""
    unbooked: float = 0.0
    """The loss in regular steps that is not yet counted for goodput, which books irregular steps separately."""
    slow: bool = False
    """Whether the rank is a straggler: set when the evidence reaches the threshold, cleared when it falls to 0."""

    recent: tuple[float, ...] = ()
    """A straggler's slowdowns in its last RECENT_SAMPLES samples."""

    @property
    def steps(self) -> int:
        return self.newest.step - self.last.step

    @property
    def regular_work(self) -> float:
        """The microseconds of regular work per step. A correction of earlier samples can make this negative."""
        return exp(self.work) - (self.newest.irregular - self.last.irregular) / self.steps

    def allowed(self, variation: float) -> float:
        """Return the slowdown that is normal for this rank. Noise does not clear a rank that is still as slow."""
        return min(variation, median_high(self.recent) / 2) if self.recent else variation

    @property
    def suspect(self) -> bool:
        return self.peer_evidence > 0 or self.past_evidence > 0

    @property
    def slower(self) -> float:
        """The larger of the rank's slowdowns against its peers and its own past, counting only those with evidence."""
        by_peers = self.by_peers if self.peer_evidence else None
        return max(by_peers or 0.0, self.by_past if self.past_evidence else 0.0)


class StragglerDetector:
    """Tracks the step times of all ranks in the current round and detects stragglers."""

    def __init__(self) -> None:
        self.samples = 0
        """The number of samples so far, over all rounds."""
        self._reset(NO_ROUND, 0.0)

    def _reset(self, round: int, now: float) -> None:
        self._round = round
        self._tracks: dict[int, Track] = {}
        self._updated: set[int] = set()
        """Ranks that have reported since the previous sample."""
        self._previous_stragglers: set[int] = set()
        self._sampled_at = self._reported_at = self._paused_until = now
        self._lost = 0.0
        """Microseconds lost to stragglers since the last score report."""
        self._lost_in_round = 0.0
        self._start_s = 0.0
        """Seconds from planning the round to its first steps. Overestimated after a controller restart."""
        self._noise: deque[float] = deque(maxlen=9)
        """Recent estimates of the standard deviation of work time between consecutive samples."""
        self._regular_noise: deque[float] = deque(maxlen=9)

    def lost_s(self, round: int) -> float:
        """Return the seconds that stragglers have cost `round` so far, apart from stalls."""
        return self._lost_in_round / 1e6 if round == self._round else 0.0

    def work_s(self, round: int) -> dict[int, float]:
        """Return each measured rank's work time per step in the latest sample of `round`, in seconds."""
        tracks = self._tracks.values() if round == self._round else ()
        return {track.rank: exp(track.work) / 1e6 for track in tracks if track.samples}

    def wants_times(self, job: JobState, now: float) -> bool:
        """Whether `receive` would process step times now."""
        return job.phase is JobPhase.RUNNING and (job.round.index != self._round or now >= self._paused_until)

    def receive(
        self, job: JobState, name: AgentName, times: Iterable[StepTimes], now: float
    ) -> StragglersSearched | None:
        """Record the step times from agent `name`. Return an event if they complete a sample with news to report."""
        round = job.round
        agent = job.roster.agents.get(name)
        if agent is None or not self.wants_times(job, now):
            return None
        if round.index != self._round:
            self._reset(round.index, now)
        ranks = {record.index: record.rank for record in agent.slots.values()}
        for report in times:
            rank = ranks.get(report.index)
            if rank is not None and report.round == round.index:
                self._start_s = self._start_s or now - round.times.planned
                self._record(rank, report)
        # A sample waits for all ranks, but a rank that does not report must not suspend the detection.
        if len(self._updated) < round.size and now - self._paused_until < 2 * job.settings.heartbeat_interval:
            return None
        rest_s = round.size * REST_PER_RANK_S - job.settings.heartbeat_interval  # collecting reports takes one interval
        self._paused_until = now + max(rest_s, 0.0)
        return self._sample(job.settings, now)

    def _record(self, rank: int, times: StepTimes) -> None:
        track = self._tracks.get(rank)
        if track is None:
            self._tracks[rank] = Track(rank, times, times, since=self._sampled_at)
        elif times.step < track.newest.step:  # the trainer reset its step counter
            track.last = track.newest = times
        else:
            track.newest = times
        self._updated.add(rank)

    def _sample(self, settings: Settings, now: float) -> StragglersSearched | None:
        self.samples += 1
        self._updated.clear()
        self._sampled_at = now
        tracks = [track for track in self._tracks.values() if track.steps > 0]
        for track in tracks:
            _measure(track)
        if known := [track for track in tracks if track.samples > 1]:
            self._noise.append(sample_noise([track.delta for track in known]))
            self._regular_noise.append(sample_noise([track.regular_delta for track in known]))
        noise = SIGMAS * _noise_level(self._noise)
        regular_noise = SIGMAS * _noise_level(self._regular_noise)
        stages: dict[int, list[Track]] = {}
        for track in tracks:
            stages.setdefault(track.newest.stage, []).append(track)
        for peers in stages.values():
            if settings.calc_relative_gpu_perf and len(peers) > 1:
                _compare_with_peers(peers, noise, regular_noise)
            _compare_with_past(peers, noise, enabled=settings.calc_individual_gpu_perf)
        self._count_losses(tracks, now)
        slow = [track for track in self._tracks.values() if track.slow and track.lost > 0]
        # A straggler that dropped out of the event would be logged as recovered.
        slow.sort(key=lambda track: (track.rank in self._previous_stragglers, track.lost), reverse=True)
        del slow[MAX_STRAGGLERS:]
        found = tuple(_describe(track, stages, settings, now) for track in slow)
        scores = self._report(tracks, settings, now)
        before = self._previous_stragglers
        self._previous_stragglers = {track.rank for track in slow}
        for track in tracks:
            track.last = track.newest
        if found or before or scores:  # `before` counts, because the job must also learn of a recovery
            return StragglersSearched(self._round, found, scores, self._start_s)
        return None

    def _count_losses(self, tracks: list[Track], now: float) -> None:
        """Add up the time lost to slow ranks. Only work time beyond that of the slowest healthy rank counts."""
        slowest_healthy = max((track.work for track in tracks if not track.suspect), default=0.0)
        lost = 0.0
        for track in tracks:
            if not track.suspect:
                track.since = now
                track.lost = 0.0
                track.reported = 0.0
                track.unbooked = 0.0
                track.slow = False
                track.recent = ()
                continue
            excess = exp(track.work) - exp(max(track.work - track.slower, slowest_healthy))
            track.lost += max(excess, 0.0) * track.steps
            track.slow = track.slow or EVIDENCE_THRESHOLD in (track.peer_evidence, track.past_evidence)
            if track.slow:  # simultaneous stragglers overlap, so only the largest loss counts
                lost = max(lost, track.lost - track.reported)
                track.reported = track.lost
                track.recent = (*track.recent, track.slower)[-RECENT_SAMPLES:]
        self._lost += lost
        self._count_regular_losses(tracks)

    def _count_regular_losses(self, tracks: list[Track]) -> None:
        """Add up the loss for goodput, which must not count a straggler's stall or evaluation a second time."""
        suspects = [track for track in tracks if track.suspect]
        if not suspects:
            return
        healthy = [track.regular_work for track in tracks if not track.suspect]
        by_peers = any(track.peer_evidence for track in suspects)
        normal = max(healthy, default=min(track.regular_work for track in tracks) if by_peers else 0.0)
        lost = 0.0
        for track in suspects:
            past = exp(track.baseline) if track.past_evidence and not track.peer_evidence else 0.0
            track.unbooked += (track.regular_work - max(normal, past)) * track.steps
            if track.slow and track.unbooked > 0:
                lost = max(lost, track.unbooked)
                track.unbooked = 0.0
        self._lost_in_round += lost

    def _report(self, tracks: list[Track], settings: Settings, now: float) -> Scores | None:
        """Return the ranks' relative speeds if a report is due, else None."""
        seconds = now - self._reported_at
        if seconds < settings.straggler_report_time_interval or not tracks:
            return None
        lost = self._lost
        self._lost = 0.0
        self._reported_at = now
        most = settings.num_gpu_perf_scores_to_print
        scores = [
            Score(
                track.rank,
                None if track.by_peers is None else _score(track.by_peers),
                _score(track.by_past) if settings.calc_individual_gpu_perf and track.samples > WARMUP_SAMPLES else None,
            )
            for track in sorted(tracks, key=lambda track: max(track.by_peers or 0.0, track.by_past), reverse=True)
        ]
        return Scores(
            slowest=tuple(scores[:most]),
            fastest=tuple(scores[max(most, len(scores) - most) :]),
            ranks=len(scores),
            lost_s=lost / 1e6,
            seconds=seconds,
            relative=_summary(score.relative for score in scores),
            individual=_summary(score.individual for score in scores),
        )


def _summary(scores: Iterable[float | None]) -> Summary | None:
    known = [score for score in scores if score is not None]
    if not known:
        return None
    return Summary(min(known), median_low(known), max(known))


def _noise_level(estimates: Iterable[float]) -> float:
    """Return the largest recent noise estimate, apart from the spike that a rank causes when it slows down.

    A slowdown begins between two samples, so its spike covers two consecutive estimates. At least `WARMUP_SAMPLES`
    estimates always count.
    """
    known = list(estimates)
    width = min(len(known) - WARMUP_SAMPLES, 2)
    if width <= 0:
        return max(known, default=0.0)
    return min(max(known[:first] + known[first + width :]) for first in range(len(known) - width + 1))


def _measure(track: Track) -> None:
    """Update `track` with the rank's work time since the previous sample."""
    newest = track.newest
    last = track.last
    took = (newest.at - last.at) - (newest.waited - last.waited)
    work = log(max(took, 1) / track.steps)
    track.delta = work - track.work
    track.work = work
    regular = work if newest.irregular == last.irregular else log(max(track.regular_work, 1))
    track.regular_delta = regular - track.regular
    track.regular = regular
    track.samples += 1
    if track.samples <= WARMUP_SAMPLES:
        track.warmup += (work,)
        track.baseline = median(track.warmup)
    track.change = track.work - track.baseline


def _compare_with_peers(tracks: list[Track], noise: float, regular_noise: float) -> None:
    """Compare the whole work and the regular work. For each rank, the one that gives more evidence counts."""
    before = {track: track.peer_evidence for track in tracks}
    # If nothing irregular has happened, the second comparison would repeat the first.
    is_regular = noise == regular_noise and all(track.regular == track.work for track in tracks)
    measures = [("work", noise)]
    if not is_regular:
        measures.append(("regular", regular_noise))
    for measure, variation in measures:
        tracks.sort(key=attrgetter(measure))
        ordered: list[float] = list(map(attrgetter(measure), tracks))
        allowed = max(SIGMAS * spread(ordered), variation)
        for track, slower in zip(tracks, slowdowns(ordered), strict=True):
            evidence = update_evidence(before[track], slower, track.allowed(allowed))
            if measure == "work" or evidence > track.peer_evidence:
                track.by_peers = slower
                track.peer_evidence = evidence


def _compare_with_past(tracks: list[Track], noise: float, *, enabled: bool) -> None:
    known = [track for track in tracks if track.samples > WARMUP_SAMPLES]
    known.sort(key=attrgetter("change"))
    if enabled:
        for track, slower in zip(known, slowdowns([track.change for track in known]), strict=True):
            # A rank whose speed is unchanged has not slowed down, even if all other ranks became faster.
            track.by_past = min(track.change, slower) if len(known) > 1 else track.change
            track.past_evidence = update_evidence(track.past_evidence, track.by_past, track.allowed(noise))
    for track in known:
        # The baseline must not follow a slowdown, which would then become the rank's normal speed.
        if not track.past_evidence:
            track.baseline += track.change / min(track.samples, BASELINE_WINDOW)


def _describe(track: Track, stages: Mapping[int, list[Track]], settings: Settings, now: float) -> Straggler:
    """Build the report of one straggler. `stages` has the ranks that advanced in this sample, by pipeline stage."""
    # A straggler that has finished no step in this sample keeps its previous cause.
    if track.steps:
        healthy = (peer for peer in stages[track.newest.stage] if not peer.suspect)
        others = [time_breakdown(peer.last, peer.newest) for peer in islice(healthy, MAX_PEERS)]
        excess = exp(track.work) - exp(track.work - track.slower)
        names = tuple(settings.section_timeouts)
        track.cause = find_cause(time_breakdown(track.last, track.newest), others, excess, names)
    return Straggler(
        track.rank,
        exp(median_high(track.recent)),
        by_past=track.by_peers is None or track.slower > track.by_peers,
        lost_s=track.lost / 1e6,
        slow_s=now - track.since,
        cause=track.cause,
    )


def _score(slower: float) -> float:
    """Convert a slowdown to a score: 1 is full speed, 0.5 is half speed."""
    return min(exp(-slower), 1.0)


def time_breakdown(since: StepTimes, until: StepTimes) -> list[float]:
    """Return the microseconds per step spent on data loading, garbage collection and each section, in that order."""
    steps = until.step - since.step
    before = (*since.sections, *(0,) * (len(until.sections) - len(since.sections)))
    sections = (now - then for now, then in zip(until.sections, before, strict=False))
    return [
        (until.loading - since.loading) / steps,
        (until.collecting - since.collecting) / steps,
        *(spent / steps for spent in sections),
    ]


def find_cause(own: Sequence[float], others: Sequence[Sequence[float]], excess: float, names: Sequence[str]) -> str:
    """Describe the shortest part of the step that explains the slowdown, or return "" if no part does.

    own, others: the `time_breakdown` of the straggler and of its peers.
    excess: the straggler's extra work time per step, in microseconds.
    names: the section names.
    """
    found: list[tuple[float, str]] = []
    for number, (part, name) in enumerate(zip(own, (*BUILTIN_CAUSES, *names), strict=False)):
        of_peers = [peer[number] if number < len(peer) else 0.0 for peer in others]
        baseline = median(of_peers) if of_peers else 0.0
        if part - baseline >= MIN_SHARE * excess:
            cause = name
            if number >= len(BUILTIN_CAUSES):
                times = f" ({part / baseline:.2g}x)" if baseline > 0 else ""
                cause = f"in section {name}{times}"
            found.append((part, cause))
    return min(found)[1] if found else ""
