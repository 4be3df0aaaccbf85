"""Computes the figures of `gpu.py` from the events of its jobs, and compares the jobs. Pure."""

import statistics
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import NamedTuple

from gpu_jobs import MEASURED_SAVES, Plan
from harness import Event

WARM_UP_STEPS = 3
Figures = dict[str, float]
"""A job's figures by name. The end of a name gives the unit."""


def figures_of(plan: Plan, events: Sequence[Event]) -> Figures:
    """Return a job's figures, except for those of memory."""
    healthy = list(takewhile(lambda event: event["kind"] != "fault", events))
    ends = {event["step"]: event["t"] for event in healthy if event["kind"] == "step"}
    built = next(event for event in events if event["kind"] == "built")
    step_s = _usual_step_s(ends, plan.interval or plan.last_step)
    figures = {"state_bytes": built["state_bytes"], "step_s": step_s}
    if plan.interval:
        first_measured = plan.interval * (1 + plan.first_saves)
        last = min(max(ends), plan.last_step)
        figures["checkpoint_s"] = _lost_s(ends, first_measured, last, step_s) / MEASURED_SAVES
        figures["first_checkpoints_s"] = _lost_s(ends, plan.interval, first_measured, step_s)
    for index, event in enumerate(events):
        if event["kind"] == "fault":
            figures |= _recovery(event, events[index:])
        if event["kind"] == "relaunch":
            figures["relaunch_restore_s"] = _restore_s(events[index:])
        if event["kind"] == "probes":
            figures |= event["figures"]
    return figures


def _usual_step_s(ends: Mapping[int, float], last: int) -> float:
    steps = [step for step in ends if WARM_UP_STEPS <= step <= last]
    return statistics.median((ends[later] - ends[step]) / (later - step) for step, later in pairwise(steps))


def _lost_s(ends: Mapping[int, float], first: int, last: int, step_s: float) -> float:
    """Return how much longer than usual the training has taken from the end of one step to that of another."""
    return ends[last] - ends[first] - (last - first) * step_s


def _recovery(fault: Event, events: Sequence[Event]) -> Figures:
    kind = fault["fault"]
    starts = [event for event in events if event["kind"] == "begins"]
    caught_up = next(event for event in starts if event["step"] == fault["step"])
    # The first step of a process is slow, so the recovery lasts at least until its end.
    first_end = next(event for event in events if event["kind"] == "step")
    return {
        f"{kind}_s": max(caught_up["t"], first_end["t"]) - fault["t"],
        f"{kind}_repeated_steps": fault["step"] - starts[0]["step"],
        f"{kind}_restore_s": _restore_s(events),
    }


def _restore_s(events: Sequence[Event]) -> float:
    """Return the time of the first restore among `events`. Bridge has a timer for it."""
    built = next(event for event in events if event["kind"] == "built")
    if "load_s" in built:
        return built["load_s"]
    return next(event for event in events if event["kind"] == "begins")["t"] - built["t"]


class Comparison(NamedTuple):
    """A row of the table. `ours` and `peer` name a job and one of its figures, and `aim` limits their ratio."""

    cost: str
    ours: tuple[str, str]
    peer: tuple[str, str]
    aim: float | None = None


def _same(cost: str, figure: str, ours: str, peer: str, aim: float | None = None) -> Comparison:
    return Comparison(cost, (ours, figure), (peer, figure), aim)


OWN_WRITER = "perdure-standby"
MEGATRONS_WRITER = "perdure-standby-megatrons-writer"
HEALTHY = _same("a healthy step", "step_s", "perdure", "torchrun", 1.002)
STANDBYS = [
    _same("a standby checkpoint", "checkpoint_s", OWN_WRITER, "nvrx-local", 0.2),
    _same("the same with Megatron's writer", "checkpoint_s", MEGATRONS_WRITER, "nvrx-local", 0.2),
    _same("host memory with standby checkpoints", "host_per_byte", OWN_WRITER, "nvrx-local"),
]
DURABLE = [
    _same("a durable checkpoint", "checkpoint_s", "perdure", "async-save", 0.5),
    Comparison("a restore from save", ("perdure", "relaunch_restore_s"), ("async-save", "kill_restore_s"), 0.5),
    _same("host memory with durable checkpoints", "host_per_byte", "perdure", "async-save"),
    _same("extra GPU memory with durable checkpoints", "extra_gpu_per_byte", "perdure", "async-save"),
]
COMPARISONS = {
    "bridge": [
        HEALTHY,
        *STANDBYS,
        _same("extra GPU memory with standby checkpoints", "extra_gpu_per_byte", OWN_WRITER, "nvrx-local"),
        *DURABLE,
        _same("a restore from memory", "kill_restore_s", MEGATRONS_WRITER, "nvrx-local", 0.5),
        _same("an exception", "exception_s", "perdure", "nvrx-local", 0.5),
        _same("a kill", "kill_s", "perdure", "nvrx-local", 0.5),
    ],
    "experts": STANDBYS,
    "loop": [
        HEALTHY,
        _same("a short healthy step", "step_s", "perdure-short-steps", "torchrun-short-steps", 1.02),
        _same("a standby checkpoint", "checkpoint_s", OWN_WRITER, "async-save"),
        *DURABLE,
        _same("a restore from memory", "kill_restore_s", "perdure", "async-save", 0.5),
        _same("an exception", "exception_s", "perdure", "async-save", 0.5),
        _same("a kill", "kill_s", "perdure", "async-save", 0.5),
    ],
}


def table(part: str, jobs: Mapping[str, Figures]) -> Iterator[Sequence[str]]:
    """Yield the header and the rows of a part. A row is left out if one of its jobs has no figures."""
    yield "cost", "perdure", "peer", "that peer's job", "ratio", "aim"
    for row in COMPARISONS[part]:
        ours, peer = (jobs.get(job, {}).get(figure) for job, figure in (row.ours, row.peer))
        if ours is None or peer is None:
            continue
        unit = "s" if row.ours[1].endswith("_s") else "per byte of state"
        ratio = aim = ""
        if peer > 0:
            ratio = f"{ours / peer:.3f}"
        if row.aim is not None:
            aim = f"{row.aim:g}, {'met' if ours <= row.aim * peer else 'missed'}"
        yield row.cost, f"{ours:.4g} {unit}", f"{peer:.4g}", row.peer[0], ratio, aim
