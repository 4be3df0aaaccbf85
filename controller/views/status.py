"""The screen and the JSON object of `perdure status`. Their sizes do not depend on the job's size or age."""

from collections.abc import Iterator
from typing import Any

import msgspec
from rich.console import Group, RenderableType
from rich.text import Text

from ...protocol.host.text import counted, shortened
from ..model.types import PART_LABELS, HealthState, Incident, JobModel, Part, SavedStep
from .terminal import incident_cause, incident_time, labelled, literal, state_style, table, unwrapped
from .words import describe_move, describe_resumes, duration, incident_cost

RECENT_INCIDENTS = 3
NODES = 3
REASONS = 3
REASON_WIDTH = 130
END_REASON_WIDTH = 400
"""The reason for an exit code may begin with long names, and nothing else on the screen explains the code."""

_BUDGET_WORDS = {
    "num_in_job_restarts": "restarts without progress",
    "max_rank_faults": "rank faults",
    "max_iterations": "rounds",
}


def status_screen(model: JobModel) -> RenderableType:
    state = model.health.state
    round = "" if model.round is None else f", round {model.round}"
    head = Text.assemble(
        literal(f"job {model.job}: "),
        (model.shown_state.upper(), state_style(state)),
        f" (attempt {model.attempt}{round})",
    )
    parts: list[RenderableType] = [head, labelled(_rows(model))]
    if recent := model.incidents[-RECENT_INCIDENTS:]:
        rows = (_incident_row(model, each) for each in recent)
        parts += ["", table(("incident at", "step", "node", "cost", "root cause"), rows, is_cut=True)]
    if model.gaps or "faults" in model.health.problems:
        parts += ["", unwrapped(f"for details: perdure inspect {model.quoted_run_dir}")]
    return Group(*parts)


def _incident_row(model: JobModel, incident: Incident) -> tuple[str, ...]:
    step = "?" if incident.step is None else str(incident.step)
    node = shortened(incident.node, 20)
    return incident_time(model, incident), step, node, incident_cost(incident), incident_cause(incident)


def _rows(model: JobModel) -> Iterator[tuple[str, str]]:
    width = REASON_WIDTH
    if model.health.state in (HealthState.STOPPED, HealthState.FAILED):
        width = END_REASON_WIDTH
    for reason in model.health.why[:REASONS]:  # a table would break the command into several lines
        yield "why", msgspec.structs.replace(reason, command=None).shown(width)
    for remark in model.remarks.values():
        yield "warning", remark
    yield "step", _step(model)
    yield "ranks", f"{model.world_size}, and {counted(model.spares, 'hot spare')}"
    for each in model.nodes[:NODES]:
        avoided = "; a requeue avoids it" if each.is_avoided else ""
        yield each.standing, f"{each.node} {shortened(each.text, REASON_WIDTH)}{avoided}"
    if len(model.slowest) > 1:
        slowest = (f"{each.rank} ({each.slot}) {each.ratio:.2f}x" for each in model.slowest)
        yield "slowest", f"{', '.join(slowest)} the median work time"
    saved = [_checkpoint(each, model.now) for each in model.newest_checkpoints.values()]
    yield "checkpoints", "; ".join(saved) or "none known to perdure"
    if model.at_risk is not None:
        yield "at risk", model.at_risk.text
    if model.resumes:
        yield "resumes", shortened(describe_resumes(model), REASON_WIDTH)
    limited = [each for each in model.budgets if each.limit is not None and each.used is not None]
    if model.end is None:
        yield "budget", ", ".join(f"{e.used} of {e.limit} {_BUDGET_WORDS[e.setting]}" for e in limited) or "no limit"
    yield "goodput", _goodput(model)
    nodes = [f"{node} ({count} times)" for node, count in list(model.repeated_nodes.items())[:NODES]]
    yield "incidents", str(len(model.incidents)) + (f"; repeatedly on {', '.join(nodes)}" if nodes else "")
    if model.moves:
        yield "moves", f"{len(model.moves)}; the last from {describe_move(model.moves[-1])}"
    if model.gaps:
        yield "history", counted(len(model.gaps), "gap")


def _step(model: JobModel) -> str:
    parts = ["none reported" if model.step is None else str(model.step)]
    if model.step_s and _has_rate(model):
        parts.append(f"{1 / model.step_s:.1f} steps/s" if model.step_s < 1 else f"{model.step_s:.1f} s per step")
    if model.progress_at is not None:
        parts.append(f"last progress {duration(model.now - model.progress_at)} ago")
    return ", ".join(parts)


def _has_rate(model: JobModel) -> bool:
    """Whether the recent time per step describes the job: it trains, or it has ended."""
    idle = HealthState.STARTING, HealthState.STALLED, HealthState.UNRESPONSIVE, HealthState.RECOVERING
    return model.health.state not in idle


def _checkpoint(saved: SavedStep, now: float) -> str:
    age = "from an earlier job" if saved.at is None else f"{duration(now - saved.at)} old"
    return f"{saved.tier}: step {saved.step}, {age}"


def _goodput(model: JobModel) -> str:
    goodput = model.goodput
    if goodput.ratio is None:
        return "unknown (no step times were reported)"
    lost = sorted((part for part in Part if part is not Part.PRODUCTIVE), key=lambda part: -goodput.seconds[part])[:3]
    shares = {part: goodput.seconds[part] / goodput.wall_s * 100 for part in lost}
    losses = ", ".join(f"{PART_LABELS[part]} {share:.1f} %" for part, share in shares.items() if share >= 0.05)
    return f"{goodput.ratio * 100:.1f} % of {duration(goodput.wall_s)}" + (f"; {losses}" if losses else "")


def status_record(model: JobModel) -> dict[str, Any]:
    """Return the object that `perdure status --json` prints. Its keys are a released interface; null means unknown."""
    now = model.now
    goodput = model.goodput
    record = {
        "job": model.job,
        "attempt": model.attempt,
        "round": model.round,
        "phase": model.phase,
        "time": now,
        "health": model.health.state,
        "severity": model.severity,
        "reasons": model.health.reasons,
        "waiting_for": model.waiting_for,
        "exit_code": model.end and model.end.code,
        "stopped_early": model.stopped_early,
        "step": model.step,
        "steps_per_s": 1 / model.step_s if model.step_s and _has_rate(model) else None,
        "since_progress_s": None if model.progress_at is None else max(now - model.progress_at, 0.0),
        "world_size": model.world_size,
        "spares": model.spares,
        "slowest": model.slowest,
        "checkpoints": {
            tier: {"step": each.step, "age_s": None if each.at is None else now - each.at}
            for tier, each in model.newest_checkpoints.items()
        },
        "at_risk": model.at_risk,
        "failed_saves": model.failed_saves,
        "resumes": model.resume_counts,
        "exactness": model.exactness,
        "remarks": model.remarks,
        "budget": {each.setting: {"used": each.used, "limit": each.limit} for each in model.budgets},
        "goodput": {"ratio": goodput.ratio, "wall_s": goodput.wall_s, "seconds": goodput.seconds},
        "incident_count": len(model.incidents),
        "incidents": [incident.facts() for incident in model.incidents[-RECENT_INCIDENTS:]],
        "move_count": len(model.moves),
        "moves": model.moves[-RECENT_INCIDENTS:],
        "nodes": model.nodes,
        "repeated_nodes": dict(list(model.repeated_nodes.items())[:NODES]),
        "gap_count": len(model.gaps),
    }
    return msgspec.to_builtins(record)
