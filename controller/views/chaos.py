"""The report of `perdure chaos`: how each injected fault was detected, its diagnosed root cause and its cost.

The report is computed from the job's history alone.
"""

from collections.abc import Iterator, Sequence
from itertools import takewhile

import msgspec
from msgspec.structs import replace

from ...protocol.control.chaos import NODE_FAULTS, STEP_FAULTS, ChaosKind
from ...protocol.faults import FaultKind
from ...protocol.host.text import counted
from ...protocol.reports.checked_step import REJECTED
from ..core.state import wording
from ..history.attempt import AttemptHistory, RoundHistory
from ..history.records import LoggedLine, RankFailure
from ..model.incidents import as_fault
from ..model.types import Incident

INJECTION_EVENT = "chaos"
"""Log event that records a fault injection; see `controller/core/policies/requests/chaos.py`."""

BAD_CHECKPOINT_EVENTS = ("bad_save", "struck")
"""Log events that report an unusable checkpoint."""

FOUND_BY = {
    FaultKind.EXCEPTION: "its own report",
    FaultKind.EXIT: "its exit",
    FaultKind.SIGNAL: "its death",
    FaultKind.OOM: "its death",
    FaultKind.SOFT_HANG: "its missing progress",
    FaultKind.HARD_HANG: "its missing progress",
    FaultKind.NODE_LOST: "its lost connection",
    FaultKind.AGENT_LOST: "its lost connection",
    FaultKind.BARRIER_LATE: "a barrier that it missed",
    FaultKind.HEALTH_CHECK: "its health check",
    FaultKind.WRONG_PARAMETERS: "its parameters",
    FaultKind.RESUME_DIFFERS: "the check of its resume",
    FaultKind.OPTIONAL_PART: "its own report",
}


class Outcome(msgspec.Struct, frozen=True):
    """The outcome of one planned fault. Times are in milliseconds after the injection, or None if never reached.

    The field names are the keys of `perdure chaos --json`.

    whom: the target: a rank and its slot, a node, or the controller.
    step: the highest step known at the injection, or -1.
    missed: why the fault was not injected; empty if it was.
    found: the detected failure, or else the first warning or error logged after the injection.
    found_by: how the fault was detected.
    blamed: the rank identified as the root cause or, for a corrupted step, the diagnosis.
    rightly: whether `blamed` matches the target or the planned diagnosis; None if `blamed` is empty.
    back_ms: time until all ranks were running again, or all agents had reconnected to the new controller.
    lost_steps: number of steps that had to be repeated; None if that is unknown.
    cost_ms: time until training was back at the step that it had reached.
    """

    number: int
    kind: ChaosKind
    whom: str
    round: int = -1
    step: int = -1
    missed: str = ""
    found: str = ""
    found_by: str = ""
    found_ms: float | None = None
    blamed: str = ""
    rightly: bool | None = None
    back_ms: float | None = None
    lost_steps: int | None = None
    cost_ms: float | None = None


def outcomes(history: AttemptHistory, incidents: Sequence[Incident]) -> list[Outcome]:
    """Return the outcome of each fault in the attempt's most recent plan, in order."""
    by_round = {each.round: each for each in incidents if each.attempt == history.header.attempt}
    notes = [(note, chapter) for chapter in history.periods for note in chapter.lines]
    notes.sort(key=lambda each: each[0].at)
    plans = [place for place, (note, _) in enumerate(notes) if note.event == "chaos_plan"]
    logged = notes[plans[-1] :] if plans else notes
    lines = [line for line, _ in logged]
    found: dict[int, Outcome] = {}
    for place, (note, chapter) in enumerate(logged):
        if note.event != INJECTION_EVENT:
            continue
        later = lines[place + 1 :]
        after = list(takewhile(lambda line: line.event != INJECTION_EVENT, later))
        if note.fields["kind"] == ChaosKind.BIT_FLIP:  # detected only when the checkpoint is read
            after = [line for line in later if line.event in BAD_CHECKPOINT_EVENTS]
        if note.fields["kind"] in STEP_FAULTS:  # the diagnosis may come after the next injection
            after = [line for line in later if _is_diagnosis_of(note, line)] or after
        outcome = _outcome(note, chapter, after, by_round.get(chapter.index))
        # if the injection failed, a second log line reports that and replaces the first
        found[outcome.number] = outcome
    reason = "the job ended before the fault was due" if history.end is not None else "the fault is not due yet"
    for number, kind in lines[0].fields.get("faults", ()) if plans else ():
        found.setdefault(number, Outcome(number, ChaosKind(kind), "", missed=reason))
    return list(found.values())


def _is_diagnosis_of(injection: LoggedLine, note: LoggedLine) -> bool:
    return note.event == "result" and (note.rank, note.fields["step"]) == (injection.rank, injection.fields["step"])


def _outcome(
    injection: LoggedLine, chapter: RoundHistory, after: list[LoggedLine], incident: Incident | None
) -> Outcome:
    fields = injection.fields
    assert chapter.index is not None, "faults are injected only during a round"
    kind = ChaosKind(fields["kind"])
    whom = f"rank {injection.rank}" + (f" ({injection.slot})" if injection.slot else "")
    if kind in NODE_FAULTS:
        whom = f"node {fields['node']}"
    if kind is ChaosKind.CONTROLLER_LOSS:
        whom = "the controller"
    outcome = Outcome(fields["number"], kind, whom, chapter.index, fields["step"])
    if fields["missed"]:
        return replace(outcome, missed=fields["cause"])
    warning = next((each for each in after if each.level in ("warning", "error")), None)
    if warning is not None:
        found_ms = _ms(injection.at, warning.at)
        outcome = replace(outcome, found=warning.text, found_ms=found_ms)
    if kind in STEP_FAULTS:
        if incident is not None and _has_ended_round(injection, chapter):
            outcome = _with_cost(outcome, injection, incident)
        return _with_diagnosis(outcome, injection, after)
    if kind in (ChaosKind.BIT_FLIP, ChaosKind.DISK_FULL, ChaosKind.DISK_FROZEN):
        return outcome
    if kind is ChaosKind.CONTROLLER_LOSS:
        back = [each.at for each in after if each.event == "agent"]
        return replace(
            outcome,
            found_by="its successor" if warning else "",
            back_ms=_ms(injection.at, back[-1]) if back else None,
            lost_steps=0 if back else None,
        )
    if chapter.failure is None or incident is None or warning is None:
        return outcome
    return _with_root_cause(outcome, injection, chapter.failure.cause, incident)


def _has_ended_round(injection: LoggedLine, chapter: RoundHistory) -> bool:
    """Whether the round has failed on a rejected result, and `injection` is the latest corruption of that rank."""
    cause = chapter.failure.cause if chapter.failure is not None else None
    if cause is None or cause.error != REJECTED:
        return False
    of_rank = (line for line in reversed(chapter.logged(INJECTION_EVENT)) if line.rank == cause.rank)
    return injection is next((line for line in of_rank if line.fields["kind"] in STEP_FAULTS), None)


def _with_diagnosis(outcome: Outcome, injection: LoggedLine, after: list[LoggedLine]) -> Outcome:
    """Add the diagnosis of a corrupted step, if the target rank's own check produced one.

    Otherwise `outcome` is returned as it is. It may already name a warning about a later step.
    """
    if not after or not _is_diagnosis_of(injection, after[-1]):
        return outcome
    last = after[-1]
    return replace(
        outcome,
        found=last.text,
        found_by="its check",
        found_ms=_ms(injection.at, last.at),
        blamed=last.fields["verdict"],
        rightly=last.fields["verdict"] == injection.fields["verdict"],
    )


def _with_root_cause(outcome: Outcome, injection: LoggedLine, cause: RankFailure, incident: Incident) -> Outcome:
    """Add the root cause, recovery time and lost steps of a fault that ended its round."""
    rightly = cause.node == injection.fields["node"] if outcome.kind in NODE_FAULTS else cause.slot == injection.slot
    return replace(
        _with_cost(outcome, injection, incident),
        found_by=FOUND_BY[FaultKind(cause.kind)],
        found=wording.describe(as_fault(cause), cause.rank, short=True),
        blamed=f"rank {cause.rank} ({cause.slot})",
        rightly=rightly,
    )


def _with_cost(outcome: Outcome, injection: LoggedLine, incident: Incident) -> Outcome:
    restart_s = incident.restart_s
    cost_s = None if incident.is_open else incident.cost_s
    return replace(
        outcome,
        back_ms=None if restart_s is None else _ms(injection.at, incident.detected + restart_s),
        lost_steps=incident.lost_steps,
        cost_ms=None if cost_s is None else _ms(injection.at, incident.began + cost_s),
    )


def _ms(since: float, until: float) -> float:
    return round((until - since) * 1000, 1)


# ---- text report ----------------------------------------------------------------------------------------------------


def format_outcomes(found: list[Outcome]) -> Iterator[str]:
    """Yield the text report: two lines per fault, then a summary line."""
    for each in found:
        place = f": {each.whom}, in round {each.round}" if each.round >= 0 else ""
        yield f"{each.number:4}  {each.kind.value}{place}" + (f" at step {each.step}" if each.step >= 0 else "")
        yield f"      {_describe(each)}"
    injected = [each for each in found if not each.missed]
    detected = [each for each in injected if each.found]
    blamed = [each.rightly for each in injected if each.rightly is not None]
    lost = f"{counted(sum(each.lost_steps or 0 for each in injected), 'step')} lost"
    if unknown := sum(each.lost_steps is None and each.back_ms is not None for each in injected):
        lost += f", and an unknown number after {counted(unknown, 'fault')}"
    yield (
        f"{counted(len(injected), 'fault')} injected, {len(detected)} detected, "
        f"{sum(blamed)} of {len(blamed)} diagnosed correctly, {lost}"
    )


def _describe(each: Outcome) -> str:
    if each.missed:
        return f"not injected: {each.missed}"
    if not each.found:
        return "not detected: the job reported no fault and no data corruption"
    parts = [
        f"detected after {each.found_ms} ms" + (f" by {each.found_by}" if each.found_by else "") + f": {each.found}"
    ]
    if each.rightly is not None:
        parts.append("diagnosed correctly" if each.rightly else f"MISDIAGNOSED as: {each.blamed}")
    if each.back_ms is not None:
        parts.append(f"recovered after {each.back_ms} ms")
    if each.lost_steps is not None:
        parts.append(f"{counted(each.lost_steps, 'step')} lost")
    elif each.back_ms is not None:
        parts.append("lost steps unknown")
    if each.cost_ms is not None:
        parts.append(f"back at its step after {each.cost_ms} ms")
    return "; ".join(parts)
