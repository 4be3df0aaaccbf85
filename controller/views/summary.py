"""The summary with which `perdure inspect` starts: the job's end, its incidents, failing nodes and goodput."""

from collections.abc import Iterator

from rich.console import Group, RenderableType
from rich.text import Text

from ...protocol.config.timeout_advice import with_advice
from ...protocol.host.text import counted
from ..core.state import wording
from ..model.types import PART_LABELS, JobModel
from .terminal import incident_cause, incident_cost, incident_time, labelled, literal, state_style, table
from .words import date_and_time, describe_gap, describe_goodput, describe_resumes, duration, exit_code_name

INCIDENTS, RESUMES, REQUESTS, GAPS = 40, 5, 10, 5
"""The summary shows at most the last this many incidents, resumes, requests and gaps, unless it is complete."""


def summary(model: JobModel, *, is_complete: bool = False) -> RenderableType:
    events = *_incidents(model, is_complete), *_resumes(model, is_complete), *_requests(model, is_complete)
    return Group(*_head(model), *events, *_goodput(model), *_gaps(model, is_complete))


def _head(model: JobModel) -> Iterator[RenderableType]:
    end = model.end
    health = model.health
    state = f"ended with code {end.code} ({exit_code_name(end.code)})" if end else health.state.value
    age = f" after {duration(model.until - model.began)}"
    yield Text.assemble(literal(f"job {model.job}, attempt {model.attempt}: "), (state, state_style(health.state)), age)
    reasons = [with_advice(end.reason).partition("\n")[0].removesuffix(":")] if end else health.reasons
    rows = [("reason", reason) for reason in reasons]
    rows.append(("started", date_and_time(model.began)))
    if model.round is not None:
        step = "no step reported" if model.step is None else f"step {model.step}"
        rows.append(("reached", f"{step}, in round {model.round} with {counted(model.world_size, 'rank')}"))
    for tier, failed in model.failed_saves.items():
        later = "none has been stored since" if failed.is_failing else "a later one was stored"
        rows.append(("not saved", f"{counted(failed.count, f'{tier} checkpoint')}, and {later}: {failed.reason}"))
    if model.failovers:
        last = date_and_time(model.failovers[-1])
        rows.append(("controller", f"{counted(len(model.failovers), 'failover')}, the last at {last}"))
    yield labelled(rows)


def _incidents(model: JobModel, is_complete: bool) -> Iterator[RenderableType]:
    incidents = model.incidents
    shown = incidents if is_complete else incidents[-INCIDENTS:]
    cut = f", the last {len(shown)} shown" if len(shown) < len(incidents) else ""
    yield ""
    yield literal(f"{counted(len(incidents), 'incident')}{cut}" if incidents else "no incidents", "bold")
    if not incidents:
        return
    has_attempts = any(each.attempt != model.attempt for each in shown)
    headers = ("time", "attempt/round" if has_attempts else "round", "root cause", "node", "cost", "action")
    rounds = [f"{f'{each.attempt}/' if has_attempts else ''}{each.round}" for each in shown]
    rows = (
        (incident_time(model, each), round, incident_cause(each), each.node, incident_cost(each), each.action)
        for each, round in zip(shown, rounds, strict=True)
    )
    yield table(headers, rows)
    if model.repeated_nodes:
        nodes = wording.listing(f"{node} ({count} times)" for node, count in model.repeated_nodes.items())
        yield ""
        yield Text.assemble(("nodes that failed repeatedly: ", "bold red"), literal(nodes))


def _resumes(model: JobModel, is_complete: bool) -> Iterator[RenderableType]:
    if not model.resumes:
        return
    shown = model.resumes if is_complete else model.resumes[-RESUMES:]
    yield ""
    yield literal(f"resumes: {describe_resumes(model)}", "bold yellow" if model.exactness.warning else "bold")
    yield labelled((date_and_time(resume.at), resume.text) for resume in shown)


def _requests(model: JobModel, is_complete: bool) -> Iterator[RenderableType]:
    if shown := model.requests if is_complete else model.requests[-REQUESTS:]:
        cut = f", the last {len(shown)} shown" if len(shown) < len(model.requests) else ""
        yield ""
        yield literal(f"{counted(len(model.requests), 'operator request')}{cut}", "bold")
        yield labelled((date_and_time(at), text) for at, text in shown)


def _goodput(model: JobModel) -> Iterator[RenderableType]:
    goodput = model.goodput
    yield ""
    yield literal(f"goodput {describe_goodput(goodput)}", "bold")
    yield labelled(
        (PART_LABELS[part], f"{seconds / goodput.wall_s * 100:5.1f} %  {duration(seconds)}")
        for part, seconds in goodput.seconds.items()
        if seconds >= 0.0005
    )


def _gaps(model: JobModel, is_complete: bool) -> Iterator[RenderableType]:
    if model.gaps:
        yield ""
        yield literal(f"the history has {counted(len(model.gaps), 'gap')}", "bold yellow")
        yield from (literal(f"  {describe_gap(gap)}") for gap in (model.gaps if is_complete else model.gaps[-GAPS:]))
