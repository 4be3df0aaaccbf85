"""Decides which notifications a job calls for, and words them. Pure: it compares successive models of the job."""

from collections import deque
from collections.abc import Iterable, Iterator
from math import inf
from typing import Any

import msgspec
from msgspec.structs import replace

from ...protocol.checkpoints import CommitNotice
from ...protocol.config.monitoring import CHECKPOINT
from ...protocol.host.text import counted, shortened
from ..log.lines import one_line
from ..model.incidents import ATTEMPT_LOST
from ..model.types import HealthState, Incident, JobModel, Reason
from ..views.words import describe_goodput, describe_move, duration

SETTLE_S = 10.0
"""An incident is reported once the ranks have restarted, when its root cause is final, or else after this time."""

DEGRADED_S = 10.0
"""A job must stay degraded for this long, so that an agent's reconnection is not reported."""

MAX_EVENTS, MAX_TEXT = 10, 300
"""A message lists at most this many events, and quotes at most this many characters of a cause."""
MAX_ACTION = 5000
"""An action may end with a command, which must keep its whole path."""

_FINE = (HealthState.HEALTHY, HealthState.RUNNING, HealthState.FINISHING)
_PROBLEMS = (HealthState.DEGRADED, HealthState.STALLED, HealthState.UNRESPONSIVE)


class JobEvent(msgspec.Struct, frozen=True):
    """One entry of a notification. `event` is one of the values of the setting `notify_on`."""

    event: str
    time: float
    text: str


class NotificationFinder:
    """Returns each event after the Unix time `since` once. `is_first` adds the start of the attempt."""

    def __init__(self, since: float, *, is_first: bool) -> None:
        self._incidents_after = self._failovers_after = since
        self._moves_after = since
        self._awaits_start = self._awaits_lost_attempt = is_first
        self._problem: HealthState | None = None
        """The problem that was reported last, until the job is healthy again."""
        self._degraded_since = inf
        self._seen_since: dict[str, float] = {}
        """When each current kind of problem began. A job that has shrunk stays degraded, and may get further ones."""
        self._reported: set[str] = set()
        self._has_ended = self._reported_saves = False

    def news(self, model: JobModel) -> list[JobEvent]:
        found = [*self._start(model), *self._failovers(model)]
        found += self._incidents(model, inf, is_last=model.end is not None)
        found += self._moves(model, inf, is_last=model.end is not None)
        return [*found, *self._health(model)]

    def last_news(self, model: JobModel, until: float) -> list[JobEvent]:
        """Return the unreported incidents and moves before `until`. A later exporter reports everything else."""
        return [*self._incidents(model, until, is_last=True), *self._moves(model, until, is_last=True)]

    def _start(self, model: JobModel) -> Iterator[JobEvent]:
        if self._awaits_lost_attempt:  # the exporter of that attempt was lost with it
            self._awaits_lost_attempt = False
            lost = (each for each in model.incidents if each.kind == ATTEMPT_LOST and each.attempt == model.attempt - 1)
            yield from map(_incident_event, lost)
        if self._awaits_start and model.health.state in (*_FINE, HealthState.DEGRADED) and model.world_size:
            self._awaits_start = False
            yield JobEvent("started", model.now, f"attempt {model.attempt} has {counted(model.world_size, 'rank')}")

    def _failovers(self, model: JobModel) -> Iterator[JobEvent]:
        for at in model.failovers:
            if at > self._failovers_after:
                self._failovers_after = at
                yield JobEvent("failover", at, "a new controller has taken over")

    def _incidents(self, model: JobModel, until: float, *, is_last: bool) -> Iterator[JobEvent]:
        for each in model.incidents:
            is_settled = each.restart_s is not None or each is not model.incidents[-1]
            is_due = is_last or is_settled or model.now - each.detected >= SETTLE_S
            if is_due and self._incidents_after < each.detected < until and each.attempt == model.attempt:
                self._incidents_after = each.detected
                yield _incident_event(each)

    def _moves(self, model: JobModel, until: float, *, is_last: bool) -> Iterator[JobEvent]:
        for move in model.moves:
            is_settled = move.cost_s is not None or move.step is None or move.round != model.round
            if (is_last or is_settled) and self._moves_after < move.at < until and move.attempt == model.attempt:
                self._moves_after = move.at
                yield JobEvent("moved", move.at, describe_move(move))

    def _health(self, model: JobModel) -> Iterator[JobEvent]:
        state = model.health.state
        reasons = (*model.health.why[:3], *map(Reason, model.remarks.values()))
        why = "; ".join(reason.shown(MAX_TEXT) for reason in reasons)
        self._degraded_since = min(self._degraded_since, model.now) if state is HealthState.DEGRADED else inf
        is_brief = state is HealthState.DEGRADED and model.now - self._degraded_since < DEGRADED_S
        saves_fail = any(each.is_failing for each in model.failed_saves.values())
        self._seen_since = {kind: self._seen_since.get(kind, model.now) for kind in model.health.problems}
        lasting = {kind for kind, since in self._seen_since.items() if model.now - since >= DEGRADED_S}
        is_news = state is not self._problem or (saves_fail and not self._reported_saves) or lasting - self._reported
        if model.end is not None:
            if not self._has_ended:
                self._has_ended = True
                yield JobEvent(state.value, model.until, f"{why}; goodput {describe_goodput(model.goodput)}")
        elif state in _PROBLEMS and is_news and not is_brief:
            self._problem, self._reported_saves, self._reported = state, saves_fail, set(model.health.problems)
            yield JobEvent(state.value, model.now, why)
        elif state in _FINE and self._problem is not None:
            was = self._problem
            self._problem = None
            yield JobEvent("healthy", model.now, f"the job is no longer {was.value}")


def _incident_event(incident: Incident) -> JobEvent:
    text = shortened(incident.summary, MAX_TEXT)
    if incident.rank is not None:
        text = f"rank {incident.rank} on {shortened(incident.node, MAX_TEXT)}: {text}"
    if incident.step is not None:
        text += f", after step {incident.step}"
    if incident.restart_s is not None:
        # The restart alone would pass for the cost, although the lost steps may take hours.
        lost = "an unknown number of steps" if incident.lost_steps is None else counted(incident.lost_steps, "step")
        text += f"; the restart took {duration(incident.restart_s)}, and the job lost {lost}"
    return JobEvent("incident", incident.detected, f"{text}. Action: {shortened(incident.action, MAX_ACTION)}")


class UnsentEvents:
    """The events that one destination has not received yet. Of more than MAX_EVENTS, the older ones are counted."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._events: deque[JobEvent] = deque(maxlen=MAX_EVENTS)
        self._added = self._delivered = self._taken = 0
        self._next_at = -inf

    def add(self, events: Iterable[JobEvent]) -> None:
        for event in events:
            self._events.append(event)
            self._added += 1

    @property
    def due_at(self) -> float:
        """The time at which the next message may be sent; infinite if there is nothing to send."""
        return self._next_at if self._added > self._delivered else inf

    def take(self, now: float) -> tuple[list[JobEvent], int]:
        """Return the next message's events and the number of omitted ones. They are kept until `delivered`."""
        self._next_at = now + self._interval_s
        self._taken = self._added
        waiting = self._added - self._delivered
        events = list(self._events)[-waiting:]
        return events, waiting - len(events)

    def delivered(self) -> None:
        self._delivered = self._taken


def message(model: JobModel, events: list[JobEvent], omitted: int) -> dict[str, Any]:
    """Return the JSON object of a notification. Its keys are a released interface. Each `text` is plain text."""
    step = "" if model.step is None else f" at step {model.step}"
    lines = [f"perdure job {model.job}: {model.shown_state}{step}"]
    if omitted:
        lines.append(f"- {counted(omitted, 'earlier event')}; see perdure inspect {model.quoted_run_dir}")
    lines += (f"- {each.event}: {each.text}" for each in events)
    return {
        "text": "\n".join(map(one_line, lines)),
        "job": one_line(model.job),
        "attempt": model.attempt,
        "health": model.health.state.value,
        "step": model.step,
        "exit_code": model.end and model.end.code,
        "events": msgspec.to_builtins([replace(each, text=one_line(each.text)) for each in events]),
        "omitted": omitted,
    }


def checkpoint_message(notice: CommitNotice, job: str, attempt: int, now: float) -> dict[str, Any]:
    """Return the JSON object for one checkpoint. Its keys are a released interface too."""
    place = f": {notice.path}" if notice.path else ""
    text = one_line(f"step {notice.save.step} is committed{place}")
    return {
        "text": f"perdure job {one_line(job)}: {text}",
        "job": one_line(job),
        "attempt": attempt,
        "step": notice.save.step,
        "path": notice.path,
        "events": [msgspec.to_builtins(JobEvent(CHECKPOINT, now, text))],
    }
