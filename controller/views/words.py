"""The short phrases that several views share. The controller imports this module, so it does not import rich."""

import time

from ...protocol.exit_codes import ExitCode
from ...protocol.faults import FaultKind
from ...protocol.host.text import counted
from ..history.records import AttemptEnded, RecordsLost
from ..model.incidents import ATTEMPT_LOST
from ..model.types import PART_LABELS, Goodput, Incident, JobModel, Move, Part

UNKNOWN_SHARE = 0.005
"""A smaller share of unknown time is not mentioned beside the goodput."""


def describe_goodput(goodput: Goodput | None) -> str:
    """Return a phrase such as `93.1 % of 2 h 5 min (most lost to restart: 4 min 2 s)`, or why it is unknown."""
    if goodput is None:
        return "unknown (the history could not be read)"
    if goodput.ratio is None:
        return "unknown (no step times were reported)"
    seconds = goodput.seconds
    worst = max((part for part in Part if part not in (Part.PRODUCTIVE, Part.UNKNOWN)), key=seconds.__getitem__)
    notes = [f"most lost to {PART_LABELS[worst]}: {duration(seconds[worst])}"]
    if seconds[Part.UNKNOWN] > UNKNOWN_SHARE * goodput.wall_s:
        notes.append(f"unknown: {duration(seconds[Part.UNKNOWN])}")
    return f"{goodput.ratio * 100:.1f} % of {duration(goodput.wall_s)} ({', '.join(notes)})"


def incident_cost(incident: Incident) -> str:
    """Return a phrase such as `14.2 s, 5 steps`.

    The time is unknown until training is back at its step. A lower bound would mislead, because the restart may take
    a fraction of a second and the lost steps hours.
    """
    if incident.cost_s is None:
        cost = "not timed"
    elif incident.is_rolled_back:
        cost = "unknown after a rollback"
    elif incident.is_open:
        cost = "not caught up"
    else:
        cost = duration(incident.cost_s)
    if incident.lost_steps is None:
        return cost
    steps = counted(incident.lost_steps, "step")
    if incident.rank is None and incident.kind in (ATTEMPT_LOST, FaultKind.AGENT_LOST.value):
        steps = f"at least {steps}"  # no process was left to report the steps since the last record
    return f"{cost}, {steps}"


def describe_move(move: Move) -> str:
    """Format `node n1: GPU 0 needs a reset; the move after step 20 cost 4.10 s and 0 steps`."""
    if move.step is None:
        return f"{move.reason}; a fault came during the move, and its incident has the cost"
    if move.cost_s is None or move.lost_steps is None:
        return f"{move.reason}; the cost of the move after step {move.step} is unknown until a step has followed"
    cost = f"{move.cost_s:.2f} s and {counted(move.lost_steps, 'step')}"
    return f"{move.reason}; the move after step {move.step} cost {cost}"


def describe_gap(gap: RecordsLost) -> str:
    length = f" for {duration(gap.until - gap.at)}" if gap.until > gap.at else ""
    return f"{date_and_time(gap.at)}{length}: {gap.why}"


def exit_code_name(end: AttemptEnded) -> str:
    if end.is_early_stop:
        return "stopped early"
    try:
        return ExitCode(end.code).name
    except ValueError:
        return "from the training script"


def date_and_time(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at))


def duration(seconds: float) -> str:
    """Format a duration with two units at most, such as `0.012 s`, `4 min 2 s` or `3 d 4 h`."""
    if seconds < 100:
        return f"{seconds:.1f} s" if seconds >= 1 else f"{max(seconds, 0.0):.3f} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours >= 48:
        return f"{hours // 24} d {hours % 24} h"
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {rest} s"


def describe_resumes(model: JobModel) -> str:
    """Format `3 verified, 1 not exact; the training is not exact since its resume from step 500`."""
    counts = (f"{count} {result.replace('_', ' ')}" for result, count in model.resume_counts.items() if count)
    return "; ".join(filter(None, (", ".join(counts), model.exactness.warning)))
