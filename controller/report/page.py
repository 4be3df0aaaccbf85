"""Renders a job or a training as one HTML page that loads nothing and is complete without scripts.

The template escapes every value. As a second barrier, the page's content security policy allows only its own script.
"""

import base64
import hashlib
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import jinja2
from markupsafe import Markup

from ...protocol.host.grouping import grouped
from ...protocol.host.text import clip, counted, plural, shell_word, shortened
from ..core.state import wording
from ..log.lines import one_line
from ..model.build import build_model
from ..model.training import Training
from ..model.types import PART_LABELS, Incident, JobModel, Part
from ..views import accounts, restarts, words
from ..views.frames import without_own_frames
from . import charts

FILES = Path(__file__).parent

MAX_STACKS, MAX_GROUPS = 4, 6
"""The most distinct stacks of one incident, and the most rows in the tables of causes and nodes."""

MAX_RESTARTS = 5
"""The table of restarts has the last this many."""

STACK_BUDGET, STACK_LIMITS = 3_000_000, (1200, 20_000)
"""The characters that all stacks share, and the least and most that one stack gets."""


@dataclass(frozen=True, slots=True)
class IncidentGroup:
    """The incidents that share a cause or a node. `cost_s` is the sum of the known costs; None if none is known.

    unknown: the number of incidents whose cost is unknown.
    """

    name: str
    count: int
    cost_s: float | None
    unknown: int


def render_page(model: JobModel, version: str, *, all_frames: bool = False) -> str:
    """Return the report on `model`. `version` is perdure's, and `all_frames` keeps its own frames in stacks."""
    has_heat = any(any(column.work_s) for column in model.heat_map)
    return _render(
        "page.html",
        model,
        version,
        lambda attempt: f"{model.quoted_run_dir} --attempt {attempt}",
        all_frames=all_frames,
        heat=charts.HeatMap(model, charts.TimeAxis(model.began, model.until)) if has_heat else None,
        parts=[(part, PART_LABELS[part], model.goodput.seconds[part]) for part in Part],
        restarts=restarts,
        last_restarts=model.restarts[-MAX_RESTARTS:],
    )


def render_training_page(training: Training, model: JobModel, version: str, *, all_frames: bool = False) -> str:
    """Return the report on all jobs of `training`, whose model is `model`."""
    jobs = [
        (job, build_model(job.attempts, model.now), training.account(job.began, job.until)) for job in training.jobs
    ]

    def inspect_arguments(number: int) -> str:
        attempt = training.attempts[number - 1]
        return f"{shell_word(str(attempt.run_dir))} --attempt {attempt.header.attempt}"

    return _render(
        "training.html",
        model,
        version,
        inspect_arguments,
        all_frames=all_frames,
        training=training,
        account=training.account(),
        accounts=accounts,
        weeks=charts.WeekChart(training.weeks()),
        jobs=jobs,
        incident_counts=Counter(training.attempts[each.attempt - 1].run_dir for each in model.incidents),
        plural=plural,
    )


def _render(
    template: str,
    model: JobModel,
    version: str,
    inspect_arguments: Callable[[int], str],
    *,
    all_frames: bool,
    **values: object,
) -> str:
    """Fill a template with `values` and all that both pages show. inspect_arguments: those that name an attempt."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(FILES),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=_visible,
    )
    script = (FILES / "page.js").read_text()
    axis = charts.TimeAxis(model.began, model.until)
    stack_count = sum(bool(each.detail) + min(len(set(each.stacks.values())), MAX_STACKS) for each in model.incidents)
    limit = min(max(STACK_BUDGET // max(stack_count, 1), STACK_LIMITS[0]), STACK_LIMITS[1])
    stacks = [
        list(_stacks(each, limit, inspect_arguments(each.attempt), all_frames=all_frames)) for each in model.incidents
    ]
    return environment.get_template(template).render(
        model=model,
        version=version,
        zone=time.strftime("%Z (%z)", time.localtime(model.until)),
        severity=model.severity,
        style=Markup((FILES / "page.css").read_text()),
        script=Markup(script),
        script_hash=base64.b64encode(hashlib.sha256(script.encode()).digest()).decode(),
        charts=charts,
        progress=charts.ProgressChart(model, axis),
        recent=charts.ProgressChart(model, recent) if (recent := charts.recent_axis(model)) else None,
        labels=PART_LABELS,
        total=_group("", model.incidents),
        causes=_groups(model.incidents, lambda each: shortened(each.summary, 200)),
        nodes=_groups(model.incidents, lambda each: each.node),
        max_groups=MAX_GROUPS,
        stacks=stacks,
        incident_cost=words.incident_cost,
        counted=counted,
        shortened=shortened,
        words=words,
        **values,
    )


def _visible(value: object) -> object:
    """Escape what would be invisible or would reorder the text around it, such as NUL or a direction mark."""
    if type(value) is not str or value.isprintable():
        return value
    return "\n".join(one_line(line.expandtabs()) for line in value.split("\n"))


def _group(name: str, incidents: Sequence[Incident]) -> IncidentGroup:
    costs = [each.cost_s for each in incidents if each.cost_s is not None and not each.is_open]
    return IncidentGroup(name, len(incidents), sum(costs) if costs else None, len(incidents) - len(costs))


def _groups(incidents: Sequence[Incident], key: Callable[[Incident], str]) -> list[IncidentGroup]:
    """Group the incidents that have a `key`, with the largest group first."""
    by_key = grouped((key(incident), incident) for incident in incidents)
    groups = (_group(name, members) for name, members in by_key.items() if name)
    return sorted(groups, key=lambda group: (-group.count, -(group.cost_s or 0.0)))


def _stacks(incident: Incident, limit: int, attempt: str, *, all_frames: bool) -> Iterator[tuple[str, str]]:
    """Yield the title and text of each stack. Ranks with the same stack share one, and the root cause's is first."""

    def shown(stack: str) -> str:
        return clip(stack if all_frames else without_own_frames(stack), limit).strip("\n")

    cause_first = sorted(incident.stacks, key=lambda rank: (rank != incident.rank, rank))
    ranks_at = grouped((incident.stacks[rank], rank) for rank in cause_first)
    if incident.detail and incident.detail not in ranks_at:
        yield "Traceback or last output of the root cause", shown(incident.detail)
    for stack, ranks in list(ranks_at.items())[:MAX_STACKS]:
        yield f"Stack of {wording.ranks(sorted(ranks))}", shown(stack)
    if len(ranks_at) > MAX_STACKS:
        command = f"perdure inspect {attempt} --round {incident.round}"
        yield f"{counted(len(ranks_at) - MAX_STACKS, 'more stack')}; to see all, run", command
