"""Repeats some of the job's log lines in the words that users of Megatron's resiliency guide search for.

A feature gets its lines only if the script has enabled its block, as in Megatron. Every line is derived from one that
the job has just logged, so it is true for the same reason. The lines about checkpoints are printed by rank 0, where
Megatron prints them (`megatron_writer/save_lines.py` in its adapter). Rank 0 also gets the reports of
speeds, for the script's own logger (`controller/core/stragglers/bridge_report.py`).

The console shows only the lines that the guide tells its readers to look for: the section timeouts when the training
starts, and the reports of each rank's performance. The others repeat a line that the console already has, so only the
log files get them.
"""

from collections.abc import Iterator, Mapping, Sequence

from ...protocol.config.knobs import show
from ...protocol.control.script_requests import MEGATRON_BLOCKS
from ...protocol.log_events.faults import MegatronEvent
from ..core.state.commands import Log
from ..core.state.job_state import JobState
from ..core.state.stragglers import Score

FAULT_TOLERANCE = "[FaultTolerance]"


def megatron_lines(job: JobState, log: Log) -> list[Log]:
    """Return the lines that follow `log`. `job` is the state after the batch of events that has produced `log`."""
    blocks = str(job.script.asked.get(MEGATRON_BLOCKS, "")).split()
    events: list[MegatronEvent] = []
    if "ft" in blocks:
        events += _about_fault_tolerance(job, log)
    if "nvrx_straggler" in blocks and log.round == job.round.index:  # a later round may have other nodes
        # A straggler that stops the job takes the place of the report, which may never come.
        is_report = log.event == "scores" or job.settings.on_straggler == "stop"
        events += map(MegatronEvent if is_report else _echo, _about_speeds(job, log))
    return [Log.of(event, log.round) for event in events]


def _echo(text: str) -> MegatronEvent:
    """Return a line that only the log files get."""
    return MegatronEvent(text, brief="")


def _about_fault_tolerance(job: JobState, log: Log) -> Iterator[MegatronEvent]:
    if log.event == "running":
        yield MegatronEvent(f"{FAULT_TOLERANCE} {_timeouts(job)}")
    if log.event == "hang":
        diagnosis = log.text.partition("\n")[0]
        yield _echo(f"{FAULT_TOLERANCE} hang detected: {diagnosis}")
    if log.event == "recovered":
        yield _echo(f"{FAULT_TOLERANCE} restarted the training after a fault ({log.fields['kind']})")
        yield _echo(f"{FAULT_TOLERANCE} {_timeouts(job)}")
    if log.event == "learned":
        yield _echo(f"{FAULT_TOLERANCE} {log.text}")


def _timeouts(job: JobState) -> str:
    """Describe the timeouts of the current round, which earlier runs may have learned."""
    settings = job.settings
    if job.round.limits is not None:
        settings = job.round.limits.applied_to(settings)
    limits = settings.section_timeouts
    sections = ", ".join(f"{name} {show(limit_s)}" for name, limit_s in limits.items())
    return f"section timeouts: {sections}; out of section: {show(settings.rank_out_of_section_timeout)}"


def _about_speeds(job: JobState, log: Log) -> Iterator[str]:
    scores = _scores_in(job, log)
    if job.settings.calc_relative_gpu_perf:
        yield from _report(job, "relative", {score.rank: score.relative for score in scores})
    if job.settings.calc_individual_gpu_perf:
        yield from _report(job, "individual", {score.rank: score.individual for score in scores})


def _scores_in(job: JobState, log: Log) -> Sequence[Score]:
    """Return the scores of a periodic report or of stragglers, which may stop the job before its first report."""
    if log.event == "scores":
        return [*log.fields["slowest"], *log.fields["fastest"]]
    if log.event != "straggler":
        return ()
    scores: list[Score] = []
    for rank in log.fields.get("ranks", ()):
        straggler = job.round.stragglers.found.get(rank)
        if straggler is None:  # it has recovered
            continue
        if straggler.by_past:
            scores.append(Score(rank, relative=None, individual=1 / straggler.slower))
        else:
            scores.append(Score(rank, relative=1 / straggler.slower, individual=None))
    return scores


def _report(job: JobState, baseline: str, scores: Mapping[int, float | None]) -> Iterator[str]:
    """Yield the line for one baseline, unless no rank has a score for it."""
    entries: list[str] = []
    for rank, score in scores.items():
        if score is not None:
            entries.append(f"Rank={rank} Node={job.round.assignments[rank].node} Score={score:.2f}")
    if entries:
        yield f"GPU {baseline} performance: {', '.join(entries)} (from step times; no GPU was profiled)"
