"""The Prometheus metrics of a job's model. Their names and labels are a released interface.

Every label other than `perdure_job` has a fixed set of values, so no rank, node or message ever becomes a time series.
A value that is unknown has no sample.
"""

from collections import Counter
from collections.abc import Iterator, Mapping

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric

from ...protocol.faults import FaultKind
from ..model.incidents import ATTEMPT_LOST
from ..model.types import HealthState, JobModel

JOB_LABEL = "perdure_job"
"""Prometheus reserves `job` for the name of the scrape configuration."""


def job_metrics(model: JobModel) -> Iterator[Metric]:
    def metric(name: str, meaning: str, values: Mapping[str, float | None] | float | None, label: str = "") -> Metric:
        kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        family = kind(f"perdure_{name}", meaning, labels=[JOB_LABEL, label] if label else [JOB_LABEL])
        for key, value in values.items() if isinstance(values, Mapping) else [("", values)]:
            if value is not None:
                family.add_metric([model.job, key], value)
        return family

    states = {state.value: float(state is model.health.state) for state in HealthState}
    yield metric("health", "1 for the job's current state, and 0 for all others.", states, "state")
    yield metric("attempt", "The number of the current attempt.", model.attempt)
    yield metric("round", "The number of the current round.", model.round)
    yield metric("step", "The step of the latest ping.", model.step)
    yield metric("step_duration_seconds", "The recent time per step.", model.step_s)
    yield metric("last_progress_timestamp_seconds", "The Unix time of the latest ping.", model.progress_at)
    yield metric("world_size", "The number of ranks that train.", model.world_size)
    yield metric("hot_spares", "The number of hot spares.", model.spares)
    standings = {name: sum(each.standing == name for each in model.nodes) for name in ("doubted", "excluded")}
    yield metric("bad_nodes", "The number of nodes that get ranks last, or none.", standings, "standing")
    slowest = max((each.ratio for each in model.slowest), default=None)
    yield metric("slowest_rank_ratio", "The slowest rank's work time per step, divided by the median.", slowest)

    yield metric("goodput_ratio", "The productive share of the job's wall time.", model.goodput.ratio)
    # A gauge, because later evidence moves time between parts, as when a stall turns out to be a hang.
    parts = {part.value: seconds for part, seconds in model.goodput.seconds.items()}
    yield metric("wall_time_seconds", "The job's wall time so far, by what it was spent on.", parts, "part")

    counts = Counter(each.kind for each in model.incidents)
    kinds = {kind: counts[kind] for kind in (*(each.value for each in FaultKind), ATTEMPT_LOST)}
    yield metric("incidents_total", "The number of incidents.", len(model.incidents))
    # Also a gauge, because the kind of an incident may be corrected.
    yield metric("incidents_by_kind", "The number of incidents, by the kind of their root cause.", kinds, "kind")
    lost = sum(each.from_step - each.to_step for each in model.rollbacks)
    has_steps = model.goodput.ratio is not None
    is_known = lost > 0 or all(e.lost_steps is not None or (has_steps and e.step is None) for e in model.incidents)
    yield metric("lost_steps_total", "The number of steps that were rolled back.", lost if is_known else None)
    yield metric("controller_failovers_total", "How often a new controller has taken over.", len(model.failovers))
    yield metric("repeatedly_failing_nodes", "The nodes that caused several incidents.", len(model.repeated_nodes))

    yield metric("resumes_total", "The number of resumes, by the result of their check.", model.resume_counts, "result")
    is_inexact = model.exactness.inexact_step is not None
    is_doubted = model.exactness.doubted_step is not None
    yield metric("training_not_exact", "1 if any resume of the training was not exact.", float(is_inexact))
    yield metric("training_may_not_be_exact", "1 if a resume has lost a change that may matter.", float(is_doubted))

    used = {each.setting: each.used for each in model.budgets}
    limits = {each.setting: each.limit for each in model.budgets}
    yield metric("budget_used", "The use of each limit on restarts.", used, "setting")
    yield metric("budget_limit", "The value of each limit on restarts that is not off.", limits, "setting")

    newest = model.newest_checkpoints.items()
    steps = {tier: each.step for tier, each in newest}
    times = {tier: each.at for tier, each in newest}
    yield metric("checkpoint_step", "The step of the newest usable checkpoint.", steps, "tier")
    yield metric("checkpoint_timestamp_seconds", "The Unix time of the newest usable checkpoint.", times, "tier")
    failed = {tier: model.failed_saves.get(tier) for tier in ("local", "durable")}
    totals = {tier: each.count if each else 0 for tier, each in failed.items()}
    failing = {tier: float(each is not None and each.is_failing) for tier, each in failed.items()}
    yield metric("checkpoint_failures_total", "The number of checkpoints that failed or were skipped.", totals, "tier")
    yield metric("checkpoint_failing", "1 from a failed checkpoint until a later one is stored.", failing, "tier")
