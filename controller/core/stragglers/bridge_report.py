"""Words a report of the ranks' speeds as Megatron Bridge does, for the logger that the script has named.

Scripts connect that logger to alerts and trackers, which may parse its text.
"""

from collections.abc import Iterator, Sequence

from ....protocol.control.rank_orders import SpeedReport
from ..state.job_state import JobState
from ..state.stragglers import Scores, Straggler

MOST_LISTED = 100
"""The most ranks at each end of a table, so that a report fits into one message to a rank."""


def speed_report(job: JobState, number: int, severe: Sequence[Straggler], scores: Scores | None) -> SpeedReport:
    """severe: the stragglers below their threshold. scores: None between the periodic reports."""
    warnings = tuple(_warnings(job, severe))
    if scores is None:
        return SpeedReport(number, warnings)
    return SpeedReport(number, warnings, tuple(_tables(job, scores)), tuple(_summaries(scores)))


def _warnings(job: JobState, severe: Sequence[Straggler]) -> Iterator[str]:
    for by_past, description in ((False, "have worse relative performance"), (True, "performance dropped")):
        ranks = sorted(straggler.rank for straggler in severe if straggler.by_past == by_past)
        names = ", ".join(f"StragglerId(rank={rank}, node={job.round.assignments[rank].node!r})" for rank in ranks)
        if names:
            yield f"STRAGGLER DETECTION WARNING: Some GPUs {description}. Affected ranks: {{{names}}}"


def _tables(job: JobState, scores: Scores) -> Iterator[str]:
    listed = (*scores.slowest, *scores.fastest)
    relative = [(score.relative, score.rank) for score in listed if score.relative is not None]
    individual = [(score.individual, score.rank) for score in listed if score.individual is not None]
    most = min(job.settings.num_gpu_perf_scores_to_print, MOST_LISTED)
    for baseline, entries in (("relative", relative), ("individual", individual)):
        rows = [
            f"  Rank={rank} Node={job.round.assignments[rank].node} Score={score:.2f}\n"
            for score, rank in sorted(entries)
        ]
        if not rows:
            continue
        if scores.ranks > 2 * most:
            share = f"{most}/{scores.ranks} ranks:\n"
            rows = [f" Worst performing {share}", *rows[:most], f" Best performing {share}", *rows[::-1][:most]]
        yield f"GPU {baseline} performance:\n{''.join(rows)}"


def _summaries(scores: Scores) -> Iterator[str]:
    for name, summary in (("gpu_relative_perf", scores.relative), ("gpu_individual_perf", scores.individual)):
        if summary is not None:
            values = {f"{name}/min": summary.least, f"{name}/median": summary.median, f"{name}/max": summary.most}
            yield f"{name} scores: {values}"
