"""The summary with which `perdure inspect` starts: the job's end, its incidents, failing nodes and goodput."""

from collections.abc import Iterable, Iterator, Sequence, Sized

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.text import Text

from ...protocol.config.timeout_advice import with_advice
from ...protocol.host.text import counted
from ..core.state import wording
from ..log.lines import one_line
from ..model.types import PART_LABELS, Goodput, HealthState, Incident, JobModel, Restart
from . import restarts
from .terminal import incident_cause, incident_time, literal, state_style, table
from .words import (
    date_and_time,
    describe_gap,
    describe_goodput,
    describe_move,
    describe_resumes,
    duration,
    exit_code_name,
    incident_cost,
)
from .wrapping import wrap

INCIDENTS, RESTARTS, RESUMES, REQUESTS, GAPS = 40, 10, 5, 10, 5
"""The summary shows at most the last this many of each, unless it is complete."""


class _Paragraphs:
    """An indented list of labels and texts, which wrap between words and outside commands."""

    def __init__(self, rows: Iterable[tuple[str, str]]) -> None:
        self._rows = list(rows)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        longest = max((len(label) for label, _ in self._rows), default=0)
        for label, text in self._rows:
            head = f"  {label:<{longest}}  "
            for line in wrap(one_line(text), options.max_width - len(head)):
                yield Text.assemble((head, "dim"), line, no_wrap=True, overflow="ignore")
                head = " " * len(head)


def summary(model: JobModel, *, is_complete: bool = False) -> RenderableType:
    def last[T](items: Sequence[T], count: int) -> Sequence[T]:
        return items if is_complete else items[-count:]

    parts = list(_head(model))
    if incidents := last(model.incidents, INCIDENTS):
        parts += _section(_count(incidents, model.incidents, "incident"), *_incidents(model, incidents))
    else:
        parts += _section("no incidents")
    if shown := last(model.restarts, RESTARTS):
        parts += _section(f"{_count(shown, model.restarts, 'restart')}, in seconds", *_restarts(model, shown))
    if moves := last(model.moves, INCIDENTS):
        rows = _Paragraphs((date_and_time(move.at), describe_move(move)) for move in moves)
        parts += _section(_count(moves, model.moves, "preventive move"), rows)
    if losses := last(model.lost_work, INCIDENTS):
        rows = _Paragraphs((date_and_time(at), text) for at, text in losses)
        parts += _section("more work was lost than stated", rows, is_warning=True)
    if resumes := last(model.resumes, RESUMES):
        rows = _Paragraphs((date_and_time(resume.at), resume.text) for resume in resumes)
        parts += _section(f"resumes: {describe_resumes(model)}", rows, is_warning=bool(model.exactness.warning))
    if requests := last(model.requests, REQUESTS):
        rows = _Paragraphs((date_and_time(at), text) for at, text in requests)
        parts += _section(_count(requests, model.requests, "operator request"), rows)
    parts += _section(f"goodput {describe_goodput(model.goodput)}", _shares(model.goodput))
    if gaps := [literal(f"  {describe_gap(gap)}") for gap in last(model.gaps, GAPS)]:
        parts += _section(f"the history has {counted(len(model.gaps), 'gap')}", *gaps, is_warning=True)
    return Group(*parts)


def _section(title: str, *content: RenderableType, is_warning: bool = False) -> list[RenderableType]:
    return ["", literal(title, "bold yellow" if is_warning else "bold"), *content]


def _count(shown: Sized, items: Sized, noun: str) -> str:
    cut = f", the last {len(shown)} shown" if len(shown) < len(items) else ""
    return counted(len(items), noun) + cut


def _styled_state(model: JobModel) -> tuple[str, str]:
    state = model.health.state
    if model.end is not None:
        return f"ended with code {model.end.code} ({exit_code_name(model.end)})", state_style(state)
    if state in (HealthState.HEALTHY, HealthState.FINISHING) and model.may_have_died:
        return f"last seen running {duration(model.now - model.until)} ago,", "bold yellow"
    return state.value, state_style(state)


def _head(model: JobModel) -> Iterator[RenderableType]:
    end = model.end
    health = model.health
    age = f" after {duration(model.until - model.began)}"
    yield Text.assemble(literal(f"job {model.job}, attempt {model.attempt}: "), _styled_state(model), age)
    reasons = [with_advice(end.reason, end.timeout).partition("\n")[0].removesuffix(":")] if end else health.reasons
    rows = [("reason", reason) for reason in reasons]
    rows += [("warning", remark) for remark in model.remarks.values()]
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
    yield _Paragraphs(rows)


def _incidents(model: JobModel, shown: Sequence[Incident]) -> Iterator[RenderableType]:
    yield _Paragraphs(row for incident in shown for row in _incident_rows(model, incident))
    if model.repeated_nodes:
        nodes = wording.listing(f"{node} ({count} times)" for node, count in model.repeated_nodes.items())
        yield ""
        yield Text.assemble(("nodes that failed repeatedly: ", "bold red"), literal(nodes))


def _incident_rows(model: JobModel, incident: Incident) -> Iterator[tuple[str, str]]:
    where = ["no step known" if incident.step is None else f"after step {incident.step}"]
    if incident.attempt != model.attempt:
        where.append(f"attempt {incident.attempt}")
    where.append(f"round {incident.round}")
    if incident.node:
        where.append(f"node {incident.node}")
    yield incident_time(model, incident), incident_cause(incident)
    yield "", f"{', '.join(where)}; cost: {incident_cost(incident)}"
    yield "", f"action: {incident.action}"


def _restarts(model: JobModel, shown: Sequence[Restart]) -> Iterator[RenderableType]:
    headers, rows = restarts.table_of(shown)
    named = ([restarts.name_of(restart, model.attempt), *row[:-1]] for restart, row in zip(shown, rows, strict=True))
    # For a narrow terminal, the headers have two lines, and the slowest ranks follow the table.
    yield table([header.replace(" ", "\n") for header in ("into round", *headers[:-1])], named)
    remarks = [
        ("slowest", f"round {restarts.name_of(restart, model.attempt)}: {restarts.describe_slowest(restart)}")
        for restart in shown
        if restart.slowest is not None or not restart.note
    ]
    remarks += restarts.remarks_on(shown, model.attempt)
    if mean := restarts.describe_mean(model.restarts):
        remarks.insert(0, ("mean", mean))
    if remarks:
        yield _Paragraphs(remarks)


def _shares(goodput: Goodput) -> RenderableType:
    return _Paragraphs(
        (PART_LABELS[part], f"{seconds / goodput.wall_s * 100:5.1f} %  {duration(seconds)}")
        for part, seconds in goodput.seconds.items()
        if seconds >= 0.0005
    )
