"""Compare the sensitivity, latency and false alarm rate of straggler detection: perdure and nvidia-resiliency-ext.

Both evaluate the same synthetic traces of each rank's work time per step, about 1 s. perdure receives the times with
heartbeats every 30 s. The peer reports every 300 s, as configured in Megatron Bridge, from the medians that its
detector would take from GPU kernel times. The overhead on a training loop is measured with real single-rank
collectives.
"""

import math
import statistics
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import systems
from agent_events import Crowd
from harness import Row, argument_parser, parse_options, progress, report
from peer_packages import NVRX

from perdure.controller.core.stragglers.search import StragglerDetector
from perdure.protocol.reports.step_times import StepTimes
from perdure.protocol.settings import Settings
from perdure.worker_runtime.collectives.hooks import TorchHooks
from perdure.worker_runtime.collectives.waits import Waits
from perdure.worker_runtime.shared.beat_page import BeatPage

Trace = Any
"""An array of work times in seconds, with shape (steps, ranks)."""

HEARTBEAT, REPORT = 30, 300
"""Steps between perdure's heartbeats, and between the peer's reports."""
STEPS = 2 * REPORT
SLOWDOWNS = (1.05, 1.06, 1.07, 1.08, 1.1, 1.12, 1.15, 1.2, 1.25, 1.3, 1.35, 1.4, 1.5, 2.0)


class Alarm(NamedTuple):
    """A rank was reported as a straggler after `step` steps."""

    step: int
    rank: int


def perdure_alarms(trace: Trace) -> Iterator[Alarm]:
    steps, ranks = trace.shape
    per_agent = min(ranks, 8)
    crowd = Crowd(ranks // per_agent, per_agent, Settings(granularity="rank"))
    crowd.form()
    search, known = StragglerDetector(), set[int]()
    at, own = np.cumsum(trace.max(axis=1)), np.cumsum(trace, axis=0)
    for step in range(HEARTBEAT - 1, steps, HEARTBEAT):
        for number, name in enumerate(crowd.agents):
            times = [
                StepTimes(
                    index, 0, step, int(1e6 * at[step]), int(1e6 * (at[step] - own[step, number * per_agent + index]))
                )
                for index in range(per_agent)
            ]
            found = search.receive(crowd.job.state, name, times, float(at[step]))
            if found is not None:
                now = {each.rank for each in found.found}
                yield from (Alarm(step + 1, rank) for rank in now - known)
                known = now


def nvrx_alarms(trace: Trace) -> Iterator[Alarm]:
    from nvidia_resiliency_ext.attribution.straggler.reporting import Report, ReportGenerator
    from nvidia_resiliency_ext.attribution.straggler.statistics import Statistic

    steps, ranks = trace.shape
    scorers = [ReportGenerator(("relative_perf_scores", "individual_perf_scores")) for _ in range(ranks)]
    known = set[int]()
    for step in range(REPORT, steps + 1, REPORT):
        part = trace[step - REPORT : step]
        medians, means = np.median(part, axis=0), part.mean(axis=0)
        relative, individual = dict[int, float](), dict[int, float]()
        for rank, scorer in enumerate(scorers):
            summary = {"work": {Statistic.MED: medians[rank], Statistic.AVG: means[rank], Statistic.NUM: REPORT}}
            scorer._update_local_min_times(summary, {})
            relative[rank] = scorer._compute_gpu_perf_score(summary, {"work": medians.min()})
            individual[rank] = scorer._compute_gpu_perf_score(summary, scorer.min_local_kernel_times)
        nodes = dict.fromkeys(range(ranks), "node")
        found = Report(relative, {}, individual, {}, nodes, {}, {}, 0.0, True, 0).identify_stragglers()
        now = {each.rank for each in found["straggler_gpus_relative"] | found["straggler_gpus_individual"]}
        yield from (Alarm(step, rank) for rank in now - known)
        known = now


Side = Callable[[Trace], Iterator[Alarm]]


def noisy(ranks: int, steps: int, seed: int, noise: float = 0.03) -> Trace:
    return np.random.default_rng(seed).normal(1.0, noise, (steps, ranks)).clip(0.1)


def uneven(ranks: int, steps: int, seed: int) -> Trace:
    """Simulate variable sequence lengths: in each step, some ranks have two or three times the work of others."""
    return np.random.default_rng(seed).lognormal(0.0, 0.4, (steps, ranks))


def found_after(side: Side, ranks: int, slowdown: float, seed: int) -> int | None:
    """Return the steps until the slow rank was detected, or None if it was missed or there was a false alarm."""
    trace = noisy(ranks, 2 * STEPS, seed)
    trace[STEPS:, ranks // 2] *= slowdown
    alarms = list(side(trace))
    right = bool(alarms) and {alarm.rank for alarm in alarms} == {ranks // 2} and alarms[0].step > STEPS
    return alarms[0].step - STEPS if right else None


def smallest(side: Side, ranks: int, runs: int) -> float:
    """Return the smallest slowdown, in percent, that is detected in every run."""
    for slowdown in SLOWDOWNS:
        if all(found_after(side, ranks, slowdown, seed) for seed in range(runs)):
            return round(100 * (slowdown - 1), 1)
    raise SystemExit(f"even a {SLOWDOWNS[-1]:g}x slowdown was not detected")


def false_alarms(side: Side, interval: int, make: Callable[[int, int, int], Trace], reports: int) -> float:
    """Return the false alarms per 1,000 reports, with 8 ranks."""
    alarms = sum(1 for _ in side(make(8, reports * interval, 7)))
    return 1000 * alarms / reports


def cost_of_a_step(runs: int) -> tuple[list[float], list[float]]:
    """Return the CPU microseconds that wait timing adds to a backward pass plus an all_reduce, and the time without it.

    Each value comes from the medians of alternating blocks with and without the hooks.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        import torch
        import torch.distributed as dist

    page = BeatPage.create()
    page.begin_round(0, Settings())
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    weight, more, bare = torch.ones(8, requires_grad=True), list[float](), list[float]()

    def block() -> float:
        spent: list[int] = []
        for _ in range(300):
            began = time.thread_time_ns()
            (weight * 2).sum().backward()
            dist.all_reduce(weight.grad)
            spent.append(time.thread_time_ns() - began)
        return statistics.median(spent) / 1000

    for _ in range(runs):
        bare.append(block())
        hooks = TorchHooks(makers=Waits(page).makers)
        hooks.install()
        more.append(block() - bare[-1])
        hooks.remove()
    dist.destroy_process_group()
    page.close()
    return more, bare


def main() -> int:
    parser = argument_parser("Measure the sensitivity, latency and overhead of straggler detection.")
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 8, 64, 1024])
    parser.add_argument("--runs", type=int, default=10)
    options = parse_options(parser, ranks=[2, 8], runs=3)
    NVRX.activate()
    ranks, runs = options.ranks, options.runs
    name, rows = systems.peer_name("nvrx"), list[Row]()
    for size in ranks:
        progress(f"{size} ranks")
        ours, peer = smallest(perdure_alarms, size, runs), smallest(nvrx_alarms, size, runs)
        rows.append(Row(f"ranks={size}", "smallest slowdown found", "%", [ours], [peer], name))
        after = [
            [float(found_after(side, size, 1.5, seed) or math.inf) for seed in range(runs)]
            for side in (perdure_alarms, nvrx_alarms)
        ]
        rows.append(Row(f"ranks={size} 50 % slower", "found after", "steps", *after, name))
    reports = 200 if options.quick else 5000
    for case, make in (("3 % noise", noisy), ("uneven data", uneven)):
        progress(case)
        ours, peer = (
            false_alarms(perdure_alarms, HEARTBEAT, make, reports),
            false_alarms(nvrx_alarms, REPORT, make, reports),
        )
        rows.append(Row(f"{case} ranks=8", "false alarms in 1,000", "", [ours], [peer], name))
    rows.append(Row("all_reduce and backward", "CPU added", "us", *cost_of_a_step(3 * runs), "all of it"))
    report("stragglers", rows, options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
