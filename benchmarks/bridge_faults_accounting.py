"""The faults of `bridge_faults.py`, and the figures that follow from a job's events. No IO.

A step is *new* if the job has never finished it before. A fault loses the seconds until the restarted job has
finished a new step, which includes the steps that it repeats.
"""

import statistics
from collections.abc import Sequence
from typing import Any, NamedTuple

from harness import Event

RANKS = 2
SAVE_INTERVAL = 20
LOCAL_INTERVAL = 5
HEALTHY_STEPS = range(11, 31)
"""A whole save interval before the first fault."""

KINDS = {"kill": "SIGKILL", "exception": "exception", "hang": "hang", "node": "lost node", "preemption": "preemption"}
ROUNDS = ((32, 39, 44, 47, 53), (59, 62, 67, 74))
"""The step of each kind of fault in each round. On average, each kind comes in the middle of a local interval.

There is only one preemption, because its launch costs all imports again. That launch replaces the spare that the lost
node has used up. A hang comes at least five steps after the fault before, because perdure allows a restarted job's
first steps more time.
"""
QUICK_ROUND = (7, 8, 13, 15, 16)
DEAD_PORT = "port"
DEAD_PORT_STEP = 28
QUICK_DEAD_PORT_STEP = 8
"""A dead port has a job of its own, because it needs a spare, and some systems never get past it."""
STOPPING_STEPS = 4
"""A preempted job is expected to finish at most so many further steps."""

Row = dict[str, Any]
"""What is stored of a system's job: the result of `account`, and the options that affect it."""


class Fault(NamedTuple):
    step: int
    kind: str


def planned_faults(rounds: Sequence[Sequence[int]]) -> list[Fault]:
    return [Fault(step, kind) for steps in rounds for step, kind in zip(steps, KINDS, strict=False)]


def first_new_steps(faults: Sequence[Fault]) -> list[int]:
    """Return all steps that can be the first new one of a launch or a recovery."""
    steps = [1]
    for step, kind in faults:
        further = STOPPING_STEPS if kind == "preemption" else 0
        steps += range(step, step + further + 1)
    return steps


def recovery_of(fault: Event, events: Sequence[Event]) -> dict[str, float] | None:
    """Return the seconds that `fault` has lost and the steps that were repeated, or None before its first new step."""
    started = next((each["t"] for each in events if each["kind"] == "start" and each["t"] > fault["t"]), None)
    if started is None:
        return None
    steps = [each for each in events if each["kind"] == "step"]
    reached = max(each["step"] for each in steps if each["t"] < started)
    for repeated, step in enumerate(each for each in steps if each["t"] > started):
        if step["step"] > reached:
            return {"seconds": round(step["t"] - fault["t"], 3), "repeated_steps": repeated}
    return None


def undisturbed_steps(events: Sequence[Event]) -> dict[int, float]:
    """Return the seconds of each step outside the recoveries, with the checkpoint before it and without any hold."""
    seconds: dict[int, float] = {}
    since: float | None = None
    for event in events:
        if event["kind"] in ("fault", "start"):
            since = None
        elif event["kind"] == "released":
            since = event["t"]
        elif event["kind"] == "step" and since is not None:
            seconds[event["step"]] = event["t"] - since
            since = event["t"]
    return seconds


def mean_ms(seconds: Sequence[float]) -> float | None:
    return round(1e3 * statistics.fmean(seconds), 1) if seconds else None


def account(events: Sequence[Event], failed: Sequence[int]) -> Row:
    """Return a job's figures. `failed` has the steps of the faults after which the benchmark had to launch it again."""
    steps = undisturbed_steps(events)
    healthy = [steps[step] for step in HEALTHY_STEPS] if steps.keys() >= set(HEALTHY_STEPS) else []
    faults = []
    for fault in (each for each in events if each["kind"] == "fault"):
        if fault["step"] in failed:
            faults.append({"kind": fault["fault"], "step": fault["step"], "failed": True})
        elif recovery := recovery_of(fault, events):
            faults.append({"kind": fault["fault"], "step": fault["step"], "failed": False, **recovery})
    return {
        "before_faults_ms": mean_ms(healthy),
        "between_faults_ms": mean_ms([seconds for step, seconds in steps.items() if step >= HEALTHY_STEPS.stop]),
        "faults": faults,
        "digests": {f"{each['step']}/{each['rank']}": each["digest"] for each in events if each["kind"] == "digest"},
    }


def has_same_bits(row: Row, reference: Row | None) -> bool | None:
    """Return whether all of a job's digests are those of the undisturbed training, or None if that is unknown."""
    expected = reference["digests"] if reference else {}
    if any(expected.get(key, digest) != digest for key, digest in row["digests"].items()):
        return False
    return True if row["digests"] and row["digests"].keys() <= expected.keys() else None
