"""Turns the events of one job of `goodput.py` into its steps per seed and the cost of each fault. No IO.

A step is *finished* when the last rank finishes it for the first time. The time that a fault loses is the time between
the steps that are finished before and after it, minus one normal step of the same job. It has four parts:

- `system`: from the fault until all ranks have restored their state, without the build. `restore` is a part of it.
- `build`: the script's build of the model, the optimizer and the loader.
- `warm_up`: what the first step takes beyond a normal one.
- `repeated`: the unfinished step, and the finished steps that run again.

The slowest rank ends each part. What the following steps lose, for example to the start of a new spare, is `later`.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from goodput_workloads import RANKS
from harness import Event


class Injected(NamedTuple):
    seed: int
    t: float


class Observed(NamedTuple):
    """What the benchmark saw of a job. The times are those of the monotonic clock.

    events: the trainers' events, in time order.
    settled, began: the start of the quiet steps, and of the first stretch. A step was finished at both times.
    failure: why the job did not report its weights.
    """

    events: list[Event]
    injected: list[Injected]
    settled: float
    began: float
    ended: float
    failure: str | None = None


def finish_times(events: Sequence[Event]) -> dict[int, float]:
    """Return when each step was finished, in the order of the steps."""
    first: dict[int, dict[int, float]] = {}
    for event in events:
        if event["kind"] == "step":
            first.setdefault(event["step"], {}).setdefault(event["rank"], event["t"])
    return {step: max(ranks.values()) for step, ranks in sorted(first.items()) if len(ranks) == RANKS}


def latest_weights(events: Sequence[Event]) -> dict[str, Any]:
    """Return the last step whose weights all ranks have reported, with the digest of each rank, or nothing."""
    digests = {(event["step"], event["rank"]): event["digest"] for event in events if event["kind"] == "weights"}
    for step, _ in sorted(digests, reverse=True):
        if all((step, rank) in digests for rank in range(RANKS)):
            return {"step": step, "digests": [digests[step, rank] for rank in range(RANKS)]}
    return {}


def progress(finished: dict[int, float], moment: float) -> float:
    """Return the steps that are finished at `moment`, with the elapsed share of the time until the next one."""
    steps, times = list(finished), list(finished.values())
    after = bisect_right(times, moment)
    if after == len(times):
        return steps[-1]
    share = (moment - times[after - 1]) / (times[after] - times[after - 1])
    return steps[after - 1] + share * (steps[after] - steps[after - 1])


def cost_of(events: Sequence[Event], fault: float, until: float, step_s: float) -> dict[str, Any] | None:
    """Return the milliseconds and the counts of one fault, or None if no new step was finished after it.

    Args:
        until: the time of the next fault, or the end of the last stretch.
    """
    finished = finish_times(events)
    entered = next((event["t"] for event in events if event["kind"] == "enter" and event["t"] > fault), None)
    if entered is None:
        return None
    before = max(step for step, t in finished.items() if t < entered)
    after = min((step for step in finished if step > before), default=None)
    recovery = [event for event in events if event["t"] >= entered]
    resumed = min(finish_times(recovery).values(), default=None)
    if after is None or resumed is None:
        return None

    def last(kind: str) -> float:
        return max((event["t"] for event in recovery if event["kind"] == kind and event["t"] < resumed), default=fault)

    lost_s = finished[after] - finished[before] - (after - before) * step_s
    build_s = last("built") - last("joined")
    system_s = last("restored") - fault - build_s
    warm_up_s = resumed - last("restored") - step_s
    latest = max((step for step, t in finished.items() if step > after and t <= until), default=after)
    seconds = {
        "lost": lost_s,
        "system": system_s,
        "restore": last("restored") - last("built"),
        "build": build_s,
        "warm_up": warm_up_s,
        "repeated": lost_s - system_s - build_s - warm_up_s,
        "later": finished[latest] - finished[after] - (latest - after) * step_s,
        "next_step": resumed - fault,
    }
    own = [event for event in recovery if event["t"] <= max(until, finished[after])]
    kinds = Counter(event["kind"] for event in own)
    return {f"{name}_ms": round(1e3 * value, 1) for name, value in seconds.items()} | {
        "builds": kinds["built"],
        "graphs": sum(event.get("graphs", 0) for event in own),
        "repeated_steps": sum(step <= before for step in finish_times(own)),
    }


def account(observed: Observed, seeds: Sequence[int], stretch_s: float) -> dict[str, Any]:
    """Return the measurements of a job.

    Returns:
        `step_ms`: the mean of the quiet steps, with their checkpoints, or of all stretches if there are no quiet steps.
        `stretches`: for each seed whose stretch has ended, its `steps` and the cost of its `faults`. `injected` also
        counts the faults after which the job finished no new step. `weights`: see `latest_weights`.
    """
    finished = finish_times(observed.events)
    end = min(observed.began + len(seeds) * stretch_s, observed.ended)
    quiet_until = observed.began if observed.began > observed.settled else end
    step_s = (quiet_until - observed.settled) / (progress(finished, quiet_until) - progress(finished, observed.settled))
    untils = [*(fault.t for fault in observed.injected), end][1:]
    costs = [
        (fault.seed, cost_of(observed.events, fault.t, until, step_s))
        for fault, until in zip(observed.injected, untils, strict=True)
    ]
    stretches: list[dict[str, Any]] = []
    for position, seed in enumerate(seeds):
        since = observed.began + position * stretch_s
        if since + stretch_s > observed.ended:
            break
        steps = progress(finished, since + stretch_s) - progress(finished, since)
        own = [cost for fault_seed, cost in costs if fault_seed == seed]
        faults = [cost for cost in own if cost is not None]
        stretches.append({"seed": seed, "steps": round(steps, 3), "injected": len(own), "faults": faults})
    return {
        "step_ms": round(1e3 * step_s, 2),
        "stretch_s": stretch_s,
        "stretches": stretches,
        "weights": latest_weights(observed.events),
        "failure": observed.failure,
    }
