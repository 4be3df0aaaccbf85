"""Converts a job's model to the JSON trace event format, which Perfetto and chrome://tracing open.

The trace has one process, with a track for what the time was spent on, for incidents, for each checkpoint tier and
for the controller, and counters for the step and the slowest rank. Times count from the start of the job.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from ...protocol.host.text import clean, clip, shortened
from ..model.types import PART_LABELS, JobModel
from ..views.frames import without_own_frames
from ..views.words import date_and_time

TRACKS = ("time", "incidents", "steps back", "durable checkpoints", "local checkpoints", "controller")
STACK_LIMIT = 4000


TraceEvent = dict[str, Any]


def encode_trace(model: JobModel) -> bytes:
    events = [*_names(model), *_periods(model), *_instants(model), *_counters(model)]
    for event in events:
        event["ts"] = max(event["ts"] - _micros(model.began), 0)
    about = {"job": clean(model.job), "began": date_and_time(model.began), "began_unix_s": model.began}
    return msgspec.json.encode({"traceEvents": events, "displayTimeUnit": "ms", "otherData": about})


def _micros(at: float) -> int:
    return round(at * 1e6)


def _event(phase: str, track: str, name: str, at: float, /, **args: object) -> TraceEvent:
    args = {key: clean(value) if isinstance(value, str) else value for key, value in args.items() if value is not None}
    place = {"pid": 1, "tid": TRACKS.index(track) + 1, "ts": _micros(at)}
    return {"ph": phase, "name": clean(name), "cat": "perdure", **place, "args": args}


def _period(track: str, name: str, began: float, until: float, /, **args: object) -> TraceEvent:
    return _event("X", track, name, began, **args) | {"dur": max(_micros(until) - _micros(began), 0)}


def _names(model: JobModel) -> Iterator[TraceEvent]:
    yield _event("M", "time", "process_name", model.began, name=f"perdure job {model.job}")
    for place, track in enumerate(TRACKS):
        yield _event("M", track, "thread_name", model.began, name=track)
        yield _event("M", track, "thread_sort_index", model.began, sort_index=place)


def _periods(model: JobModel) -> Iterator[TraceEvent]:
    for span in model.goodput.spans:
        yield _period("time", PART_LABELS[span.part], span.began, span.until)
    limits = [*(each.began for each in model.incidents[1:]), model.until]  # slices of one track must not overlap
    for each, limit in zip(model.incidents, limits, strict=False):
        facts = each.facts()
        stack = each.detail or each.stacks.get(-1 if each.rank is None else each.rank, "")
        facts["stack"] = clip(without_own_frames(stack), STACK_LIMIT)
        until = min(each.detected if each.cost_s is None else each.began + each.cost_s, limit)
        yield _period("incidents", shortened(each.summary, 120), each.began, until, **facts)


def _instants(model: JobModel) -> Iterator[TraceEvent]:
    for back in model.rollbacks:
        yield _event("i", "steps back", f"step {back.from_step} to {back.to_step}", back.at, round=back.round)
    for each in model.checkpoints:
        yield _event("i", f"{each.tier} checkpoints", f"step {each.step}", each.at or model.began, bytes=each.nbytes)
    for move in model.moves:
        yield _event("i", "controller", "preventive move", move.at, reason=move.reason, cost_s=move.cost_s)
    for at in model.failovers:
        yield _event("i", "controller", "failover", at)
    for gap in model.gaps:
        yield _event("i", "controller", "gap in the history", gap.at, seconds=gap.until - gap.at, why=gap.why)


def _counters(model: JobModel) -> Iterator[TraceEvent]:
    for point in model.progress:
        yield _event("C", "time", "training", point.at, step=point.step)
    for column in model.heat_map:
        if slowest_s := max(filter(None, column.work_s), default=None):
            yield _event("C", "time", "slowest rank", column.at, work_s=slowest_s)
