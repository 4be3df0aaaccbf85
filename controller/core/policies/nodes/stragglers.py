"""Logs each straggler when it is detected, and again when it recovers or the round ends."""

from collections.abc import Callable, Iterable

from .....protocol.control.script_requests import MEGATRON_BLOCKS
from .....protocol.host.grouping import grouped
from .....protocol.host.text import lasting
from .....protocol.log_events.faults import ScoresEvent, StragglerEvent
from ...state import wording
from ...state.doubts import Reason
from ...state.events import StragglersSearched
from ...state.job_state import JobState
from ...state.phase import JobPhase
from ...state.stragglers import Score, Scores, Straggler
from ...stragglers.bridge_report import speed_report

NORMAL = 0.95
"""A report whose scores are all above this value is logged at debug level."""


def on_search(job: JobState, event: StragglersSearched) -> None:
    """Replace the round's stragglers with the result of a new search, and log the changes."""
    if event.round != job.round.index or job.phase is not JobPhase.RUNNING:
        return
    known = job.round.stragglers.found
    found = {straggler.rank: straggler for straggler in event.found}
    _log(job, [straggler for straggler in event.found if straggler.rank not in known], _describe_start)
    _log(job, [straggler for rank, straggler in known.items() if rank not in found], _describe_recovery)
    if job.swapped:
        _clear_doubts(job, found, recovered=known.keys() - found.keys())
    if "nvrx_straggler" in str(job.script.asked.get(MEGATRON_BLOCKS, "")).split():
        _report_to_bridge(job, event)
    job.round.stragglers.found = found
    job.round.stragglers.start_s = event.start_s
    job.round.stragglers.undecided = bool(found)
    if event.scores is not None and event.scores.slowest:
        _log_scores(job, event.scores)


def _clear_doubts(job: JobState, slow: Iterable[int], *, recovered: Iterable[int]) -> None:
    """Clear a slot whose rank is fast again there, or is slow in its new slot too, and so has more work."""
    assignments = job.round.assignments
    cleared = {job.swapped.pop(rank) for rank in recovered if job.swapped.get(rank) == assignments[rank].slot}
    cleared |= {job.swapped[rank] for rank in slow if job.swapped.get(rank) not in (None, assignments[rank].slot)}
    for record in job.nodes.slots_with(Reason.STRAGGLER):
        if record.slot in cleared:
            job.nodes.clear(Reason.STRAGGLER, job.excluded_with(record))


def _report_to_bridge(job: JobState, event: StragglersSearched) -> None:
    """Send rank 0 each periodic report, and a warning as soon as a further rank is below its threshold."""
    stragglers = job.round.stragglers
    severe = [straggler for straggler in event.found if is_severe(job, straggler)]
    known = {rank for rank, straggler in stragglers.found.items() if is_severe(job, straggler)}
    if event.scores is None and all(straggler.rank in known for straggler in severe):
        return
    number = 1 if stragglers.report is None else stragglers.report.number + 1
    stragglers.report = speed_report(job, number, severe, event.scores)
    job.touch(job.round.assignments[0].agent)


def conclude(job: JobState) -> None:
    """Log and forget the stragglers at the end of a round, because their ranks may get other processes."""
    _log(job, list(job.round.stragglers.found.values()), _describe_round_end)
    job.round.stragglers.found = {}


def _log(job: JobState, stragglers: Iterable[Straggler], describe: Callable[[Straggler], str]) -> None:
    """Log one line per node, because several slow ranks on a node usually share a cause."""
    nodes = grouped((job.round.assignments[straggler.rank].node, straggler) for straggler in stragglers)
    for members in nodes.values():
        worst = max(members, key=lambda member: member.lost_s)
        record = job.round.assignments[worst.rank]
        text = describe(worst)
        if len(members) > 1:
            text = f"{wording.ranks(member.rank for member in members)}: each {text}"
        severe = describe is _describe_start and any(is_severe(job, member) for member in members)
        if severe and job.settings.on_straggler == "log" and not job.warned_of_straggler:
            text = f"{text}; not replaced (on_straggler=log)"
            job.warned_of_straggler = True
        job.log(
            StragglerEvent(
                text,
                level="warning" if severe else "info",
                rank=worst.rank if len(members) == 1 else None,
                slot=record.slot if len(members) == 1 else None,
                host=record.agent.host,
                ranks=[member.rank for member in members],
                slower=round(worst.slower, 3),
                lost_s=round(worst.lost_s, 3),
                cause=worst.cause,
            )
        )


def is_severe(job: JobState, straggler: Straggler) -> bool:
    """Whether the straggler is slow enough for a warning and for `on_straggler` to apply."""
    by_peers = job.settings.gpu_relative_perf_threshold
    by_past = job.settings.gpu_individual_perf_threshold
    return 1 / straggler.slower < float(by_past if straggler.by_past else by_peers)


def _describe_start(straggler: Straggler) -> str:
    measure = "as long as before" if straggler.by_past else "as long as its peers"
    cause = f", {straggler.cause}" if straggler.cause else ""
    return f"takes {straggler.slower:.2f}x {measure} on a step{cause}; cost {_cost(straggler)}"


def _describe_recovery(straggler: Straggler) -> str:
    return f"is no longer a straggler; it cost {_cost(straggler)}"


def _describe_round_end(straggler: Straggler) -> str:
    return f"was a straggler until the end of the round; it cost {_cost(straggler)}"


def _cost(straggler: Straggler) -> str:
    return f"{lasting(straggler.lost_s)} in {lasting(straggler.slow_s)}"


def _log_scores(job: JobState, scores: Scores) -> None:
    """Log the ranks' speeds in one line, with the full scores as JSON fields."""
    # A slow rank's cost counts only once it is known as a straggler, so a cost of 0 would contradict its speed.
    period = f"in the last {lasting(scores.seconds)}, no rank was slow for long enough to count as a straggler"
    if scores.lost_s:
        period = f"stragglers cost {lasting(scores.lost_s)} in {lasting(scores.seconds)}"
    slowest = ", ".join(map(_format_score, scores.slowest))
    fastest = ", ".join(map(_format_score, scores.fastest))
    normal = all((score.relative or 1.0) > NORMAL and (score.individual or 1.0) > NORMAL for score in scores.slowest)
    job.log(
        ScoresEvent(
            f"{period}; relative speeds: {slowest}{' ... ' if fastest else ''}{fastest}",
            level="debug" if normal and not scores.lost_s else "info",
            lost_s=round(scores.lost_s, 3),
            ranks=scores.ranks,
            slowest=scores.slowest,
            fastest=scores.fastest,
        )
    )


def _format_score(score: Score) -> str:
    """Format a rank and its score as `rank 5 at 71 %`."""
    value = score.relative if score.relative is not None else score.individual
    if value is None:
        return f"rank {score.rank} unknown"
    return f"rank {score.rank} at {value * 100:.0f} %"
